// A user without root sorts a folder, selects entries, and moves, downloads and deletes them.

import assert from 'node:assert/strict';
import fs from 'node:fs';
import { browse, follow, inspect, press, row, sees, shows } from './browser.js';
import { ANNA, MNT, okapifs, run, serveAs } from './common.js';

const MARKUP = '<img src=x onerror=alert(1)>';
const dir = `${MNT}/anna`;
for (const name of ['box/inner', MARKUP]) fs.mkdirSync(`${dir}/${name}`, { recursive: true });
for (const [name, size, time] of [['a', 20, 3000], ['b', 30, 1000], ['c', 10, 2000], ['d', 0, 4000], ['box/inner/b', 1, 0]]) {
  fs.writeFileSync(`${dir}/${name}`, 'x'.repeat(size));
  fs.utimesSync(`${dir}/${name}`, time, time);
}
run('chown', ['-R', `${ANNA}:${ANNA}`, dir]);
okapifs('snapshot', 'create', 'monday', MNT);
const [server, link] = await serveAs(ANNA);

await browse(0, async (page) => {
  const [bar, dialog] = [page.getByRole('group', { name: 'Selection' }), page.getByRole('dialog')];
  const tick = (name, ...modifiers) => page.getByLabel(`Select ${name}`, { exact: true }).click({ modifiers });
  const sorted = () => page.locator('[aria-sort]').evaluateAll((all) => all.map((cell) => `${cell.textContent} ${cell.ariaSort}`));
  async function saved(click) {
    const [download] = await Promise.all([page.waitForEvent('download'), click()]);
    return [download.suggestedFilename(), ...run('tar', ['-tf', await download.path()]).split('\n')];
  }
  await page.goto(link);
  await follow(page, 'Files');
  await follow(page, 'anna');
  await shows(page, [MARKUP, 'box', 'a', 'b', 'c', 'd']);
  await page.getByTitle(/^No folder sizes: only root/).waitFor();

  for (const [heading, direction, names] of [
    ['Size', 'descending', [MARKUP, 'box', 'b', 'a', 'c', 'd']],
    ['Size', 'ascending', [MARKUP, 'box', 'd', 'c', 'a', 'b']],
    ['Modified', 'descending', [MARKUP, 'box', 'd', 'a', 'c', 'b']],
    ['Name', 'ascending', [MARKUP, 'box', 'a', 'b', 'c', 'd']],
    ['Name', 'descending', ['box', MARKUP, 'd', 'c', 'b', 'a']],
  ]) {
    await page.getByRole('button', { name: heading, exact: true }).press('Enter');
    await shows(page, names);
    assert.deepEqual(await sorted(), [`${heading} ${direction}`]);
  }

  assert.deepEqual(await saved(() => follow(row(page, 'box'), 'Download')), ['box.tar', 'box/', 'box/inner/', 'box/inner/b']);
  await tick('a');
  await tick('c', 'Shift');
  await sees(bar, '3 entries selected');
  assert.deepEqual(await saved(() => press(bar, 'Download')), ['anna.tar', 'a', 'b', 'c']);

  // One of the three names already exists in the destination.
  await press(bar, 'Move');
  await press(dialog, MARKUP);
  await sees(dialog, 'No folders here');
  await press(dialog, 'Up');
  await press(dialog, 'box');
  await dialog.getByRole('button', { name: 'inner' }).waitFor();
  await inspect(page, 'move');
  await press(dialog, 'inner');
  await press(dialog, 'Move here');
  await sees(bar, '1 entry could not be moved');
  await sees(bar, /^b: .* that name already exists/);
  await sees(bar, '1 entry selected');
  assert.deepEqual([fs.readdirSync(`${dir}/box/inner`).sort(), fs.statSync(`${dir}/box/inner/b`).size], [['a', 'b', 'c'], 1]);

  // Anna may neither read nor empty root's folder.
  fs.mkdirSync(`${dir}/box/private`, { mode: 0o700 });
  fs.writeFileSync(`${dir}/box/private/secret`, '');
  await follow(row(page, 'box'), 'Download');
  await sees(page, /The download failed: .*box\/private does not give you permission/);
  await tick('all on this page');
  await press(bar, 'Delete');
  await sees(bar, /be restored|gone for good/);
  await inspect(page, 'selection');
  await tick('d');
  assert.equal(await bar.locator('.danger').count(), 0, 'the question was about another selection');
  await press(bar, 'Delete');
  await press(bar, 'Delete 3 entries and all contents');
  await sees(page, '2 of 3 entries deleted');
  await sees(bar, /^box: .* does not give you permission/);
  await shows(page, ['box', 'd']);

  await follow(page, 'History');
  await row(page, 'b').waitFor();
  await page.getByLabel('Show').selectOption('monday');
  await tick('all on this page');
  assert.deepEqual(await bar.getByRole('button').allTextContents(), ['Download']);
  assert.deepEqual(await saved(() => press(bar, 'Download')), ['anna.tar', `${MARKUP}/`, 'a', 'b', 'box/', 'box/inner/', 'box/inner/b', 'c', 'd']);
});
server.kill('SIGINT');
