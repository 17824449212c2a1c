// Signs in by the code of a link, and shows the page that the fragment names: #/files?path=…

import { activityPage } from './activity.js';
import { POLL_MS, getPromptly, post } from './api.js';
import { el, say, setText } from './dom.js';
import { eventsPage } from './events.js';
import { filesPage } from './files.js';
import { watchHealth } from './health.js';
import { machinesPage } from './machines.js';
import { overviewPage } from './overview.js';

const PAGES = [
  { route: '#/', title: 'Overview', make: overviewPage },
  { route: '#/files', title: 'Files', make: filesPage },
  { route: '#/machines', title: 'Machines', make: machinesPage, needsKeys: true },
  { route: '#/activity', title: 'Activity', make: activityPage, needsKeys: true },
  { route: '#/events', title: 'Events', make: eventsPage, needsKeys: true },
];
const [main, nav, who] = ['main', 'header nav', '#who'].map((selector) => document.querySelector(selector));
let visit, session, health;

function signedOut(error) {
  visit.abort();
  session?.abort();
  session = undefined;
  nav.replaceChildren();
  document.title = 'OkapiFS';
  main.replaceChildren(el('h1', 'You need a new link'), say(el('p'), error.message));
}

function disconnected(error, signal) {
  main.replaceChildren(el('h1', 'No connection'), say(el('p'), error.message));
  setTimeout(() => signal.aborted || show(), POLL_MS);
}

async function signIn(signal) {
  const code = location.hash.match(/^#(\w+)$/)?.[1];
  if (code) history.replaceState(null, '', '#/');
  // A user who opens a link again is already signed in, so a refused code may be harmless.
  const refusal = code && (await post('session', { code }).then(() => null, (error) => error));
  return getPromptly('about', signal).catch((error) => Promise.reject(refusal ?? error));
}

/** On other pages than the overview, a line when not all is well. */
function alarm(signal) {
  const line = el('a.alarm', { href: '#/', hidden: true });
  health.listen(signal, (_, { level, headline, isAsking }) => {
    line.hidden = level === 'ok' || isAsking;
    line.dataset.level = level;
    setText(line, `${headline}: see the overview`);
  });
  return line;
}

async function show() {
  visit?.abort();
  const { signal } = (visit = new AbortController());
  const about = await signIn(signal).catch((error) => {
    if (!signal.aborted) (error.status ? signedOut : disconnected)(error, signal);
  });
  if (!about) return;
  const pages = PAGES.filter((page) => about.has_keys || !page.needsKeys);
  if (!session) {
    session = new AbortController();
    health = watchHealth(session.signal, signedOut);
    nav.replaceChildren(...pages.map((page) => el('a', { href: page.route }, page.title)));
    setText(who, about.title);
  }
  const [route, search = ''] = location.hash.split('?');
  const page = pages.find((one) => one.route === route) ?? pages[0];
  for (const link of nav.children) link.ariaCurrent = link.hash === page.route ? 'page' : null;
  const params = Object.fromEntries(search.split('&').map((pair) => [...pair.split('='), true]));
  const focused = document.activeElement.id;
  main.replaceChildren(page === pages[0] ? '' : alarm(signal), ...page.make({ about, health, params, signal }));
  if (focused) document.getElementById(focused)?.focus();
}

addEventListener('hashchange', show);
// The first click of a double click may put another control under the pointer, or reverse the meaning of the same one.
addEventListener('click', (event) => {
  if (event.detail < 2 || !event.target.closest('a, button')) return;
  event.preventDefault();
  event.stopPropagation();
}, { capture: true });
// A file that is dropped where nothing takes it would replace the page.
for (const kind of ['dragover', 'drop']) addEventListener(kind, (event) => event.preventDefault());
show();
