// Root sees the sizes of folders in the file list, and the state of mirrors on the overview.

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import fs from 'node:fs';
import { browse, follow, inspect, press, row, sees, shows } from './browser.js';
import { MNT, OKAPIFS, SCRATCH, okapifs, run, until } from './common.js';

const MARKUP = '<img src=x onerror=alert(1)>';
const write = (path, kib) => fs.writeFileSync(`${MNT}/${path}`, Buffer.alloc(kib << 10, 7));
for (const name of [MARKUP, 'large/deep', 'medium']) fs.mkdirSync(`${MNT}/${name}`, { recursive: true });
for (const [path, kib] of [['large/one', 100], ['large/deep/two', 200], ['medium/kept', 50], ['medium/deleted', 1024], ['file', 500]]) write(path, kib);
okapifs('snapshot', 'create', 'before', MNT);
fs.rmSync(`${MNT}/medium/deleted`);
okapifs('sync', MNT);

await browse(0, async (page) => {
  await page.goto(okapifs('gui'));
  await sees(page, 'All is well');
  await page.goto(new URL(`#/files?path=${MNT}`, page.url()).href);
  await sees(row(page, 'large'), '300.0 KiB');
  await row(page, 'medium').getByTitle('1 file; snapshots hold another 1.0 MiB').waitFor();
  await press(page, 'Size');
  await shows(page, ['large', 'medium', MARKUP, 'file']);

  // A change on the page leads to a new measurement.
  await page.getByLabel('Select file').check();
  await press(page, 'Move');
  await press(page.getByRole('dialog'), 'medium');
  await press(page, 'Move here');
  await sees(row(page, 'medium'), '550.0 KiB');
  await shows(page, ['medium', 'large', MARKUP]);

  // A measurement that takes long is stopped. One that the user asks for is not.
  write('large/three', 100);
  okapifs('sync', MNT);
  const held = [];
  await page.route(({ pathname }) => pathname.endsWith('/sizes'), (route) => held.push(route));
  await page.clock.install();
  await page.reload();
  await until('the page measures', () => held.length === 1);
  await Promise.all([page.waitForEvent('requestfailed', (request) => request === held[0].request()), page.clock.fastForward(10_000)]);
  await press(page, 'Measure folders');
  await until('the page measures again', () => held.length === 2);
  await page.clock.fastForward(60_000);
  await held[1].continue();
  await sees(row(page, 'large'), '400.0 KiB');

  const disk = `${SCRATCH}/disk`;
  const mirror = [`${MNT}/${MARKUP}`, `${disk}/copy`];
  fs.mkdirSync(disk);
  run('mount', ['-t', 'tmpfs', '-o', 'size=256k', 'tmpfs', disk]);
  try {
    okapifs('mirror', ...mirror);
    await follow(page, 'Overview');
    const line = page.locator('.mirror');
    for (const text of [...mirror, /^copied (just now|.* ago)$/]) await sees(line, text);
    assert.equal(await line.locator('.wrong:visible').count(), 0);

    // This is the run that the agent starts for `--every 1s`. The new file does not fit, and no run follows.
    write(`${MARKUP}/new`, 512);
    assert.equal(spawnSync(OKAPIFS, ['mirror', '--scheduled', '1', ...mirror]).status, 1);
    await sees(line, 'The last run failed');
    await sees(line, 'Overdue');
    await inspect(page, 'mirrors');
  } finally {
    run('umount', ['--lazy', disk]);
  }

  // These servers share one disk, so the advice is added to a real answer.
  const status = await (await page.waitForResponse(/\/status/)).json();
  assert.deepEqual(status.unequal, []);
  const advised = { ...status, unequal: [{ text: 'the machines are unequal' }] };
  await page.route(({ pathname }) => pathname.endsWith('/status'), (route) => route.fulfill({ json: advised }));
  await sees(page, 'The machines are unequal');
});
