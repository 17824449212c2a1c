// Files and folders that are chosen or dropped go up one after the other, also while other pages are shown.

import { GONE, failure, get, post, unreachable, url } from './api.js';
import { button, el, gauge, say, setText } from './dom.js';
import { bytes, child, readable } from './text.js';

const CONFLICT = 409;
const [[bar, fill], name, figures, problems] = [gauge('Upload'), el('bdi'), el('span.quiet'), el('ul', { ariaLive: 'polite' })];
const running = el('div.panel', { hidden: true }, el('div.line', name, el('span', figures, button('Cancel', cancel, '.plain'))), bar);
const all = (label) => button(`${label} all`, () => [...problems.querySelectorAll('button')].forEach((one) => one.textContent.startsWith(label) && one.click()));
const [replaceAll, retryAll, skipAll] = ['Replace', 'Retry', 'Skip'].map(all);
const forAll = el('div.buttons.head', { hidden: true }, replaceAll, retryAll, skipAll);
export const uploads = el('div', running, forAll, problems);

const queue = [];
let request;
let current;
let changed;

addEventListener('beforeunload', (event) => running.hidden || event.preventDefault());

function cancel() {
  queue.length = 0;
  if (current.isSent) return report(`it was too late to cancel ${readable(current.path)}, because all of it had been sent`);
  current.isCancelled = true;
  request?.abort();
}

/** fetch() does not tell how much it has sent. */
function send(job) {
  const { path, file, replace } = job;
  return new Promise((resolve, reject) => {
    request = Object.assign(new XMLHttpRequest(), { responseType: 'json', onabort: resolve });
    request.open('PUT', url('file', { path, replace }));
    request.upload.onprogress = ({ loaded }) => {
      fill(loaded, file.size);
      setText(figures, `${bytes(loaded)} of ${bytes(file.size)}${queue.length ? `, ${queue.length} more to come` : ''}`);
    };
    request.upload.onload = () => (job.isSent = true);
    request.onerror = () => reject(new Error(`it was interrupted: check that it fits and that you may write here. Otherwise ${GONE}`));
    request.onload = () => (request.status === 200 ? resolve() : reject(failure(request.status, request.response)));
    request.send(file);
  });
}

async function sendFolder({ path, entry }) {
  await post('dir', { path }).catch((error) => error.status === CONFLICT || Promise.reject(error));
  const reader = entry.createReader();
  for (let found; (found = await new Promise((...both) => reader.readEntries(...both))).length; ) {
    if (current.isCancelled) return;
    queue.push(...found.map((inner) => ({ path: child(path, inner.name), entry: inner })));
  }
}

async function upload(job) {
  current = job;
  setText(name, (job.file ?? job.entry).name);
  if (job.entry?.isDirectory) return sendFolder(job);
  job.file ??= await new Promise((...both) => job.entry.file(...both));
  // Asked before: a browser may not hear a refusal while it is still sending.
  if (!job.replace && (await fetch(url('file', { path: job.path }), { method: 'HEAD' }).catch(unreachable)).ok) {
    const { sentence } = await get('retention', { path: job.path });
    report(`${readable(job.path)} already exists. Before you replace it, note that ${sentence}`, 'Replace it', { ...job, replace: true });
  } else if (!job.isCancelled) await send(job);
}

/** Lists a problem. With a `label`, it offers to upload `job` after all. */
function report(sentence, label, job) {
  const again = label && button(label, () => enqueue([{ ...job, isSent: false, isCancelled: false }]), '.plain');
  const choices = el('span', { onclick: ({ target }) => target !== choices && (item.remove(), offerAll()) }, again, button(label ? 'Skip' : 'Dismiss', null, '.plain'));
  const item = el('li.panel.line', say(el('span.wrong'), sentence), choices);
  problems.append(item);
  offerAll();
}

function offerAll() {
  const labels = [...problems.querySelectorAll('button')].map((one) => one.textContent);
  const count = (label) => labels.filter((one) => one === label).length;
  [replaceAll.hidden, retryAll.hidden, forAll.hidden] = [count('Replace it') < 2, count('Retry') < 2, count('Skip') < 2];
}

async function enqueue(jobs) {
  for (const job of jobs) queue.push(job);
  if (!running.hidden) return;
  running.hidden = false;
  while (queue.length) {
    const job = queue.shift();
    await upload(job).catch((error) => report(`“${(job.file ?? job.entry).name}” was not uploaded: ${error.message}`, 'Retry', job));
  }
  running.hidden = true;
  changed();
}

/** Takes what is dropped while a folder is shown; gives the elements by which files are chosen. */
export function acceptUploads({ path, signal, refresh }) {
  changed = refresh;
  const job = (file, entry) => ({ path: child(path, file.name), file, entry });
  const mark = (isOver) => document.body.classList.toggle('dropping', isOver);
  addEventListener('dragover', ({ dataTransfer }) => mark(dataTransfer.types.includes('Files')), { signal });
  addEventListener('dragleave', () => mark(false), { signal });
  addEventListener('drop', ({ dataTransfer }) => {
    mark(false);
    const items = [...dataTransfer.items].filter((item) => item.kind === 'file');
    enqueue(items.map((item) => job(item.getAsFile(), item.webkitGetAsEntry())));
  }, { signal });
  const input = el('input', { type: 'file', multiple: true, hidden: true });
  input.onchange = () => {
    enqueue([...input.files].map((file) => job(file)));
    input.value = '';
  };
  return [input, button('Upload', () => input.click(), '.primary')];
}
