// A user sees their own quota on the overview, and root the fullest ones.

import assert from 'node:assert/strict';
import fs from 'node:fs';
import { browse, inspect, sees } from './browser.js';
import { ANNA, BOB, MNT, okapifs, serveAs } from './common.js';

for (const [user, kib] of [[ANNA, 256], [BOB, 768]]) {
  fs.writeFileSync(`${MNT}/${user}`, Buffer.alloc(kib << 10, 7));
  fs.chownSync(`${MNT}/${user}`, user, user);
}
okapifs('sync', MNT);
okapifs('quota', 'set', MNT, '--each-user', '1M', '--files', '100');

const owners = (page) => page.locator('.quota bdi').allTextContents();
const [server, link] = await serveAs(ANNA);
await browse(ANNA, async (page) => {
  await page.goto(link);
  await sees(page, '256.0 KiB of 1.0 MiB, 1 of 100 files');
  assert.deepEqual(await owners(page), [`user ${ANNA} in /`]);
});
server.kill();
await browse(0, async (page) => {
  await page.goto(okapifs('gui'));
  await sees(page, '768.0 KiB of 1.0 MiB');
  assert.deepEqual(await owners(page), [`user ${BOB} in /`, `user ${ANNA} in /`]);
  await inspect(page, 'quotas');
});
