// One row of a folder, and what can be done with it. Questions open below the row: nothing pops up.

import { get, poll, post, query, url } from './api.js';
import { button, el, notice, say, setText, svg } from './dom.js';
import { bytes, child, exactTime, time } from './text.js';

const PROGRESS_MS = 500;
// The server rejects URLs of 64 KiB or more.
const URL_BYTES_MAX = 65_000;
const ICONS = { dir: 'M2 4h6l2 2h8v10H2z', file: 'M5 2h7l4 4v12H5zM12 2v4h4', link: 'M4 16v-3q0-5 5-5h7m-4-4 4 4-4 4', other: 'M5 5h10v10H5z' };

export const folderLink = (view) => `#/files?${query(view)}`;

const openLink = (path, at, ...label) => el('a', { href: url('file', { path, at }), target: '_blank' }, ...label);
const downloadLink = (path, at) => el('a.plain', { href: url('file', { path, at, download: true }), download: '' }, 'Download');

/** Downloads an archive. A browser does not tell the page why a download failed, so the page asks the server. */
export function saveArchive({ note, signal }, contents) {
  const [id, ended] = [crypto.randomUUID(), new AbortController()];
  const href = url('archive', { ...contents, id });
  if (href.length > URL_BYTES_MAX) return note.tell('these names are too long for one download: select fewer, or download the whole folder', true);
  note.tell('');
  el('a', { href, download: '' }).click();
  poll(AbortSignal.any([signal, ended.signal]), async (turn) => {
    const { has_ended, trouble } = await get('archive/outcome', { id }, turn);
    if (has_ended) ended.abort();
    if (trouble) note.tell(`the download failed: ${trouble}`, true);
    return PROGRESS_MS;
  }, note.fail);
}

function archiveLink(folder, path, at) {
  const contents = { path, at, gone: folder.gone && !folder.at };
  const onclick = (event) => (event.preventDefault(), saveArchive(folder, contents));
  return el('a.plain', { href: url('archive', contents), onclick }, 'Download');
}

export const icon = (kind) => svg('svg', { class: `icon ${kind}`, viewBox: '0 0 20 20', 'aria-hidden': true }, svg('path', { d: ICONS[kind] }));

export const onEscape = (close) => ({ key }) => {
  if (key === 'Escape') close();
};

/** Asks for a name in `place`, until `use(name)` has worked or it is given up. */
export function nameForm(place, ariaLabel, value, verb, close, use) {
  const [input, note] = [el('input', { ariaLabel, placeholder: ariaLabel, value, required: true, dir: 'auto' }), notice()];
  async function onsubmit(event) {
    event.preventDefault();
    if (/\/|^\.\.?$/.test(input.value)) note.tell('choose a name without a slash, other than . or ..', true);
    else if (input.value === value) close();
    else await note.during('waiting for the mount…', use(input.value).then(close));
  }
  const form = el('form.buttons', { onsubmit, onkeydown: onEscape(close) }, input, el('button.primary', verb), button('Cancel', close));
  place.replaceChildren(form, note.element);
  input.focus();
  input.setSelectionRange(0, value.replace(/(?<=.)\.[^.]*$/, '').length);
}

/** A deletion, a move or a restore. Says how far it is; gives its answer, or nothing. `recover` may handle a failure. */
export async function longChange({ note, refresh, ownChanges }, name, meanwhile, body, recover) {
  let isDone = false;
  ownChanges.add(body.path);
  async function watch() {
    if (isDone) return;
    // If this fails, so does the change, and says why.
    const { sentence } = await get('progress', { path: body.path }).catch(() => ({}));
    if (sentence && !isDone) note.tell(sentence);
    setTimeout(watch, PROGRESS_MS);
  }
  setTimeout(watch, PROGRESS_MS);
  const answer = await note.during(meanwhile, post(name, body).catch(recover));
  isDone = true;
  refresh().then(() => ownChanges.delete(body.path));
  return answer;
}

function putBack(folder, path, at, close) {
  const element = button('Restore', async () => {
    element.disabled = true;
    const answer = await longChange(folder, 'restore', 'restoring…', { path, at });
    element.disabled = false;
    if (!answer) return;
    folder.note.tell(answer.sentence);
    close?.();
  }, '.plain');
  return element;
}

async function versions({ path }, folder, panel, close) {
  const note = notice();
  panel.append(note.element);
  const all = (await note.during('Looking…', get('versions', { path }, folder.signal))) ?? [];
  if (all.length === 1) note.tell('it has no other version');
  const row = ({ snapshot, since, size }) => el(
    'li.line',
    el('span', openLink(path, snapshot, exactTime(since)), el('span.quiet', ` · ${bytes(size)}`)),
    snapshot ? el('span', downloadLink(path, snapshot), putBack(folder, path, snapshot, close)) : el('span.quiet', 'current version'),
  );
  panel.append(el('ul', ...all.reverse().map(row)));
}

function rename({ path, name }, folder, panel, close) {
  nameForm(panel, 'New name', name, 'Rename it', close, async (to) => {
    await post('rename', { path, to: child(folder.path, to) });
    await folder.refresh();
    const renamed = [...document.querySelectorAll('.entry')].find((row) => row.querySelector('bdi').textContent === to);
    (renamed?.querySelector('a, button') ?? document.querySelector('[type=search]')).focus();
  });
}

async function remove({ path, name, kind }, folder, panel, close) {
  const note = notice();
  panel.append(note.element);
  const retention = await note.during('Looking…', get('retention', { path }, folder.signal));
  if (!retention) return;
  async function confirm() {
    close();
    if (await longChange(folder, 'delete', 'deleting it…', { path })) folder.note.tell(`“${name}” is deleted`);
  }
  const [yes, no] = [button(kind === 'dir' ? 'Delete it and its contents' : 'Delete it', confirm, '.danger'), button('Cancel', close)];
  panel.append(el('div.line', say(el('span'), retention.sentence), el('div.buttons', yes, no)));
  no.focus();
}

function nameOf({ name, kind, path, at, target }) {
  const text = el('bdi', name);
  if (kind === 'dir') return el('a', { href: folderLink({ path, at }) }, text);
  return kind === 'file' ? openLink(path, at, text) : el('span', text, target && el('span.quiet', ' → ', el('bdi', target)));
}

function usageDetails({ files, history_bytes }) {
  const counted = files === 1 ? '1 file' : `${files.toLocaleString()} files`;
  return history_bytes ? `${counted}; snapshots hold another ${bytes(history_bytes)}` : counted;
}

export function entryRow(entry, folder, checkbox) {
  let opened;
  function action(label, open) {
    const element = button(label, () => {
      const wasOpen = element.ariaExpanded === 'true';
      opened?.();
      if (wasOpen) return;
      const panel = el('div.panel', { role: 'cell', onkeydown: onEscape(close) });
      function close() {
        if (panel.contains(document.activeElement)) element.focus();
        panel.remove();
        element.ariaExpanded = 'false';
      }
      [opened, element.ariaExpanded] = [close, 'true'];
      row.append(panel);
      open(entry, folder, panel, close);
    }, '.plain');
    return Object.assign(element, { ariaExpanded: 'false' });
  }
  const { path, at, kind, since } = entry;
  // Without a snapshot's name a folder is completed from before its deletion began.
  const actions = folder.isPast
    ? [(since || kind === 'dir') && putBack(folder, path, folder.at)]
    : [kind === 'file' && action('Versions', versions), action('Rename', rename), action('Delete', remove)];
  const cell = (classes, ...children) => el(`span${classes}`, { role: 'cell' }, ...children);
  const [size, date] = [cell('.quiet.figure'), cell('.quiet.figure')];
  const name = cell('.name', checkbox, icon(kind), nameOf(entry), folder.at && since && el('span.tag', `${since} since`));
  const download = kind === 'dir' ? archiveLink(folder, path, at) : kind === 'file' && downloadLink(path, at);
  const row = el('div.entry', { role: 'row' }, name, size, date, cell('.actions', download, ...actions));
  return [row, (now) => {
    const count = kind === 'file' ? now.size : now.usage?.bytes;
    setText(size, count === undefined ? '' : bytes(count));
    for (const element of actions) if (element) element.hidden = now.isChanging;
    size.title = now.usage ? usageDetails(now.usage) : '';
    setText(date, now.seen ? `last seen ${time(now.seen)}` : time(now.mtime));
  }];
}
