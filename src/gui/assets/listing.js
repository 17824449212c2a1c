// The table of a folder's entries, with its filter, its sortable headings and its pages.

import { get, poll, query } from './api.js';
import { button, el, notice, rows, sentences, setText } from './dom.js';
import { entryRow } from './entry.js';
import { selection } from './selection.js';
import { readable } from './text.js';

const TYPING_MS = 200;
// Measuring a large tree keeps the monitors busy, so the pause after it is a multiple of the time that it took.
const SIZES_REST_FACTOR = 20;
const SIZES_REST_MIN_MS = 30_000;
const SIZES_LIMIT_MS = 10_000;

// The order is kept when the user opens another folder.
let order = { sort: 'name', descending: false };

function whyEmpty({ at, gone }, match) {
  if (match) return 'no name here contains that';
  if (gone) return 'no snapshot shows a deleted file here';
  return at ? 'this folder was empty' : 'this folder is empty: drop files anywhere on the page';
}

/** The first click on Size or Modified puts the largest or newest entry first. The next click reverses the order. */
function headings({ gone }, checkbox, changed) {
  const labels = { name: 'Name', size: 'Size', time: gone ? 'Last seen' : 'Modified' };
  const cells = Object.entries(labels).map(([sort, label]) => {
    const choose = button(label, () => {
      order = { sort, descending: order.sort === sort ? !order.descending : sort !== 'name' };
      mark();
      changed();
    }, '.plain');
    const isName = sort === 'name';
    return [sort, el(isName ? 'span.name' : 'span.figure', { role: 'columnheader', ariaLabel: label }, isName && checkbox, choose)];
  });
  function mark() {
    const direction = order.descending ? 'descending' : 'ascending';
    for (const [sort, cell] of cells) cell.ariaSort = sort === order.sort ? direction : null;
  }
  mark();
  return [el('div.headings', { role: 'row' }, ...cells.map(([, cell]) => cell)), Object.fromEntries(cells).size];
}

/**
 * Has the server measure the subfolders, whose sizes then arrive with the listing. If it cannot, the heading's tooltip says why.
 * A measurement that the user did not ask for is stopped if it takes long, and `offer` appears instead.
 */
function folderSizes({ path, signal: ended }, heading, measured) {
  let [due, turn] = [0];
  const offer = button('Measure folders', () => measure());
  offer.hidden = true;
  async function measure(limitMs) {
    const [begun, own] = [performance.now(), new AbortController()];
    [due, turn, offer.hidden] = [Infinity, own, true];
    const timer = limitMs && setTimeout(() => (own.abort(), (offer.hidden = false)), limitMs);
    const signal = AbortSignal.any([ended, own.signal]);
    const trouble = await get('sizes', { path }, signal).then(() => '', (error) => `No folder sizes: ${error.message}`);
    clearTimeout(timer);
    if (signal.aborted) return;
    const now = performance.now();
    due = now + Math.max(SIZES_REST_MIN_MS, (now - begun) * SIZES_REST_FACTOR);
    heading.title = trouble;
    if (!trouble) measured();
  }
  const measureIfDue = () => performance.now() >= due && measure(SIZES_LIMIT_MS);
  return { offer, measureIfDue, expire: () => (turn?.abort(), (due = 0)) };
}

export function listing(view, folder) {
  let [from, pageSize, typing] = [0, 0];
  const [body, state, count] = [el('div', { role: 'rowgroup' }), notice(), el('span.quiet')];
  // Deleted entries come from different snapshots, so they cannot share an archive.
  const chosen = view.gone && !view.at ? undefined : selection(folder);
  const [head, sizeHeading] = headings(view, chosen?.all, () => turnTo(0));
  const table = el('div', { role: 'table', ariaLabel: 'Files', hidden: true }, head, body);
  const sizes = folderSizes(folder, sizeHeading, () => reload());
  const showRows = rows(body, ({ path, kind, at, since }) => query({ path, kind, at, since }), (entry) =>
    entryRow(entry, folder, chosen?.checkbox(entry)));
  const [changesUnderWay, showChanges] = sentences('.changes');
  function show(entries) {
    table.hidden = !entries.length;
    showRows(entries);
    chosen?.restrictTo(entries);
  }
  function turnTo(first) {
    from = first;
    state.soon('Looking…');
    return reload();
  }
  const [previous, next] = [['Previous', -1], ['Next', 1]].map(([label, step]) =>
    button(label, () => turnTo(from + step * pageSize).then(() => scrollTo(0, 0))));
  previous.hidden = next.hidden = true;
  function oninput() {
    clearTimeout(typing);
    typing = setTimeout(turnTo, TYPING_MS, 0);
    // The browser's Back button brings the filter back.
    history.replaceState({ filter: filter.value }, '');
  }
  const filter = el('input', { type: 'search', value: history.state?.filter ?? '', placeholder: 'Filter…', ariaLabel: 'Filter by name', oninput });

  async function look(signal) {
    const answer = await get('dir', { ...view, ...order, match: filter.value, from }, signal);
    const [end, total] = [Math.min(from + answer.page, answer.total), answer.total];
    pageSize = answer.page;
    // All entries of the last page may have been moved or deleted.
    if (from && from >= total) {
      from = Math.max(Math.ceil(total / pageSize) - 1, 0) * pageSize;
      return look(signal);
    }
    // This page reports its own changes elsewhere. The others began before a reload, or in another tab.
    const changes = answer.changes.filter(({ path }) => !folder.ownChanges.has(path));
    const running = changes.filter(({ outcome }) => !outcome);
    showChanges(running.map(({ path, sentence }) => `${readable(path)} is being changed${sentence ? `: ${sentence}` : ''}`));
    for (const { outcome, has_failed } of changes) if (outcome) folder.note.tell(outcome, has_failed);
    show(answer.entries.map((entry) => ({ ...entry, isChanging: running.some(({ path }) => `${entry.path}/`.startsWith(`${path}/`)) })));
    if (!folder.isPast && answer.entries.some(({ kind }) => kind === 'dir')) sizes.measureIfDue();
    state.tell(total ? '' : whyEmpty(view, filter.value));
    [previous.hidden, next.hidden] = [!from, end === total];
    const [first, last, all] = [from + 1, end, total].map((number) => number.toLocaleString());
    setText(count, total > pageSize ? `${first} to ${last} of ${all}` : '');
  }
  state.soon('waiting for the mount…');
  // A lost connection keeps the rows, and with them the selection.
  const reload = poll(folder.signal, look, (error) => (error.status && show([]), state.fail(error)));
  const refresh = () => (sizes.expire(), reload());
  return { filter, refresh, list: el('div.card', changesUnderWay, state.element, table, el('div.buttons.pager', count, sizes.offer, previous, next), chosen?.bar) };
}
