// Names with accents, files without a known extension, and a folder that seldom changes.

import assert from 'node:assert/strict';
import fs from 'node:fs';
import { browse, follow, press, row, sees, shows } from './browser.js';
import { MNT, okapifs, until } from './common.js';

const CAFE = 'café menu'.normalize('NFD');
const dir = `${MNT}/docs`;
fs.mkdirSync(`${dir}/café`, { recursive: true });
for (const name of ['Zebra', 'Äpfel', CAFE, 'README', 'x.log.1']) fs.writeFileSync(`${dir}/${name}`, 'x');
fs.writeFileSync(`${dir}/binary`, Buffer.from([1, 0, 2]));
okapifs('sync', MNT);

await browse(0, async (page) => {
  await page.goto(okapifs('gui'));
  await follow(page, 'Files');
  await follow(page, 'docs');
  await shows(page, ['café', 'Äpfel', 'binary', CAFE, 'README', 'x.log.1', 'Zebra']);
  await sees(row(page, 'Zebra'), /^1 byte$/);
  for (const [name, how] of [['README', 'inline'], ['x.log.1', 'inline'], ['binary', 'attachment']]) {
    const href = await page.getByRole('link', { name, exact: true }).getAttribute('href');
    const header = await page.evaluate(async (address) => (await fetch(address)).headers.get('content-disposition'), href);
    assert(header.startsWith(how), `${name}: ${header}`);
  }

  await page.getByLabel('Filter by name').fill('Café ');
  await shows(page, ['café', CAFE]);
  await follow(page, 'café');
  await sees(page, 'This folder is empty');
  await page.goBack();
  await shows(page, ['café', CAFE]);
  await page.getByLabel('Filter by name').fill('');

  // The history makes a snapshot before a change elsewhere, too.
  const showing = () => fs.readdirSync(`${MNT}/.snapshot`).filter((name) => fs.existsSync(`${MNT}/.snapshot/${name}/docs/binary`));
  await until('two snapshots show the same folder', () => (fs.writeFileSync(`${MNT}/other`, ''), showing().length >= 2));
  await press(row(page, 'Zebra'), 'Rename');
  await page.keyboard.type('Okapi\n');
  await row(page, 'Okapi').locator(':focus').waitFor();
  await follow(page, 'History');
  await page.getByRole('option', { name: /^As of/ }).first().waitFor({ state: 'attached' });
  const listed = await page.getByRole('option').evaluateAll((all) => all.map(({ value }) => value));
  assert(!listed.includes(showing()[0]), `${listed}`);
});
