// Which machine has what, and whether it may be switched off.

import { get, post } from './api.js';
import { button, command, current, el, gauge, notice, rows, section, sentences, setText } from './dom.js';

const byName = (one, other) => one.name.localeCompare(other.name, undefined, { numeric: true });

/** Members, each with its row of the table that `okapifs status --long` prints. */
function members(status, kind) {
  const [heading, ...table] = status.says[kind];
  const cells = (row) => Object.fromEntries(heading.map((name, at) => [name.toLowerCase(), row[at]]));
  const all = table.map(cells);
  // The table of servers is sorted by name.
  const rowOf = ({ name }, at) => (kind === 'servers' ? all.find((row) => row.name === name) : all[at]);
  return status[kind].map((member, at) => ({ ...member, says: rowOf(member, at) })).sort(byName);
}

/** The machines of `okapifs machine list` that have a server or a monitor. */
function machinesOf(status) {
  const [servers, monitors] = [members(status, 'servers'), members(status, 'monitors')];
  const isAbout = ({ name, disks, monitors }, reason) =>
    reason.split(/[\s,:;]+/).some((word) => word === name || monitors.includes(word) || disks.some(({ server }) => server === word));
  const all = status.says.machines.map((machine) => ({
    ...machine,
    reasons: status.reasons.filter((reason) => isAbout(machine, reason)),
    servers: servers.map((server) => ({ ...server, mayStop: status.says.may_stop?.includes(server.name), disk: machine.disks.find((disk) => disk.server === server.name) })).filter(({ disk }) => disk),
    monitors: monitors.filter(({ name }) => machine.monitors.includes(name)),
  }));
  return all.filter((machine) => machine.servers.length + machine.monitors.length).sort(byName);
}

export function machinesPage({ health, signal }) {
  const [cards, mounts, none] = [current(el('div')), el('ul'), el('p.quiet')];
  const unknown = el('p.unknown', 'The state of the machines is not known at the moment.');
  const showMachines = rows(cards, (machine) => machine.id, (machine) => machineCard(machine, health));
  const showMounts = rows(mounts, (client) => client.id, ({ host, mountpoint, says }) => [
    el('li.line', el('span', el('bdi', host), ' ', el('code', mountpoint)), el('span.quiet', says.runs)),
  ]);
  health.listen(signal, (status) => {
    if (!status.says) return;
    showMachines(machinesOf(status));
    showMounts(members(status, 'clients'));
    setText(none, status.clients.length ? '' : 'No machine has it mounted.');
  });
  const adding = section('Add a machine', command('okapifs token new --role node'));
  return [el('h1.head', 'Machines'), unknown, cards, current(section('Mounts', mounts, none)), adding];
}

/** The question and the duties, for one server or for all of a machine. */
function controls(name, question, health) {
  let servers = [];
  let asked;
  const note = notice();
  async function ask() {
    const before = health.situation();
    const answer = await note.during('asking the monitors…', get('losses', { server: name }));
    if (answer && before !== health.situation()) return ask();
    if (answer) note.tell(answer.sentence, !answer.safe);
    asked = before;
  }
  async function assign(duty, end) {
    asked = undefined;
    for (const toggle of toggles) toggle.disabled = true;
    const answer = await note.during('asking the monitors…', post('server', { name, duty, end }));
    if (answer) note.tell([answer.warning, ...answer.sentences].filter(Boolean).join('; '));
    await health.refresh();
    asked = health.situation();
    for (const toggle of toggles) toggle.disabled = false;
  }
  // A draining server keeps draining during its machine's maintenance.
  const has = (server, duty) => server.duty === duty || (duty === 'maintenance' && server.mayStop);
  const hasDuty = (duty) => servers.some((server) => has(server, duty)) && servers.every((server) => [duty, 'drain'].includes(server.duty));
  const duties = [
    ['maintenance', 'Maintenance', 'End maintenance', 'For a reboot or a repair: the data stays where it is'],
    ['drain', 'Drain', 'Stop draining', 'For a removal: the data moves to other servers'],
  ];
  const toggles = duties.map(([duty, , , title]) => Object.assign(button('', () => assign(duty, hasDuty(duty))), { title }));
  const element = el('div', el('div.buttons', button(question, ask), ...toggles), note.element);
  return [element, (all) => {
    servers = all;
    for (const toggle of toggles) toggle.hidden = !servers.length;
    duties.forEach(([duty, begin, end], at) => setText(toggles[at], hasDuty(duty) ? end : begin));
    // An answer holds only for the situation in which it was given.
    if (asked !== undefined && asked !== health.situation()) note.tell((asked = undefined));
  }];
}

function machineCard({ id }, health) {
  const [title, address, servers, monitors] = [el('h2'), el('span.quiet'), el('div'), el('div')];
  const [buttons, showButtons] = controls(`id:${id}`, 'May I switch it off?', health);
  const showServers = rows(servers, (server) => server.id, (server) => serverRow(server, health));
  const showMonitors = rows(monitors, (monitor) => monitor.id, (monitor) => memberRow(monitor, [], []));
  const [reasons, showReasons] = sentences('.reasons.warning');
  return [el('div.card', el('div.line', title, address), reasons, servers, monitors, buttons), (machine) => {
    setText(title, machine.name);
    setText(address, machine.name === machine.address ? '' : machine.address ?? '');
    showReasons(machine.reasons);
    showServers(machine.servers);
    showMonitors(machine.monitors);
    showButtons(machine.servers);
  }];
}

function serverRow(server, health) {
  const [[bar, fill], used] = [gauge(`Used space of ${server.name}`), el('span.quiet.figure')];
  const [buttons, showButtons] = controls(server.name, 'May I stop it?', health);
  const [element, show] = memberRow(server, [bar, used], [buttons]);
  return [element, (now) => {
    const { mountpoint, device, model, serial } = now.disk;
    const known = Object.entries({ 'mount point': mountpoint, device, model, 'serial number': serial }).filter(([, text]) => text);
    show({ ...now, says: { ...now.says, directory: now.dir, ...Object.fromEntries(known) } });
    fill(now.used_bytes, now.capacity_bytes);
    setText(used, `${now.says.used} of ${now.says.capacity}`);
    showButtons([now]);
  }];
}

function memberRow({ name }, beside, below) {
  const [state, details] = [el('span'), el('dl')];
  const show = rows(details, ([term]) => term, ([term]) => {
    const value = el('dd');
    return [el('div', el('dt.quiet', term), value), ([, text]) => setText(value, text)];
  });
  const summary = el('summary', { title: 'Details' }, el('bdi', name), state, ...beside);
  return [el('details.member', summary, details, ...below), (member) => {
    const { name: _, state: said, role, duty, ...others } = member.says;
    setText(state, `${said}, ${role ?? duty}`);
    state.classList.toggle('wrong', member.state !== 'up');
    show(Object.entries(others));
  }];
}
