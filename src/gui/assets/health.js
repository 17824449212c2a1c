// How the cluster is: asked once for all pages, and shown in the title and the icon of the tab.

import { get, poll, soon } from './api.js';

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
  let latest;
  function tell(status, verdict) {
    latest = [status, verdict];
    document.title = `${verdict.headline} · OkapiFS`;
    const icon = document.querySelector('link[rel=icon]');
    if (!icon.href.endsWith(`/${verdict.level}.svg`)) icon.href = `/${verdict.level}.svg`;
    for (const listener of listeners) listener(...latest);
  }
  async function ask(signal) {
    const status = await get('status', {}, signal);
    tell(status, judge(status));
    return soon(status);
  }
  function fail(error) {
    tell({}, { level: 'error', headline: 'No connection', reasons: [error.message] });
    if (error.status === 401) signedOut(error);
  }
  return {
    refresh: poll(ended, ask, fail, HIDDEN_MS),
    /** A value that changes whenever the result of a query about losses may change. */
    situation() {
      const [{ servers = [], monitors = [], stripes, says }, { headline }] = latest;
      return String([headline, stripes?.at_risk > 0, says?.may_stop, [...servers, ...monitors].map(({ state, duty }) => [state, duty])]);
    },
    listen(signal, listener) {
      listeners.add(listener);
      signal.addEventListener('abort', () => listeners.delete(listener));
      if (latest) listener(...latest);
    },
  };
}
