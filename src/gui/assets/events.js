// The event log, newest first.

import { get, poll } from './api.js';
import { el, notice, rows } from './dom.js';
import { exactTime, withLocalTimes } from './text.js';

// As many as the monitors keep.
const EVENTS_MAX = 1000;

export function followEvents(ended, show, fail) {
  let all = [];
  poll(ended, async (signal) => {
    const { events } = await get('events', { after: all[0]?.number }, signal);
    show((all = [...events.reverse(), ...all].slice(0, EVENTS_MAX)));
  }, fail);
}

export function eventRows() {
  const list = el('ul');
  const make = ({ time, kind, subject, text }) => [
    el('li.event', el('span.quiet', exactTime(time)), el('span', el('bdi', subject), `: ${withLocalTimes(text)} `, el('span.tag', kind.replaceAll('-', ' ')))),
  ];
  return [list, rows(list, (event) => event.number, make)];
}

export function eventsPage({ signal }) {
  let all = [];
  const [[list, show], note] = [eventRows(), notice()];
  const filter = () => show(all.filter((event) => !kinds.value || event.kind === kinds.value));
  const kinds = el('select', { ariaLabel: 'Kind of event', onchange: filter });
  const showKinds = rows(kinds, String, (value) => [el('option', { value }, value.replaceAll('-', ' ') || 'All kinds')]);
  showKinds(['']);
  followEvents(signal, (events) => {
    all = events;
    note.tell(all.length ? '' : 'nothing has happened yet');
    showKinds(['', ...new Set(all.map((event) => event.kind).sort())]);
    filter();
  }, note.fail);
  return [el('div.line.head', el('h1', 'Events'), kinds), note.element, el('div.card', list)];
}
