// Asking the process that serves these pages.

export const POLL_MS = 2000;
// Slow requests are polled less often.
const REST_FACTOR = 9;
const REST_MAX_MS = 30_000;

const PROMPT_MS = 5000;

export const GONE = 'the process behind this page does not answer: check the connection, or run `okapifs gui` for a new link';

/** Builds a query string. `path` and `name` must already be percent-encoded. Empty and false values are omitted. */
export function query(params) {
  const pair = (key, value) => (value === true ? key : `${key}=${['path', 'name'].includes(key) ? value : encodeURIComponent(value)}`);
  return Object.entries(params).flatMap(([key, all]) => [all].flat().filter(Boolean).map((one) => pair(key, one))).join('&');
}

export const url = (name, params = {}) => `/api/v1/${name}?${query(params)}`;

export function failure(status, answer) {
  return Object.assign(new Error(answer?.error ?? `the request was refused (${status}): reload the page`), { status });
}

export function unreachable(error) {
  throw error.name === 'AbortError' ? error : new Error(GONE);
}

async function call(address, options) {
  const response = await fetch(address, options).catch(unreachable);
  if (response.ok) return response.json().catch(unreachable);
  throw failure(response.status, await response.json().catch(() => null));
}

export const get = (name, params, signal) => call(url(name, params), { signal });

/** Asks for something that the process knows without waiting, so that silence means that the connection has stalled. */
export const getPromptly = (name, signal) => get(name, {}, AbortSignal.any([signal, AbortSignal.timeout(PROMPT_MS)]));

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
    let factor = REST_FACTOR;
    const wanted = await step(signal).catch((error) => {
      // A request that never arrived has caused no load.
      if (!error.status) factor = 0;
      if (!signal.aborted) fail(error);
    });
    const rest = Math.min(Math.max(POLL_MS, (performance.now() - begun) * factor), REST_MAX_MS);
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
