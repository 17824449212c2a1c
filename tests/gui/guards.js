// Requests that no page makes.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import fs from 'node:fs';
import net from 'node:net';
import { ANNA, BOB, MNT, SCRATCH, okapifs, pidOf, run, signIn, sudo } from './common.js';

const link = sudo(ANNA, 'gui');
const { port, hash } = new URL(link);
const request = (line, headers, body = '') =>
  [`${line} HTTP/1.1`, ...headers, 'content-type: application/json', `content-length: ${body.length}`, '', body].join('\r\n');
const HOST = 'host: localhost:1';

/** The status that a user gets. */
function send(uid, text, then = 'head -n 1 <&3') {
  const script = `exec 3<> /dev/tcp/127.0.0.1/${port}; printf %s "$0" >&3; ${then}`;
  return Number(run('bash', ['-c', script, text], { uid, gid: uid, cwd: '/', env: {} }).split(' ')[1]);
}

// Only loopback, by its own names.
for (const [host, status] of [['evil.example', 421], ['127.0.0.1.evil.example:80', 421], ['[::1]:9', 200], ['127.0.0.1', 200]]) {
  assert.equal(send(0, request('GET /', [`host: ${host}`])), status, host);
}
await assert.rejects(once(net.connect(port, '127.0.0.2'), 'connect'), { code: 'ECONNREFUSED' });

// A link is good once; it and its session are one user's.
assert.equal(send(BOB, request('POST /api/v1/session', [HOST], JSON.stringify({ code: hash.slice(1) }))), 401);
const { begun, cookie, ask, post } = await signIn(link);
assert.deepEqual([begun.status, (await signIn(link)).begun.status], [200, 401]);
const mkdir = (name, ...headers) => request('POST /api/v1/dir', [HOST, ...headers], JSON.stringify({ path: `${MNT}/${name}` }));
assert.equal(send(ANNA, mkdir('without-cookie')), 401);
assert.equal(send(BOB, mkdir('bob', `cookie: ${cookie}`)), 401);
// Bob's socket is closed before anybody looks whose it is.
process.kill(pidOf('gui'), 'SIGSTOP');
send(BOB, mkdir('closed', `cookie: ${cookie}`), '');
process.kill(pidOf('gui'), 'SIGCONT');
assert.equal(send(ANNA, mkdir('anna', `cookie: ${cookie}`)), 200);

// No path leads out.
const outside = `${SCRATCH}/outside`;
fs.mkdirSync(outside);
fs.writeFileSync(`${outside}/secret`, 'secret');
fs.mkdirSync(`${MNT}/anna/swapped`);
fs.writeFileSync(`${MNT}/anna/swapped/planted`, 'planted');
fs.symlinkSync(outside, `${MNT}/anna/out`);
okapifs('snapshot', 'create', 'before', MNT);
fs.rmSync(`${MNT}/anna/swapped`, { recursive: true });
fs.symlinkSync('../../outside', `${MNT}/anna/swapped`);
for (const dir of [outside, `${MNT}/../outside`, `${MNT}/%2e%2e/outside`, `${MNT}/anna/out`, `${MNT}/anna/swapped`]) {
  const path = `${dir}/secret`;
  const answers = await Promise.all([
    ...[`dir?path=${dir}`, `archive?path=${dir}`, `sizes?path=${dir}`].map((what) => ask(what)),
    ...[`file?path=${path}`, `file?path=${path}&at=before`, `versions?path=${path}`].map((what) => ask(what)),
    ask(`file?path=${path}&replace`, { method: 'PUT' }),
    post('move', { path, to: MNT }),
    ...['dir', 'delete', 'rename', 'restore'].map((what) => post(what, { path, to: `${dir}/other` })),
  ]);
  for (const { status, url } of answers) assert.equal(status, 404, `${url} of ${dir}`);
}
for (const at of [outside, '../../outside']) assert.equal((await ask(`file?path=${MNT}/secret&at=${at}`)).status, 404);
assert.equal((await post('restore', { path: `${MNT}/anna/swapped/planted` })).status, 409);
assert.equal((await post('delete', { path: MNT })).status, 404);
run('mkfifo', [`${MNT}/anna/pipe`]);
assert.equal((await ask(`file?path=${MNT}/anna/pipe`)).status, 404);
assert.equal((await post('delete', { path: `${MNT}/anna` })).status, 200);
assert.deepEqual([fs.readdirSync(outside), fs.readFileSync(`${outside}/secret`, 'utf8')], [['secret'], 'secret']);

// Contents, and parts of them.
const name = 'a"b\n\u202egpj.html';
const file = `file?path=${MNT}/${encodeURIComponent(name)}`;
for (const status of [200, 409]) assert.equal((await ask(file, { method: 'PUT', body: '0123456789' })).status, status);
const { headers } = await ask(file);
assert.equal(headers.get('content-disposition'), "attachment; filename*=UTF-8''a%22b%EF%BF%BD%EF%BF%BDgpj.html");
assert.match(headers.get('content-security-policy'), /^sandbox;/);
assert.deepEqual([headers.get('x-content-type-options'), headers.get('cross-origin-resource-policy')], ['nosniff', 'same-origin']);
const part = (range, tag = headers.get('etag')) =>
  ask(file, { headers: { range: `bytes=${range}`, 'if-range': tag } }).then(async (answer) => `${answer.status} ${await answer.text()}`);
assert.deepEqual(await Promise.all([part('2-4'), part('-2'), part('10-'), part('2-4', '"old"')]), ['206 234', '206 89', '416 ', '200 0123456789']);

// An upload that breaks off replaces nothing.
const broken = request(`PUT /api/v1/${file}&replace`, [HOST, `cookie: ${cookie}`, 'expect: 100-continue'], 'half of it').slice(0, -5);
const socket = net.connect(port, '127.0.0.1');
socket.write(broken);
await once(socket, 'data');
await once(socket.end(), 'close');
assert.equal(await (await ask(file)).text(), '0123456789');
assert.deepEqual(fs.readdirSync(MNT), [name], 'and nobody but Anna has made anything');

// All names of a file get what is uploaded, and what is there is not undeleted.
fs.linkSync(`${MNT}/${name}`, `${MNT}/other`);
okapifs('snapshot', 'create', 'linked', MNT);
await ask(`${file}&replace`, { method: 'PUT', body: 'new' });
assert.equal((await post('restore', { path: `${MNT}/other` })).status, 409);
assert.equal(fs.readFileSync(`${MNT}/other`, 'utf8'), 'new');

// What is promised before a deletion would not hold for a volume below.
fs.mkdirSync(`${MNT}/projects`);
okapifs('volume', 'create', `${MNT}/projects/scratch`, '--history', 'off');
fs.writeFileSync(`${MNT}/projects/scratch/file`, '');
assert.deepEqual([(await post('delete', { path: `${MNT}/projects` })).status, fs.readdirSync(`${MNT}/projects/scratch`)], [409, ['file']]);

// A folder or file that root creates in a user's folder belongs to that user.
fs.mkdirSync(`${MNT}/home`);
fs.chownSync(`${MNT}/home`, BOB, BOB);
for (const path of ['home/made', 'of-root']) await post('dir', { path: `${MNT}/${path}` });
await ask(`file?path=${MNT}/home/made/uploaded`, { method: 'PUT', body: 'new' });
const owner = (path) => fs.statSync(`${MNT}/${path}`).uid;
assert.deepEqual(['home/made', 'home/made/uploaded', 'of-root'].map(owner), [BOB, BOB, 0]);
