// The tables of `okapifs top --all` and `okapifs who`. The mounts count only while this page is visible.

import { get, poll } from './api.js';
import { el, notice, rows, setText } from './dom.js';

const ROWS_MAX = 200;
// The mounts stop counting five seconds after the last request.
const LOAD_MS = 1200;

/** Keeps one row of `tag` cells in `parent` for each list of texts. */
function textRows(parent, tag) {
  const show = rows(parent, ([at, texts]) => `${at} ${texts.length}`, ([, first]) => {
    const cells = first.map(() => el(tag));
    return [el('tr', ...cells), ([, texts]) => cells.forEach((cell, at) => setText(cell, texts[at]))];
  });
  return (all) => show([...all.entries()]);
}

function tableCard(title, ifEmpty, control) {
  const [head, body, note] = [el('thead'), el('tbody'), notice()];
  const [showHead, showBody] = [textRows(head, 'th'), textRows(body, 'td')];
  const frame = el('div.scrolling.current', { hidden: true, tabIndex: 0, role: 'region', ariaLabel: title }, el('table', head, body));
  function show({ says: { table: [heading, ...all], notes } }) {
    frame.hidden = !all.length;
    showHead([heading]);
    showBody(all.slice(0, ROWS_MAX));
    const more = all.length > ROWS_MAX && `there are ${all.length} rows: run \`okapifs who\` to see all`;
    note.tell([!all.length && ifEmpty, more, ...notes].filter(Boolean).join('; '));
  }
  function fail(error) {
    frame.hidden = true;
    note.fail(error);
  }
  return { element: el('div.card', el('div.line', el('h2', title), control), frame, note.element), show, fail };
}

export function activityPage({ signal: ended }) {
  const choices = ['program', 'user', 'machine', 'file'].map((value) => el('option', { value }, `By ${value}`));
  const by = el('select', { ariaLabel: 'Grouping' }, ...choices);
  const load = tableCard('Load', 'no load has been reported in the last seconds', by);
  const locks = tableCard('Locks and waits', 'no program holds a lock, writes or waits');
  by.onchange = poll(ended, async (signal) => {
    load.show(await get('top', { by: by.value }, signal));
    return document.hidden ? undefined : LOAD_MS;
  }, load.fail);
  poll(ended, async (signal) => locks.show(await get('who', {}, signal)), locks.fail);
  return [el('div.line.head', el('h1', 'Activity')), load.element, locks.element];
}
