// Whether something has to be done, in five seconds.

import { get, getPromptly, poll, soon } from './api.js';
import { command, current, el, gauge, rows, say, section, sentences, setText, svg } from './dom.js';
import { eventRows, followEvents } from './events.js';
import { ago, bytes, quoted, readable } from './text.js';

const LATELY = 5;
const QUOTAS_MS = 10_000;
// The chart shows the shortest of these that has room for all that is known.
const SPANS_S = [300, 900, 3600];

export function overviewPage(page) {
  const [space, showSpace] = spaceSection(page);
  const [verdict, quotas, traffic] = [verdictCard(page), quotasSection(page), trafficSection(page)];
  if (!page.about.has_keys) return [verdict, space, quotas, traffic];
  const [first, volumes] = [firstStep(page.about), volumesSection()];
  poll(page.signal, async (signal) => {
    const answer = await getPromptly('volumes', signal);
    showSpace(answer.space);
    volumes.show(answer.volumes ?? []);
    first.hidden = !answer.volumes?.every((volume) => volume.used_files <= 1);
    return soon(answer);
  }, () => volumes.show([]));
  return [verdict, current(first), space, quotas, traffic, volumes.element, mirrorsSection(page), latelySection(page)];
}

function verdictCard({ health, signal }) {
  const [icon, title, age] = [el('img', { alt: '' }), el('h1', { ariaLive: 'polite' }), el('span.quiet')];
  const [[reasons, showReasons], [facts, showFacts]] = [sentences('.reasons'), sentences('.quiet')];
  const card = el('div.verdict', { hidden: true }, el('div.line', icon, title, age), reasons, facts);
  health.listen(signal, ({ says, age_s }, verdict) => {
    card.hidden = false;
    if (card.dataset.level !== verdict.level) icon.src = `/${(card.dataset.level = verdict.level)}.svg`;
    setText(title, verdict.headline);
    setText(age, Number.isInteger(age_s) ? `${verdict.isFresh ? 'as of' : 'last answer'} ${ago(age_s)}` : '');
    showReasons(verdict.reasons);
    showFacts(says && verdict.isFresh ? [says.spare, says.shared_host, ...says.work, says.rise] : []);
  });
  return card;
}

const hidden = (element) => Object.assign(element, { hidden: true });

function firstStep({ mounts: [mount] }) {
  if (!mount) return hidden(section('Mount it', command('okapifs mount HOST:/ /mnt/okapi')));
  const copy = command(`cp -a /usr/share/doc ${quoted(readable(mount))}`);
  const own = el('p.quiet', 'Root owns a new filesystem. To write to it without sudo: ', command(`sudo chown $USER ${quoted(readable(mount))}`));
  return hidden(section('Try it', own, el('p', copy), el('p.quiet', 'Or drop something into ', el('a', { href: '#/files' }, 'Files'), '.')));
}

function spaceSection({ health, signal }) {
  const [[bar, fill], used, free, past] = [gauge('Used space'), el('span'), el('span.quiet'), el('p.quiet')];
  const [advice, showAdvice] = sentences('.quiet');
  const element = current(hidden(section('Space', el('p.line', used, free), bar, past, advice)));
  function show(space) {
    if (!space) return;
    const all = space.used_bytes + space.free_bytes;
    element.hidden = false;
    fill(space.used_bytes, all);
    setText(used, `${bytes(space.used_bytes)} of ${bytes(all)}`);
    setText(free, `${bytes(space.free_bytes)} free`);
  }
  health.listen(signal, (status) => {
    show(status.space);
    say(past, status.says?.history);
    showAdvice((status.unequal ?? []).map(({ text }) => text));
  });
  return [element, show];
}

function quotasSection({ about, signal }) {
  const list = el('ul');
  const element = hidden(section(about.has_keys ? 'Fullest quotas' : 'Your quotas', list));
  const show = rows(list, ({ volume, kind, id }) => `${kind} ${id} ${volume}`, () => {
    const [[bar, fill], owner, used] = [gauge('Used quota'), el('bdi'), el('span.quiet')];
    return [el('li.quota', el('p.line', owner, used), bar), (quota) => {
      const limits = [[quota.used_bytes, quota.quota_bytes, bytes, ''], [quota.used_files, quota.quota_files, String, ' files']].filter(([, most]) => most);
      setText(owner, `${quota.kind} ${quota.name ?? quota.id} in ${quota.volume}`);
      setText(used, limits.map(([part, most, text, unit]) => `${text(part)} of ${text(most)}${unit}`).join(', '));
      fill(Math.max(...limits.map(([part, most]) => part / most)), 1);
    }];
  });
  poll(signal, async (turn) => {
    const quotas = await get('quotas', {}, turn);
    element.hidden = !quotas.length;
    show(quotas);
    return document.hidden ? undefined : QUOTAS_MS;
  }, () => hidden(element));
  return element;
}

function trafficSection({ signal }) {
  const series = ['read', 'written'].map((name) => [name, el(`span.key.${name}`), svg('polyline', { class: name })]);
  const picture = { class: 'chart', viewBox: '-1 -1.05 1 1.1', preserveAspectRatio: 'none', 'aria-hidden': true };
  const [span, peak] = [el('span'), el('span')];
  const element = hidden(section(
    'Traffic',
    el('p.line', el('span', ...series.map(([, key]) => key)), el('span.quiet', 'on this machine')),
    svg('svg', picture, ...series.map(([, , line]) => line)),
    el('p.line.quiet', span, peak),
  ));
  poll(signal, async (turn) => {
    const { steps, step_s } = await getPromptly('traffic', turn);
    if ((element.hidden = !steps.length)) return;
    const most = Math.max(...steps.flatMap(Object.values));
    const span_s = SPANS_S.find((one) => one >= steps.length * step_s);
    setText(span, `the last ${span_s / 60} minutes`);
    setText(peak, `peak ${bytes(most / step_s)}/s`);
    for (const [name, key, line] of series) {
      setText(key, `${name} ${bytes(steps.at(-1)[name] / step_s)}/s`);
      const point = (step, at) => `${((at + 1 - steps.length) * step_s) / span_s},${-step[name] / (most || 1)}`;
      line.setAttribute('points', steps.map(point).join(' '));
    }
  }, () => hidden(element));
  return element;
}

function volumesSection() {
  const list = el('ul');
  const element = current(hidden(section('Volumes', list)));
  const show = rows(list, (volume) => volume.id, () => {
    const cells = [el('bdi'), el('span'), el('span.quiet'), el('span.quiet')];
    return [el('li.volume', ...cells), (volume) => {
      const quota = volume.quota_bytes === null ? '' : ` of ${bytes(volume.quota_bytes)}`;
      const width = `${volume.stripes} ${volume.class ?? ''}`;
      const name = volume.claim ? `${volume.claim} (${volume.path})` : volume.path;
      const texts = [name, bytes(volume.used_bytes) + quota, width, `history ${volume.history}`];
      cells.forEach((cell, at) => setText(cell, texts[at]));
    }];
  });
  return { element, show: (volumes) => ((element.hidden = !volumes.length), show(volumes)) };
}

function mirrorsSection({ health, signal }) {
  const list = el('ul');
  const element = hidden(section('Mirrors', list));
  const show = rows(list, (mirror) => mirror.id, () => {
    const [source, destination, age, late, failed] = [el('bdi'), el('bdi'), el('span.quiet'), el('p.wrong'), el('p.wrong')];
    return [el('li.mirror', el('p.line', el('span', source, ' → ', destination), age), late, failed), (mirror) => {
      setText(source, mirror.source);
      setText(destination, `${mirror.host}:${mirror.destination}`);
      setText(age, mirror.age_s === null ? 'no complete copy yet' : `copied ${ago(mirror.age_s)}`);
      setText(late, mirror.overdue ? `Overdue: check that ${mirror.host} is running and can write to the destination` : '');
      say(failed, mirror.trouble && `the last run failed: ${mirror.trouble}`);
    }];
  });
  health.listen(signal, ({ mirrors = [], age_s: cached_s }) => {
    element.hidden = !mirrors.length;
    // The status comes from a cache, which keeps its last answer while the monitors are unreachable.
    show(mirrors.map((mirror) => ({ ...mirror, age_s: mirror.age_s === null ? null : mirror.age_s + cached_s })));
  });
  return element;
}

function latelySection({ signal }) {
  const [list, show] = eventRows();
  const element = hidden(section('Recent events', list));
  followEvents(signal, (events) => {
    element.hidden = !events.length;
    show(events.slice(0, LATELY));
  }, () => hidden(element));
  return element;
}
