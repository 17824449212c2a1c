// Asking the process that serves these pages.

const POLL_MS = 2000;
// Slow requests are polled less often.
const REST_FACTOR = 9;
const REST_MAX_MS = 30_000;

export const GONE = 'the process behind this page does not answer: run `okapifs gui` for a new link';

/** Builds a query string. `path` and `name` must already be percent-encoded. Empty and false values are omitted. */
export function query(params) {
  const pair = (key, value) => (value === true ? key : `${key}=${['path', 'name'].includes(key) ? value : encodeURIComponent(value)}`);
  return Object.entries(params).flatMap(([key, all]) => [all].flat().filter(Boolean).map((one) => pair(key, one))).join('&');
}

export const url = (name, params = {}) => `/api/v1/${name}?${query(params)}`;

export function failure(status, answer) {
  return Object.assign(new Error(answer?.error ?? `the request was refused (${status}): reload the page`), { status });
}

async function call(address, options) {
  const response = await fetch(address, options).catch((error) => {
    throw error.name === 'AbortError' ? error : new Error(GONE);
  });
  if (response.ok) return response.json();
  throw failure(response.status, await response.json().catch(() => null));
}

export const get = (name, params, signal) => call(url(name, params), { signal });

export const post = (name, body) =>
  call(url(name), { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) });

/**
 * Runs `step(signal)` again and again while the page is seen, until `ended`. A step may give the milliseconds until the next.
 * The result runs it at once, and gives up one that is under way. With `hiddenMs` it goes on that rarely in a hidden tab.
 */
export function poll(ended, step, fail, hiddenMs) {
  let timer, turn;
  function stop() {
    clearTimeout(timer);
    turn?.abort();
  }
  async function run() {
    stop();
    if (ended.aborted) return;
    const { signal } = (turn = new AbortController());
    const begun = performance.now();
    const wanted = await step(signal).catch((error) => void (signal.aborted || fail(error)));
    const rest = Math.min(Math.max(POLL_MS, (performance.now() - begun) * REST_FACTOR), REST_MAX_MS);
    const pause = wanted ?? (document.hidden ? hiddenMs : rest);
    if (pause && !signal.aborted) timer = setTimeout(run, pause);
  }
  ended.addEventListener('abort', stop);
  document.addEventListener('visibilitychange', () => document.hidden || run(), { signal: ended });
  run();
  return run;
}

/** For an answer that came with its age: when a newer one is about to come, it is soon asked for. */
export const soon = ({ waiting_s }) => (waiting_s === null ? undefined : Math.min(200 + waiting_s * 1000, POLL_MS));
