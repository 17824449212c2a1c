// What the scenarios share. tests/system/gui.rs starts a cluster for each, and says where it is.

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import fs from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';

export const { OKAPIFS, OKAPIFS_CLUSTER: ROOT, MNT, SCRATCH } = process.env;
export const LONG = process.env.LONG === 'true';
// Users who need no account.
export const [ANNA, BOB] = [61001, 61002];
export const PATIENCE_MS = 90_000;

export const run = (program, words, options) => execFileSync(program, words, { encoding: 'utf8', ...options }).trim();
export const okapifs = (...words) => run(OKAPIFS, words);
export const pidOf = (unit, root = ROOT) => JSON.parse(fs.readFileSync(`${root}/run/${unit}.json`)).pid;

/** As after `sudo`: root, for a user who has logged in. Not every kernel knows logins. */
export function sudo(user, ...words) {
  const script = '{ printf $SUDO_UID > /proc/self/loginuid; } 2> /dev/null; exec "$@"';
  return run('sh', ['-c', script, 'sh', OKAPIFS, ...words], { env: { ...process.env, SUDO_UID: user } });
}

/** `okapifs gui`, typed by a user without keys. */
export async function serveAs(uid) {
  // Where it was built, that user may not get.
  fs.copyFileSync(OKAPIFS, `${SCRATCH}/okapifs`);
  const server = spawn(`${SCRATCH}/okapifs`, ['gui', MNT], { uid, gid: uid, cwd: '/', env: { USER: 'anna' } });
  process.on('exit', () => server.kill('SIGKILL'));
  return [server, String(await once(server.stdout, 'data')).trim()];
}

export async function until(what, isSo) {
  for (const end = Date.now() + PATIENCE_MS; !(await isSo()); await sleep(50)) assert(Date.now() < end, `never: ${what}`);
}

/** Times are told, and not judged: other tests run beside this one. */
export async function timed(what, work) {
  const begun = performance.now();
  await work();
  console.log(`${what}: ${Math.round(performance.now() - begun)} ms`);
}

/** Signs in without a browser. */
export async function signIn(link) {
  const [origin, code] = link.split('/#');
  const json = (body) => ({ method: 'POST', body: JSON.stringify(body), headers: { 'content-type': 'application/json' } });
  const begun = await fetch(`${origin}/api/v1/session`, json({ code }));
  const cookie = begun.headers.get('set-cookie')?.split(';')[0];
  const ask = (what, options = {}) => fetch(`${origin}/api/v1/${what}`, { ...options, headers: { cookie, ...options.headers } });
  return { origin, begun, cookie, ask, post: (what, body) => ask(what, json(body)) };
}
