// An operator watches three machines, of which one loses its disk and then its power, and another hangs.

import assert from 'node:assert/strict';
import fs from 'node:fs';
import { browse, follow, inspect, lacks, press, sees } from './browser.js';
import { MNT, SCRATCH, okapifs, pidOf, run } from './common.js';

fs.mkdirSync(`${MNT}/photos`);
fs.writeFileSync(`${MNT}/photos/holiday.jpg`, Buffer.alloc(3 << 20, 7));
okapifs('sync', MNT);

await browse(0, async (page) => {
  const [host2, host3] = ['host2', 'host3'].map((name) => page.locator('.card').filter({ has: page.getByRole('heading', { name }) }));
  async function inspectAll(state) {
    for (const [name, text] of [['Overview', 'Volumes'], ['Files', 'photos'], ['Activity', 'No program holds'], ['Events', 'client joined'], ['Machines', 'server-host3']]) {
      // The machine also has the mounts of other tests.
      await (name === 'Files' ? page.goto(new URL(`#/files?path=${MNT}`, page.url()).href) : follow(page, name));
      await sees(page.locator('main :not(option)'), text);
      await inspect(page, `${state}-${name}`);
    }
  }
  await page.goto(okapifs('gui'));
  await sees(page, 'All is well');
  await inspectAll('healthy');

  await host3.getByRole('button', { name: 'Drain' }).dblclick();
  await sees(host3, 'is being drained');
  await sees(host3, 'Stop draining');
  okapifs('server', 'drain', 'host3', '--undo');
  await lacks(host3, 'is being drained');

  await press(host3, 'May I switch it off?');
  await sees(host3, 'Yes: everything can be read and written without host3');
  okapifs('volume', 'create', `${MNT}/copies`, '--data', '1');
  await lacks(host3, 'Yes: everything');
  await press(host3, 'May I switch it off?');
  await sees(host3, 'Yes: everything');
  await press(host2, 'Maintenance');
  await sees(host2, 'may be stopped');
  await lacks(host3, 'Yes: everything');
  await host2.locator('.reasons .command', { hasText: 'okapifs server maintenance server-host2 --end' }).waitFor();
  await press(host3, 'Maintenance');
  await sees(host3, 'host3 must not be stopped');

  run('xfs_io', ['-x', '-c', 'shutdown', process.env.DISK]);
  await sees(host3, /The disk of server server-host3 on machine host3 .* has failed/);
  await sees(host2, 'must not be stopped, though in maintenance');
  await lacks(host2, 'may be stopped');
  await lacks(host3, 'host3 must not be stopped');
  await inspectAll('damaged');

  for (const unit of ['agent', 'monitor-host3', 'server-host3']) process.kill(pidOf(unit, `${SCRATCH}/host3`), 'SIGKILL');
  await sees(host2, 'leaving no majority of the monitors');
  // The agent hangs too, or it would restart the monitor after ten seconds.
  const hung = ['agent', 'monitor-host2'].map((unit) => pidOf(unit, `${SCRATCH}/host2`));
  for (const pid of hung) process.kill(pid, 'SIGSTOP');
  await sees(page, 'The state of the machines is not known');
  assert.equal(await page.getByText(/up, (leader|follower)/).filter({ visible: true }).count(), 0);
  await inspect(page, 'silent-Machines');
  await follow(page, 'Overview');
  await sees(page, /last answer .* ago/);
  assert.equal(await page.getByRole('heading', { name: /Space|Volumes/ }).count(), 0);
  for (const pid of hung.toReversed()) process.kill(pid, 'SIGCONT');
  await sees(page, 'Volumes');
  await follow(page, 'Events');
  await sees(page.locator('.event'), 'server-host2: it is in maintenance');
  await sees(page.locator('.event'), 'server-host3: it is being drained');
});
