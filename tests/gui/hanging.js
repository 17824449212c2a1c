// A mount that waits for its monitors holds up neither the overview nor Ctrl-C.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import fs from 'node:fs';
import { ANNA, MNT, pidOf, serveAs, signIn, timed, until } from './common.js';

fs.chownSync(MNT, ANNA, ANNA);
const [server, link] = await serveAs(ANNA);
const { ask, post } = await signIn(link);
const status = async () => (await ask('status')).json();
await until('the mount tells the health', async () => (await status()).health);

process.kill(pidOf('monitor-1'), 'SIGSTOP');
const answers = [];
// Those that hang end with the process.
const asking = Promise.allSettled(Array.from({ length: 40 }, async (_, at) => answers.push((await post('dir', { path: `${MNT}/${at}` })).status)));
await until('all but 16 are refused', () => answers.length >= 24);
assert.deepEqual(answers, Array(24).fill(503));
assert(fs.readdirSync(`/proc/${server.pid}/task`).length <= 16 + 2, 'besides the first, and one that asks for the health');
await until('the overview tells of it', () => status().then(({ trouble, waiting_s }) => trouble || waiting_s > 1));

server.kill('SIGINT');
await timed('Ctrl-C', async () => assert.deepEqual(await once(server, 'exit'), [0, null]));
await asking;
