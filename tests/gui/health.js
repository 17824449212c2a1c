// Whoever runs the cluster: from the last line of `sudo okapifs up` to monitors that do not answer.

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import fs from 'node:fs';
import { browse, follow, inspect, press, sees } from './browser.js';
import { ANNA, MNT, OKAPIFS, ROOT, okapifs, pidOf, sudo, timed } from './common.js';

const up = () => sudo(ANNA, 'up', ROOT, '--detach', '--no-restart');
const safeToStop = (...names) => String(spawnSync(OKAPIFS, ['safe-to-stop', ...names]).stdout).split('\n')[0];

async function answerTo(within, question) {
  await press(within, question);
  const answer = within.getByRole('status').last().filter({ hasText: /^(Yes|No):/ });
  return (await answer.textContent()).replaceAll('Copy', '').toLowerCase();
}

await browse(ANNA, async (page) => {
  const link = up().split('\n').at(-1).match(/^In a browser: (.*)$/)?.[1] ?? assert.fail('the last line is no link');
  await timed('from the click to "All is well"', () => page.goto(link).then(() => sees(page, 'All is well')));
  assert(page.url().endsWith('/#/'), 'the code is gone from the address');
  await sees(page, `cp -a /usr/share/doc ${MNT}`);
  await inspect(page, 'empty');

  fs.writeFileSync(`${MNT}/file`, Buffer.alloc(3 << 20, 7));
  okapifs('sync', MNT);
  await follow(page, 'Machines');
  const server = page.locator('.member', { hasText: 'server-2' });
  await server.locator('summary').click();
  assert.equal(await answerTo(server, 'May I stop it?'), safeToStop('server-2'));
  assert.equal(await answerTo(page, 'May I switch it off?'), safeToStop('id:admin').replaceAll('`', '').toLowerCase());
  await inspect(page, 'machines');
  await press(server, 'Maintenance');
  await sees(server, 'in maintenance');
  await press(server, 'End maintenance');
  await sees(server, 'up, serves');
  await press(server, 'Drain');
  await sees(server, 'Stop draining');
  await press(server, 'Maintenance');
  await press(server, 'End maintenance');
  await sees(server, /^Maintenance$/);
  await press(server, 'Stop draining');
  await sees(server, 'up, serves');

  await follow(page, 'Overview');
  process.kill(pidOf('server-3'), 'SIGKILL');
  await timed('until a dead server is named', () => sees(page.locator('.verdict'), 'server-3 is'));
  assert(!(await page.title()).includes('well'));
  await inspect(page, 'ill');
  await follow(page, 'Events');
  await page.getByLabel('Kind of event').selectOption('server-silent');
  await sees(page.locator('.event'), 'server-3');
  await inspect(page, 'events');
  await follow(page, 'Overview');
  up();
  await sees(page, 'All is well');

  okapifs('server', 'add', '--fast');
  await sees(page.locator('.verdict'), /fast servers: .* of .* used; they get no new data, because fewer than 2/i);
  await follow(page, 'Machines');
  await sees(page.locator('.member', { hasText: 'server-4' }), '+fast');
  await follow(page, 'Overview');

  process.kill(pidOf('monitor-1'), 'SIGSTOP');
  await sees(page, 'The cluster does not answer');
  await timed('the page without monitors', () => page.reload().then(() => sees(page, /last answer .* ago/)));
  await inspect(page, 'silent');
  process.kill(pidOf('monitor-1'), 'SIGCONT');
  await sees(page, 'All is well');

  process.kill(pidOf('gui'), 'SIGKILL');
  await sees(page, 'for a new link');
});
