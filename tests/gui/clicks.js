// A user without root clicks twice, reloads, and confirms previews that no longer hold.

import assert from 'node:assert/strict';
import fs from 'node:fs';
import { browse, follow, inspect, lacks, press, row, sees, upload } from './browser.js';
import { ANNA, MNT, okapifs, run, serveAs, until } from './common.js';

const numbers = (count) => Array.from({ length: count }, (_, at) => String(at));
const read = (name) => fs.readFileSync(`${MNT}/${name}`, 'utf8');
okapifs('volume', 'create', `${MNT}/scratch`, '--history', 'off');
const trees = { scratch: ['a', 'b', 'c'], work: numbers(30), gone: numbers(40), many: numbers(200) };
for (const [dir, names] of Object.entries(trees)) {
  fs.mkdirSync(`${MNT}/${dir}`, { recursive: true });
  for (const name of names) fs.writeFileSync(`${MNT}/${dir}/${name}`, 'old');
}
run('chown', ['-R', `${ANNA}:${ANNA}`, MNT]);
okapifs('snapshot', 'create', 'monday', MNT);
// The last snapshot that shows this folder has only a part of it.
for (const name of numbers(15)) fs.rmSync(`${MNT}/gone/${name}`);
okapifs('snapshot', 'create', 'midway', MNT);
fs.rmSync(`${MNT}/gone`, { recursive: true });
const [server, link] = await serveAs(ANNA);

await browse(0, async (page) => {
  const open = (view) => page.goto(`${new URL(link).origin}/#/files?path=${MNT}${view}`);
  await page.goto(link);
  await sees(page, 'All is well');

  await open('/scratch');
  await row(page, 'a').waitFor();
  await upload(page, { a: 'new', b: 'new', c: 'new' });
  await sees(page, /scratch\/c already exists.* no history here: it cannot be restored/);
  await inspect(page, 'replace');
  await page.getByRole('button', { name: 'Replace it' }).first().dblclick();
  await until('one is replaced', () => read('scratch/a') === 'new');
  assert.equal(await page.getByRole('button', { name: 'Replace it' }).count(), 2);
  await press(page, 'Skip all');
  await upload(page, { b: 'newer', c: 'newer' });
  await sees(page, 'scratch/c already exists');
  assert.deepEqual([read('scratch/b'), read('scratch/c')], ['old', 'old']);
  await press(page, 'Replace all');
  await until('both are replaced', () => read('scratch/b') + read('scratch/c') === 'newernewer');

  await page.getByLabel('Select a', { exact: true }).click();
  await press(page.getByRole('group', { name: 'Selection' }), 'Delete');
  await sees(page, 'Delete 1 entry');
  fs.rmSync(`${MNT}/scratch/a`);
  fs.mkdirSync(`${MNT}/scratch/a`);
  await lacks(page, 'Delete 1 entry');

  await open('&gone');
  const [download] = await Promise.all([page.waitForEvent('download'), follow(row(page, 'gone'), 'Download')]);
  assert.equal(run('tar', ['-tf', await download.path()]).split('\n').length, 1 + 40);

  await open('/many');
  await row(page, '199').waitFor();
  await page.getByLabel('Select all on this page').click();
  await press(page.getByRole('group', { name: 'Selection' }), 'Delete');
  await press(page, 'Delete 200 entries');
  await until('the deletion begins', () => !fs.existsSync(`${MNT}/many/0`));
  await page.reload();
  await sees(page, 'This folder is empty');

  await open('/work&at=monday');
  await press(page, 'Roll back to this');
  await sees(page, 'Nothing would change');
  assert.equal(await page.locator('.danger').count(), 0);
  for (const name of trees.work) fs.writeFileSync(`${MNT}/work/${name}`, 'new');
  await press(page, 'Roll back to this');
  await sees(page, '30 files restored, 0 removed');
  await sees(page, 'and 10 more');
  fs.writeFileSync(`${MNT}/work/late`, 'late');
  await press(page, 'Roll it back');
  await sees(page, 'The folder has changed since the preview');
  await sees(page, '30 files restored, 1 removed');
  assert.equal(read('work/late'), 'late');
  await press(page, 'Roll it back');
  await page.getByRole('button', { name: 'Undo' }).waitFor();
  assert.doesNotMatch(await page.locator('main').innerText(), /--\w|UTC/);
  assert.deepEqual([read('work/0'), fs.existsSync(`${MNT}/work/late`)], ['old', false]);

  // Without root, a rollback first waits until the latest snapshot is eleven seconds old.
  await press(page, 'Undo');
  await sees(page, '31 files restored');
  const second = Math.ceil(Date.now() / 1000);
  await until('a later snapshot gets a later time', () => Date.now() > second * 1000);
  okapifs('snapshot', 'create', 'latest', MNT);
  await press(page, 'Roll it back');
  await sees(page, 'Waiting a few seconds for a snapshot');
  await page.reload();
  await sees(page, 'work is being changed');
  await row(page, '0').waitFor();
  assert.equal(await page.getByRole('button', { name: 'Restore' }).count(), 0);
  await lacks(page, 'is being changed');
  await sees(page, '31 files restored, 0 removed');
  assert.deepEqual([read('work/0'), read('work/late')], ['new', 'late']);
});
server.kill('SIGINT');
