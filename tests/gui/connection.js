// The pages are used through a forwarded port, which stalls and breaks.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import fs from 'node:fs';
import net from 'node:net';
import { browse, follow, lacks, press, sees, upload } from './browser.js';
import { MNT, okapifs, timed, until } from './common.js';

const link = new URL(okapifs('gui'));
const [port, sockets] = [link.port, new Set()];
// Says what becomes of a chunk: 'pass', 'drop' or 'cut'. `sent` is all that the browser has sent on that connection.
let fate = () => 'pass';
const forwarder = net.createServer((browser) => {
  const server = net.connect(port, '127.0.0.1');
  let sent = '';
  for (const [from, to] of [[browser, server], [server, browser]]) {
    sockets.add(from);
    from.on('error', () => to.destroy()).on('close', () => to.destroy()).on('data', (chunk) => {
      if (from === browser) sent += chunk.toString('latin1');
      const what = fate({ sent, isAnswer: from === server });
      if (what === 'pass') to.write(chunk);
      if (what === 'cut') from.destroy();
    });
  }
});
await once(forwarder.listen(0, '127.0.0.1'), 'listening');
link.port = forwarder.address().port;
function become(next) {
  fate = next;
  for (const socket of sockets) socket.destroy();
}
const [works, isCut] = [() => 'pass', () => 'cut'];
const read = (name) => fs.readFileSync(`${MNT}/${name}`, 'utf8');
fs.writeFileSync(`${MNT}/report`, 'old');

await browse(0, async (page) => {
  await page.goto(link.href);
  await sees(page, 'All is well');
  fate = () => 'drop';
  await timed('until a stalled connection is noticed', () => sees(page, 'No connection'));
  await lacks(page, /just now|Volumes/);
  become(works);
  await sees(page, 'All is well');

  await follow(page, 'Files');
  await page.getByLabel('Select report').click();
  become(isCut);
  await sees(page.locator('.card'), 'does not answer');
  become(works);
  await lacks(page, /does not answer|No connection/);
  await sees(page, '1 entry selected');
  become(isCut);
  await follow(page, 'No connection: see the overview');
  await page.getByRole('heading', { name: 'No connection' }).waitFor();
  become(works);
  await sees(page, 'All is well');

  await follow(page, 'Files');
  await sees(page, 'report');
  become(isCut);
  await upload(page, { one: '1', two: '2', three: '3' });
  for (const name of ['one', 'two', 'three']) await sees(page, `“${name}” was not uploaded`);
  become(works);
  await press(page, 'Retry all');
  await until('all have arrived', () => fs.existsSync(`${MNT}/three`));
  assert.deepEqual(['one', 'two', 'three'].map(read), ['1', '2', '3']);

  const large = 'new '.repeat(1 << 20);
  await upload(page, { report: large });
  become(({ sent }) => (sent.length > 1 << 20 ? 'cut' : 'pass'));
  await press(page, 'Replace it');
  await sees(page, '“report” was not uploaded');
  assert.equal(read('report'), 'old');

  become(({ sent, isAnswer }) => (isAnswer && sent.includes('PUT /') ? 'drop' : 'pass'));
  await press(page, 'Retry');
  await until('it is replaced', () => read('report') === large);
  await press(page, 'Cancel');
  await sees(page, 'too late to cancel');
});
forwarder.close();
become(isCut);
