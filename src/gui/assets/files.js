// A folder as it is, as it was, or what is gone from it.

import { get, post } from './api.js';
import { button, command, el, notice, say } from './dom.js';
import { folderLink, longChange, nameForm } from './entry.js';
import { listing } from './listing.js';
import { child, exactTime, readable } from './text.js';
import { acceptUploads, uploads } from './uploads.js';

// The status of a rollback that would no longer do what its preview has shown.
const OUTDATED = 412;

export function filesPage({ about, params, signal }) {
  const path = params.path ?? about.mounts[0];
  if (!path) return [el('h1.head', 'Nothing is mounted on this machine'), el('p', command('okapifs mount HOST:/ /mnt/okapi'))];
  const view = { path, at: params.at && readable(params.at), gone: params.gone };
  const mount = about.mounts.filter((one) => `${path}/`.startsWith(`${one}/`)).sort().at(-1) ?? path;
  const folder = { ...view, mount, isPast: Boolean(view.at || view.gone), note: notice(), ownChanges: new Set(), signal };
  const { filter, list, refresh } = listing(view, folder);
  folder.refresh = refresh;
  const head = breadcrumbs(view, mount, about.mounts);
  if (folder.isPast) {
    const preview = el('div');
    const rollBack = folder.at && button('Roll back to this', () => offerRollback(folder, preview, { at: folder.at }));
    return [head, historyBar(folder), el('div.buttons', filter, rollBack), preview, folder.note.element, list];
  }

  const naming = el('div');
  const newFolder = button('New folder', () => {
    const close = () => (naming.replaceChildren(), newFolder.focus());
    nameForm(naming, 'Name of the new folder', '', 'Create', close, (name) => post('dir', { path: child(path, name) }).then(refresh));
  });
  const history = el('a.button', { href: folderLink({ path, gone: true }) }, 'History');
  const tools = el('div.buttons', filter, ...acceptUploads(folder), newFolder, history);
  return [head, tools, naming, uploads, folder.note.element, list];
}

function breadcrumbs(view, mount, mounts) {
  const parts = [mount, ...view.path.slice(mount.length).split('/').filter(Boolean)];
  const crumbs = parts.flatMap((part, at) => {
    const name = el('bdi', readable(part));
    const href = folderLink({ ...view, path: parts.slice(0, at + 1).join('/') });
    return at === parts.length - 1 ? [name] : [el('a', { href }, name), el('span.slash', ' / ')];
  });
  const onchange = ({ target }) => (location.hash = folderLink({ path: target.value }));
  const options = mounts.map((value) => el('option', { value, selected: value === mount }, readable(value)));
  return el('div.line.head', el('h1', ...crumbs), mounts.length > 1 && el('select', { id: 'mount', ariaLabel: 'Mount', onchange }, ...options));
}

function historyBar({ path, at, note, signal }) {
  const onchange = () => (location.hash = folderLink({ path, at: choice.value, gone: !choice.value }));
  const choice = el('select', { id: 'when', ariaLabel: 'Show', onchange }, el('option', { value: '' }, 'Deleted files'));
  get('snapshots', { path }, signal).then((snapshots) => {
    for (const { name, time, automatic } of snapshots.reverse()) {
      choice.append(el('option', { value: name, selected: name === at }, `As of ${exactTime(time)}${automatic ? '' : ` (${name})`}`));
    }
    // The list leaves out a snapshot if the next one shows the same.
    if (at && choice.value !== at) choice.append(el('option', { value: at, selected: true }, at));
  }, note.fail);
  const back = el('a.button', { href: folderLink({ path }) }, 'Back to now');
  return el('div.line.past', el('div.buttons', el('strong', 'History'), choice, el('span', 'read only')), back);
}

/**
 * Shows what a rollback of the folder would change, and asks before it does that.
 * `to` has the snapshot in `at`, or a `time`. If the folder changes before the answer, it asks again.
 */
async function offerRollback(folder, place, to, remark) {
  const request = { path: folder.path, ...to };
  const preview = await longChange(folder, 'rollback', 'comparing…', { ...request, dry_run: true });
  if (!preview) return;
  const close = () => place.replaceChildren();
  if (!preview.changes && !preview.lines.length) {
    close();
    return folder.note.tell('nothing would change: the folder is as it was then');
  }
  async function confirm() {
    close();
    const askAgain = (error) => (error.status === OUTDATED ? void offerRollback(folder, place, to, error.message) : Promise.reject(error));
    const answer = await longChange(folder, 'rollback', 'rolling back…', { ...request, plan: preview.plan }, askAgain);
    if (answer) offerUndo(folder, place, answer);
  }
  const [yes, no] = [preview.changes > 0 && button('Roll it back', confirm, '.danger'), button('Cancel', close)];
  const more = preview.changes + preview.failed.length - preview.lines.length;
  const lines = [...preview.lines, ...(more ? [`and ${more.toLocaleString()} more`] : [])];
  const examples = el('ul', ...lines.map((line) => el('li.quiet', el('bdi', line))));
  const summary = el('p', say(el('bdi'), preview.sentence), '. A snapshot keeps the current state, so you can undo this.');
  place.replaceChildren(el('div.card', remark && say(el('p.wrong'), remark), summary, examples, el('div.buttons', yes, no)));
  no.focus();
}

function offerUndo(folder, place, { sentence, undo }) {
  if (!undo) return folder.note.tell(sentence);
  const back = button('Undo', () => offerRollback(folder, place, { at: undo.snapshot, time: undo.at }));
  const kept = undo.snapshot && el('p.quiet', `The snapshot ${undo.snapshot} keeps the earlier state, until an administrator deletes it.`);
  place.replaceChildren(el('div.card', { role: 'status' }, el('div.line', say(el('bdi'), sentence), back), kept));
  back.focus();
}
