// The dialog that asks for the destination of a move.

import { get } from './api.js';
import { button, el, notice, setText } from './dom.js';
import { icon } from './entry.js';
import { entries, readable } from './text.js';

/** Resolves to the path of the chosen folder, or to nothing if the user cancels. The folders in `moved` are not offered. */
export function pickFolder({ path: origin, mount, signal }, moved) {
  let current, turn;
  const [where, list, note] = [el('bdi'), el('ul', { tabIndex: 0, ariaLabel: 'Folders' }), notice()];
  const up = button('Up', () => open(current.slice(0, current.lastIndexOf('/'))));
  const choose = button('Move here', () => dialog.close(current), '.primary');
  const title = `Move ${entries(moved.length)}`;
  const dialog = el(
    'dialog',
    { ariaLabel: title },
    el('h2', title),
    el('div.line', el('span', { role: 'status' }, 'To ', where), up),
    list,
    note.element,
    el('div.buttons', choose, button('Cancel', () => dialog.close())),
  );

  function open(path) {
    current = path;
    setText(where, readable(path));
    [up.hidden, choose.disabled] = [path === mount, path === origin];
    list.replaceChildren();
    return load(0);
  }
  async function load(from) {
    turn?.abort();
    turn = new AbortController();
    list.focus();
    const answer = await note.during('Looking…', get('dir', { path: current, folders: true, from }, turn.signal));
    if (!answer) return;
    const offered = answer.entries.filter(({ path }) => !moved.some((entry) => entry.path === path));
    list.append(...offered.map(({ path, name }) => el('li', button(el('span.name', icon('dir'), el('bdi', name)), () => open(path), '.plain'))));
    const more = el('li', button('More folders…', () => (more.remove(), load(from + answer.page)), '.plain'));
    if (from + answer.page < answer.total) list.append(more);
    if (!list.firstChild) list.append(el('li.quiet', 'No folders here'));
  }

  document.body.append(dialog);
  dialog.showModal();
  signal.addEventListener('abort', () => dialog.close());
  open(origin);
  return new Promise((resolve) => {
    dialog.onclose = () => (turn.abort(), dialog.remove(), resolve(dialog.returnValue));
  });
}
