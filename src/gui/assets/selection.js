// The checkboxes of a folder's entries, and the bar that downloads, moves or deletes the selected ones.
// Only entries on the current page can be selected, so an action never affects an entry that the user cannot see.

import { get } from './api.js';
import { button, el, say, setText } from './dom.js';
import { longChange, onEscape, saveArchive } from './entry.js';
import { pickFolder } from './picker.js';
import { entries } from './text.js';

export function selection(folder) {
  const [paths, checkboxes] = [new Set(), new Map()];
  let [shown, anchor] = [[]];
  const { bar, show } = actionBar(folder);
  const all = el('input', { type: 'checkbox', ariaLabel: 'Select all on this page', onclick: () => select(shown, all.checked) });

  function select(some, isSelected) {
    for (const { path } of some) paths[isSelected ? 'add' : 'delete'](path);
    update();
  }
  function update() {
    for (const [path, box] of checkboxes) box.checked = paths.has(path);
    all.checked = paths.size > 0 && paths.size === shown.length;
    all.indeterminate = paths.size > 0 && !all.checked;
    show(shown.filter(({ path }) => paths.has(path)));
  }
  function checkbox({ path, name }) {
    function onclick({ shiftKey }) {
      const [here, there] = [path, anchor].map((wanted) => shown.findIndex((entry) => entry.path === wanted));
      const start = shiftKey && there >= 0 ? there : here;
      anchor = path;
      select(shown.slice(Math.min(start, here), Math.max(start, here) + 1), box.checked);
    }
    const box = el('input', { type: 'checkbox', ariaLabel: `Select ${name}`, onclick });
    checkboxes.set(path, box);
    return box;
  }
  /** Takes the entries that the page now shows, and deselects all others. */
  function restrictTo(now) {
    shown = now;
    const kept = new Set(now.map(({ path }) => path));
    for (const path of checkboxes.keys()) if (!kept.has(path)) for (const known of [checkboxes, paths]) known.delete(path);
    update();
  }
  return { all, bar, checkbox, restrictTo };
}

function actionBar(folder) {
  let [selected, isBusy] = [[], false];
  const [count, question, failures] = [el('span', { role: 'status' }), el('div'), el('div', { role: 'alert' })];
  const download = button('Download', () => saveArchive(folder, { path: folder.path, at: folder.at, name: selected.map(encodedName) }));
  const changes = folder.isPast ? [] : [button('Move', move), button('Delete', offerDeletion)];
  const actions = el('div.line', count, el('div.buttons', download, ...changes));
  const bar = el('div.selection', { hidden: true, role: 'group', ariaLabel: 'Selection' }, failures, question, actions);

  function show(now) {
    // A question applies only to the entries that it was asked about.
    const described = (some) => String(some.map((entry) => `${entry.kind}/${encodedName(entry)}`).sort());
    if (described(now) !== described(selected)) question.replaceChildren();
    selected = now;
    setText(count, `${entries(now.length)} selected`);
    for (const change of changes) change.disabled = isBusy;
    actions.hidden = !now.length;
    bar.hidden = !now.length && !failures.firstChild;
  }

  /** Has the entries moved or deleted. A failure does not stop the others, and is listed at the end. */
  async function changeEach(some, [name, doing, done], more) {
    isBusy = true;
    question.replaceChildren();
    showFailures();
    const answer = await longChange(folder, name, `${doing}…`, { path: folder.path, names: some.map(encodedName), ...more });
    isBusy = false;
    if (!answer) return showFailures();
    const failed = answer.failed.map((entry) => el('li', el('strong', el('bdi', entry.name)), ': ', say(el('span'), entry.error)));
    folder.note.tell(failed.length ? `${some.length - failed.length} of ${entries(some.length)} ${done}` : `${entries(some.length)} ${done}`);
    showFailures(failed.length && el(
      'div.panel',
      el('div.line', el('span.wrong', `${entries(failed.length)} could not be ${done}`), button('Dismiss', () => showFailures(), '.plain')),
      el('ul', { tabIndex: 0 }, ...failed),
    ));
  }
  function showFailures(panel) {
    failures.replaceChildren(...(panel ? [panel] : []));
    show(selected);
  }

  async function move() {
    const some = selected;
    const to = await pickFolder(folder, some);
    if (to) await changeEach(some, ['move', 'moving', 'moved'], { to });
  }

  async function offerDeletion() {
    const some = selected;
    const close = () => (question.replaceChildren(), changes.at(-1).focus());
    const panel = el('div.panel', { onkeydown: onEscape(close) }, 'Looking…');
    question.replaceChildren(panel);
    const byRetention = new Map();
    for (const { path, name } of some) {
      const sentence = await get('retention', { path }, folder.signal).then((answer) => answer.sentence, (error) => error.message);
      if (!panel.isConnected) return;
      byRetention.set(sentence, [...(byRetention.get(sentence) ?? []), name]);
    }
    const line = ([sentence, [name, ...others]]) =>
      el('li', el('strong', el('bdi', name)), others.length && ` and ${others.length} more`, ': ', say(el('span'), sentence));
    const contents = some.some(({ kind }) => kind === 'dir') ? ' and all contents' : '';
    const confirm = () => changeEach(some, ['delete', 'deleting', 'deleted']);
    const [yes, no] = [button(`Delete ${entries(some.length)}${contents}`, confirm, '.danger'), button('Cancel', close)];
    panel.replaceChildren(el('div.line', el('ul', { tabIndex: 0 }, ...[...byRetention].map(line)), el('div.buttons', yes, no)));
    no.focus();
  }
  return { bar, show };
}

const encodedName = ({ path }) => path.slice(path.lastIndexOf('/') + 1);
