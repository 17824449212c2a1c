// Archives and moves through the API, with unusual files and with requests that must be refused.

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import fs from 'node:fs';
import { MNT, SCRATCH, okapifs, run, signIn, until } from './common.js';

const { ask, post } = await signIn(okapifs('gui'));
const archive = async (query) => Buffer.from(await (await ask(`archive?${query}`)).arrayBuffer());
const outcome = async (id) => (await ask(`archive/outcome?id=${id}`)).json();

// GNU tar extracts exactly what was archived.
const [tree, copy] = [`${MNT}/tree`, `${SCRATCH}/copy`];
const latin1 = (text) => Buffer.from(text, 'latin1');
const deep = `${tree}/${'\xff'.repeat(255)}`;
for (const dir of [tree, deep, `${tree}/empty`, copy]) fs.mkdirSync(latin1(dir));
fs.writeFileSync(latin1(`${deep}/a\n"b" & 100%`), Buffer.alloc(600_001, 'content'), { mode: 0o751 });
for (const length of [95, 96]) fs.writeFileSync(`${tree}/${'n'.repeat(length)}`, Buffer.alloc(512, length));
fs.writeFileSync(`${tree}/old`, '');
fs.chownSync(`${tree}/old`, 3_000_000, 7);
run('touch', ['-d', '1960-01-01', `${tree}/old`]);
fs.writeFileSync(`${SCRATCH}/secret`, 'not in the archive');
fs.symlinkSync(`${SCRATCH}/secret`, `${tree}/out`);
fs.symlinkSync(`..//${'./'.repeat(100)}..`, `${tree}/up`);
const describe = (cwd) => run('sh', ['-c', "find tree ! -type p -printf '%p %y %m %U %G %Ts %l\\n' | sort"], { cwd, encoding: 'latin1' });
run('mkfifo', [`${tree}/pipe`]);
const whole = await archive(`path=${tree}&id=whole`);
run('tar', ['-x', '--warning=no-timestamp', '-C', copy], { input: whole });
assert.equal(describe(copy), describe(MNT));
run('diff', ['-r', '--no-dereference', '--exclude=pipe', tree, `${copy}/tree`]);
assert(!whole.includes('not in the archive'));
assert.deepEqual(await outcome('whole'), { has_ended: true, trouble: null });
assert.equal(run('tar', ['-t'], { input: await archive(`path=${tree}&name=up&name=out&name=up`) }), 'out\nup');
for (const name of ['', '.', '..', '%2e%2e', 'empty/', '../tree', 'up/secret', '/etc']) {
  assert.equal((await ask(`archive?path=${tree}&name=${name}`)).status, 400, name);
}
for (const query of ['/up', '/old', '&name=old&name=missing', '&at=missing']) {
  assert.equal((await ask(`archive?path=${tree}${query}`)).status, 404, query);
}

// An error after the response has begun aborts the connection.
fs.mkdirSync(`${MNT}/large`);
run('truncate', ['-s', '9G', `${MNT}/large/sparse`]);
const body = (await ask(`archive?path=${MNT}/large&id=shrunk`)).body.getReader();
assert.match(String(spawnSync('tar', ['-tv'], { input: (await body.read()).value }).stdout), / 9663676416 .* large\/sparse/);
await (await ask(`archive?path=${MNT}/large&id=cancelled`)).body.cancel();
await until('the cancelled download stops', async () => (await outcome('cancelled')).trouble?.includes('cancelled'));
assert.equal((await outcome('shrunk')).has_ended, false);
fs.truncateSync(`${MNT}/large/sparse`);
await assert.rejects(async () => {
  while (!(await body.read()).done);
});
assert.match((await outcome('shrunk')).trouble, /sparse shrank/);

// A move never replaces anything, and stays in its volume and its mount.
async function refuses(path, to, status, why) {
  const answer = await post('move', { path, to });
  assert.match(`${answer.status} ${(await answer.json()).error}`, RegExp(`^${status} .*${why}`));
}
okapifs('volume', 'create', `${MNT}/volume`);
fs.mkdirSync(`${MNT}/empty`);
await refuses(`${tree}/empty`, MNT, 409, 'already exists');
await refuses(`${tree}/old`, tree, 409, 'already there');
for (const to of [tree, `${tree}/empty`]) await refuses(tree, to, 409, 'cannot contain itself');
await refuses(tree, `${MNT}/volume`, 409, 'another volume: use `mv`');
for (const to of [copy, `${MNT}/../copy`, `${tree}/up`, `${tree}/old`]) await refuses(`${MNT}/large`, to, 404, 'does not exist');
await refuses(tree, undefined, 400, 'choose a folder');
const second = `${SCRATCH}/second`;
fs.mkdirSync(second);
run('mount', ['--bind', MNT, second]);
await refuses(tree, `${second}/empty`, 409, 'another mount: use `mv`').finally(() => run('umount', ['--lazy', second]));
assert.equal((await post('move', { path: `${tree}/${'%FF'.repeat(255)}`, to: `${MNT}/empty` })).status, 200);
assert.deepEqual(fs.readdirSync(`${MNT}/empty`, 'latin1'), ['\xff'.repeat(255)]);

assert.equal((await ask(`dir?path=${tree}&sort=colour`)).status, 400);
