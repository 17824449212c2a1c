// A large file up and down, and a folder with many.

import assert from 'node:assert/strict';
import fs from 'node:fs';
import { browse, follow, inspect, press, row, sees, shows } from './browser.js';
import { LONG, MNT, SCRATCH, okapifs, pidOf, run, timed } from './common.js';

const [MIB, FILES] = LONG ? [1024, 100_000] : [64, 250];
const md5 = (path) => run('md5sum', [path]).split(' ')[0];
const peakMiB = () => Math.round(fs.readFileSync(`/proc/${pidOf('gui')}/status`, 'utf8').match(/VmHWM:\s*(\d+)/)[1] / 1024);
run('sh', ['-c', `head -c ${MIB}M /dev/urandom > large`], { cwd: SCRATCH });
fs.mkdirSync(`${MNT}/many`);
for (let number = 1; number <= FILES; number++) fs.writeFileSync(`${MNT}/many/photo ${number}.jpg`, '');

await browse(0, async (page) => {
  await page.goto(okapifs('gui'));
  await sees(page, 'All is well');
  await follow(page, 'Files');
  await row(page, 'many').waitFor();
  const before = peakMiB();
  await page.locator('[type=file]').setInputFiles(`${SCRATCH}/large`);
  const [download] = await Promise.all([page.waitForEvent('download'), follow(row(page, 'large'), 'Download')]);
  assert.equal(md5(await download.path()), md5(`${SCRATCH}/large`));
  console.log(`${MIB} MiB up and down: at most ${peakMiB()} MiB of memory, ${before} before`);
  await page.getByLabel('Select large').check();
  const [archive] = await Promise.all([page.waitForEvent('download'), press(page.getByLabel('Selection'), 'Download')]);
  assert.equal(run('sh', ['-c', 'tar -xOf "$0" | md5sum', await archive.path()]).split(' ')[0], md5(`${SCRATCH}/large`));
  assert(peakMiB() < before + 32, 'files pass through');

  await timed(`first rows of ${FILES}`, () => follow(page, 'many').then(() => row(page, 'photo 2.jpg').waitFor()));
  await press(page, 'Next');
  await row(page, 'photo 201.jpg').waitFor();
  if (LONG) await inspect(page, 'many');
  // The two largest files are on different pages when sorted by name.
  for (const [number, size] of [[3, 1], [FILES, 2]]) fs.truncateSync(`${MNT}/many/photo ${number}.jpg`, size);
  const photos = (...numbers) => shows(page, numbers.map((number) => `photo ${number}.jpg`));
  await timed(`${FILES} sorted by size`, () => press(page, 'Size').then(() => photos(FILES, 3, 1)));
  await press(page, 'Next');
  await photos(200, 201);
  await page.getByLabel('Filter by name').fill('PHOTO 77.');
  await row(page, 'photo 77.jpg').waitFor();
  assert.equal(await page.locator('.entry').count(), 1);
});
