// The page "Activity" shows a busy program and a blocked lock, whose names have markup and control characters.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import fs from 'node:fs';
import { browse, follow, inspect, sees } from './browser.js';
import { ANNA, MNT, SCRATCH, sudo } from './common.js';

const [program, file] = [`${SCRATCH}/<img src=x>\x1b`, `${MNT}/<img src=x onerror=alert(1)>\u202e\n`];
fs.symlinkSync('/usr/bin/flock', program);
const work = ['sh', '-c', 'while sleep 0.1; do echo more >> "$0"; done', file];
for (let count = 0; count < 2; count++) {
  const locker = spawn(program, [file, ...work], { detached: true, stdio: 'ignore' });
  locker.unref();
  process.on('exit', () => process.kill(-locker.pid, 'SIGKILL'));
}

await browse(ANNA, async (page) => {
  await page.goto(sudo(ANNA, 'gui'));
  await follow(page, 'Activity');
  const [load, locks] = ['Load', 'Locks and waits'].map((name) => page.getByRole('region', { name }));
  const shown = String.raw`"/<img src=x onerror=alert(1)>\u{202e}\n"`;
  for (const text of [String.raw`"<img src=x>\u{1b}" (`, 'holds a write lock', 'for a write lock', shown]) await sees(locks, text);
  await sees(load, /^sh \(\d+/);
  await inspect(page, 'activity');
  await page.getByLabel('Grouping').selectOption('file');
  await sees(load, /^FILE$/);
  await sees(load, shown);
  assert.equal(await page.locator('main img').count(), 0);
});
