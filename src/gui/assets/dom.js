// Elements are made once and then only told what has changed, so that focus and selection survive each update.
// Text never becomes markup.

import { withLocalTimes } from './text.js';

const QUICK_MS = 300;

/** An element: el('a.button', {href}, 'text', child). Properties may be left out. */
export function el(kind, ...rest) {
  const [tag, ...classes] = kind.split('.');
  const element = document.createElement(tag);
  if (classes.length) element.classList.add(...classes);
  if (rest[0]?.constructor === Object) Object.assign(element, rest.shift());
  element.append(...rest.filter(Boolean));
  return element;
}

export function svg(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const pair of Object.entries(attributes)) element.setAttribute(...pair);
  element.append(...children);
  return element;
}

export const button = (label, onclick, kind = '') => el(`button${kind}`, { type: 'button', onclick }, label);

export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Keeps a child of `parent` for each item. `make(item)` gives [element, update]; the result takes all items. */
export function rows(parent, key, make) {
  let known = new Map();
  return (items) => {
    const next = new Map(items.map((item) => [key(item), known.get(key(item)) ?? make(item)]));
    for (const [name, [element]] of known) if (!next.has(name)) element.remove();
    let place = parent.firstChild;
    for (const [element] of next.values()) {
      if (element === place) place = place.nextSibling;
      else parent.insertBefore(element, place);
    }
    for (const item of items) next.get(key(item))[1]?.(item);
    known = next;
  };
}

// A command with a placeholder, or without the name that it needs.
const INCOMPLETE = /\b(DIR|HOST|MOUNT|N|NAME|PATH|SIZE|TOKEN)\b|^okapifs (down|history|join|\w+ (class|drain|remove|set))$/;

/** A command, with a button that copies it if it can be run as it stands. */
export function command(text) {
  if (INCOMPLETE.test(text)) return el('code', text);
  const copy = button('Copy', async () => {
    copy.textContent = await navigator.clipboard.writeText(text).then(() => 'Copied', () => 'Select it by hand');
    setTimeout(() => (copy.textContent = 'Copy'), 2000);
  }, '.plain');
  return el('span.command', el('code', text), copy);
}

/** Names of servers and files keep their case. */
const capital = (text) => text.replace(/^[a-z]+[ :,]/, (word) => word[0].toUpperCase() + word.slice(1));

const COMMAND = /`(okapifs [^`]+)`|(?<=\()(okapifs [^)]+)|(?<=[,:] |run )(okapifs [^;,]+)(?=;|$)/;
// Nothing that a shell would make more of: sentences have names in them, which others have chosen.
const HARMLESS = /^[\w ./:=-]+$/;
const said = new WeakMap();

/** Shows a sentence of the commands, or nothing. Its times become local, and its commands can be copied. */
export function say(element, sentence) {
  if (said.get(element) === sentence) return element;
  said.set(element, sentence);
  const parts = capital(withLocalTimes(sentence ?? '')).split(COMMAND);
  const shown = parts.map((part, at) => (part && at % 4 && HARMLESS.test(part) ? command(part) : part));
  element.replaceChildren(...shown.filter(Boolean));
  return element;
}

/** A line for what became of something, which screen readers announce. */
export function notice() {
  const element = el('p.notice', { role: 'status' });
  let timer;
  function tell(sentence, isWrong = false) {
    clearTimeout(timer);
    say(element, sentence).classList.toggle('wrong', isWrong);
  }
  /** Says it unless something else is told first: what is quick needs no word. */
  function soon(sentence) {
    tell('');
    timer = setTimeout(tell, QUICK_MS, sentence);
  }
  function fail(error) {
    tell(error.name === 'AbortError' ? '' : error.message, true);
  }
  /** Says `meanwhile` if the work takes long, and why if it fails. Gives its result, or nothing. */
  function during(meanwhile, work) {
    soon(meanwhile);
    return work.finally(() => tell('')).catch(fail);
  }
  return { element, tell, soon, fail, during };
}

/** A list of sentences, and the function that shows them. */
export function sentences(kind) {
  const list = el(`ul${kind}`);
  const show = rows(list, ([at]) => at, () => {
    const item = el('li');
    return [item, ([, sentence]) => say(item, sentence)];
  });
  return [list, (all) => show([...all.filter(Boolean).entries()])];
}

/** Marks an element that describes the cluster as it is now. It is hidden while that is unknown. */
export const current = (element) => (element.classList.add('current'), element);

export const section = (title, ...children) => el('section', el('h2', title), el('div', ...children));

export function gauge(label) {
  const element = el('progress', { max: 1, value: 0, ariaLabel: label });
  return [element, (part, whole) => (element.value = whole ? part / whole : 0)];
}
