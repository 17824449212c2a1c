// Somebody without root, who makes mistakes and has everything back.

import assert from 'node:assert/strict';
import fs from 'node:fs';
import { browse, follow, inspect, press, row, sees, upload } from './browser.js';
import { ANNA, MNT, SCRATCH, okapifs, run, serveAs, until } from './common.js';

const dir = `${MNT}/anna`;
const read = (name) => fs.readFileSync(`${dir}/${name}`, 'utf8');

fs.mkdirSync(`${dir}/trip/day 1`, { recursive: true });
fs.mkdirSync(`${MNT}/private`, { mode: 0o700 });
for (const name of ['letter.txt', 'old.txt', 'صور العائلة.txt', '🦒 100% & more #1.md', 'trip/day 1/notes']) {
  fs.writeFileSync(`${dir}/${name}`, `first ${name}`, { mode: 0o640 });
}
fs.writeFileSync(Buffer.from(`${dir}/caf\xe9`, 'latin1'), 'no UTF-8');
fs.symlinkSync('letter.txt', `${dir}/latest`);
run('chown', ['-R', `${ANNA}:${ANNA}`, dir]);
okapifs('snapshot', 'create', 'monday', MNT);
const [server, link] = await serveAs(ANNA);

await browse(0, async (page) => {
  await page.goto(link);
  await sees(page, 'All is well');
  await sees(page, ' free');
  assert.deepEqual(await page.locator('nav a').allTextContents(), ['Overview', 'Files']);
  await follow(page, 'Files');
  await follow(page, 'private');
  await sees(page, 'does not give you permission');
  await page.goBack();
  await follow(page, 'anna');

  const [download] = await Promise.all([page.waitForEvent('download'), follow(row(page, 'caf\ufffd'), 'Download')]);
  assert.equal(fs.readFileSync(await download.path(), 'utf8'), 'no UTF-8');
  await upload(page, { 'letter.txt': 'second' });
  await press(page, 'Replace it');
  await until('it is replaced', () => read('letter.txt') === 'second');
  assert.equal(fs.statSync(`${dir}/letter.txt`).mode & 0o777, 0o640, 'no more people may read it');
  for (const [name, yes] of [['old.txt', 'Delete it'], ['trip', 'Delete it and its contents']]) {
    await press(row(page, name), 'Delete');
    await sees(row(page, name), /be restored|gone for good/);
    await press(page, yes);
    await row(page, name).waitFor({ state: 'detached' });
    assert(!fs.existsSync(`${dir}/${name}`));
  }

  await press(row(page, 'letter.txt'), 'Versions');
  await sees(page, 'current version');
  await inspect(page, 'files');
  await press(page, 'Restore');
  await sees(page, 'letter.txt is as it was');
  await follow(page, 'History');
  await press(row(page, 'old.txt'), 'Restore');
  await sees(page, 'old.txt is back');
  await inspect(page, 'deleted');
  await page.getByLabel('Show').selectOption('monday');
  await sees(row(page, 'trip'), 'deleted since');
  await inspect(page, 'history');
  await follow(page, 'trip');
  await press(row(page, 'day 1'), 'Restore');
  await sees(page, 'day 1 is back');
  for (const name of ['letter.txt', 'old.txt', 'trip/day 1/notes']) assert.equal(read(name), `first ${name}`);

  fs.writeFileSync(`${dir}/trip/day 1/notes`, 'encrypted');
  fs.writeFileSync(`${dir}/trip/ransom note`, 'pay');
  await press(page, 'Roll back to this');
  await sees(page, '1 file restored, 1 removed');
  await sees(page, 'trip/ransom note');
  await inspect(page, 'rollback');
  assert.equal(read('trip/day 1/notes'), 'encrypted');
  await press(page, 'Roll it back');
  await page.getByRole('button', { name: 'Undo' }).waitFor();
  assert.deepEqual([read('trip/day 1/notes'), fs.existsSync(`${dir}/trip/ransom note`)], ['first trip/day 1/notes', false]);

  // By the keyboard alone.
  await follow(page, 'Back to now');
  await page.getByRole('button', { name: 'New folder' }).press('Enter');
  await page.keyboard.type('day 2\n');
  await row(page, 'day 2').getByRole('button', { name: 'Rename' }).press('Enter');
  await page.keyboard.type('day 1\n');
  await sees(page, 'already exists');
  await page.keyboard.type('0\n');
  await follow(page, 'day 10');
  await sees(page, 'This folder is empty');

  fs.mkdirSync(`${SCRATCH}/dropped/deep`, { recursive: true });
  fs.writeFileSync(`${SCRATCH}/dropped/deep/file`, 'dropped');
  const mouse = await page.context().newCDPSession(page);
  const data = { items: [], files: [`${SCRATCH}/dropped`], dragOperationsMask: 1 };
  for (const type of ['dragEnter', 'dragOver', 'drop']) await mouse.send('Input.dispatchDragEvent', { type, x: 300, y: 500, data });
  const dropped = 'trip/day 10/dropped/deep/file';
  await until('it has arrived', () => fs.existsSync(`${dir}/${dropped}`));
  assert.deepEqual([read(dropped), fs.statSync(`${dir}/${dropped}`).uid], ['dropped', ANNA]);
});
server.kill('SIGINT');
