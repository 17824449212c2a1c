// How the cluster is: asked once for all pages, and shown in the title and the icon of the tab.

import { POLL_MS, getPromptly, poll, soon } from './api.js';

const HEADLINES = { ok: 'All is well', warn: 'Something needs attention', error: 'Something is wrong' };
// An election takes less.
const SILENT_S = 4;
const FRESH_S = 20;
const HIDDEN_MS = 60_000;

/** An old "all is well" is never shown as if it were true still. */
function judge({ health, reasons, trouble, waiting_s, age_s }) {
  if (trouble || waiting_s >= SILENT_S) {
    return { level: 'error', headline: 'The cluster does not answer', reasons: [trouble ?? '`okapifs status` says why'] };
  }
  if (!health || age_s > FRESH_S) return { level: 'warn', headline: 'Asking the cluster…', reasons: [], isAsking: true };
  return { level: health, headline: HEADLINES[health], reasons, isFresh: true };
}

export function watchHealth(ended, signedOut) {
  const listeners = new Set();
  let latest, heardAt;
  function tell(status, verdict) {
    latest = [status, verdict];
    // This hides every element of the class `current`.
    document.body.classList.toggle('outdated', !verdict.isFresh);
    document.title = `${verdict.headline} · OkapiFS`;
    const icon = document.querySelector('link[rel=icon]');
    if (!icon.href.endsWith(`/${verdict.level}.svg`)) icon.href = `/${verdict.level}.svg`;
    for (const listener of listeners) listener(...latest);
  }
  async function ask(signal) {
    // The tab was hidden, or the computer has slept.
    if (latest?.[1].isFresh && Date.now() - heardAt > FRESH_S * 1000) tell({}, judge({}));
    const status = await getPromptly('status', signal);
    heardAt = Date.now();
    tell(status, judge(status));
    // The answer comes from a cache, so a slow one is no reason to ask less often.
    return soon(status) ?? (document.hidden ? HIDDEN_MS : POLL_MS);
  }
  function fail(error) {
    tell({}, { level: 'error', headline: 'No connection', reasons: [error.message] });
    if (error.status === 401) signedOut(error);
  }
  return {
    refresh: poll(ended, ask, fail, HIDDEN_MS),
    /** A value that changes whenever an answer about stopping or draining a server may change. */
    situation() {
      const [{ servers = [], monitors = [], says }, { headline }] = latest;
      return String([headline, says?.problems, says?.policies, [...servers, ...monitors].map(({ state, duty }) => [state, duty])]);
    },
    listen(signal, listener) {
      listeners.add(listener);
      signal.addEventListener('abort', () => listeners.delete(listener));
      if (latest) listener(...latest);
    },
  };
}
