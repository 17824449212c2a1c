// A real browser. With SCREENSHOTS=DIR it leaves a picture of each page that is inspected.

import assert from 'node:assert/strict';
import fs from 'node:fs';
import axe from 'axe-core';
import { chromium } from 'playwright-core';
import { PATIENCE_MS, SCRATCH, until } from './common.js';

/** Has a user's browser do something, and fails if a script of the pages did, or anything came from elsewhere. */
export async function browse(uid, work) {
  const home = fs.mkdtempSync(`${SCRATCH}/browser-`);
  fs.chownSync(home, uid, uid);
  const executablePath = `${home}/chromium`;
  fs.writeFileSync(executablePath, `#!/bin/sh\nexec setpriv --reuid ${uid} --regid ${uid} --clear-groups chromium "$@"`, { mode: 0o755 });
  const args = ['--disable-gpu', '--disable-quic', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'];
  const env = { HOME: home, PATH: process.env.PATH, LANG: 'C.UTF-8' };
  const context = await chromium.launchPersistentContext(home, { executablePath, args, env, locale: 'en-GB' });
  context.setDefaultTimeout(PATIENCE_MS);
  const [[page], complaints] = [context.pages(), []];
  page.on('pageerror', (error) => complaints.push(error.stack));
  context.on('dialog', (dialog) => (complaints.push(`a script ran: ${dialog.message()}`), dialog.dismiss()));
  page.on('request', (request) => request.url().startsWith('http://127.0.0.1:') || complaints.push(request.url()));
  try {
    await work(page);
  } catch (error) {
    console.log(complaints, await page.locator('body').innerText());
    throw error;
  } finally {
    await context.close();
  }
  assert.deepEqual(complaints, []);
}

export const sees = (within, text) => within.getByText(text).filter({ visible: true }).first().waitFor();
export const lacks = (within, text) => within.getByText(text).filter({ visible: true }).first().waitFor({ state: 'detached' });
export const press = (within, name) => within.getByRole('button', { name, exact: true }).first().click();
export const follow = (within, name) => within.getByRole('link', { name, exact: true }).first().click();
export const row = (page, name) => page.locator('.entry').filter({ has: page.getByText(name, { exact: true }) });

/** Chooses files with these names and texts for upload. */
export const upload = (page, texts) =>
  page.locator('[type=file]').setInputFiles(Object.entries(texts).map(([name, text]) => ({ name, mimeType: 'text/plain', buffer: Buffer.from(text) })));

/** Waits until the file list begins with these names. */
export const shows = (page, names) => until(`the list begins with ${names}`, async () =>
  String((await page.locator('.entry .name bdi').allTextContents()).slice(0, names.length)) === String(names));

/** axe-core finds nothing, and nothing is wider than the screen. */
export async function inspect(page, name) {
  if (!(await page.evaluate('Boolean(window.axe)'))) await page.evaluate(axe.source);
  for (const [colorScheme, width] of [['light', 360], ['dark', 1040], ['light', 1040]]) {
    const look = `${name}-${colorScheme}-${width}`;
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 720 });
    if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/${look}.png`, fullPage: true });
    const { violations } = await page.evaluate('axe.run({ resultTypes: ["violations"] })');
    assert.deepEqual(violations.map(({ id, nodes }) => `${look}: ${id}: ${nodes[0].html}`), []);
    assert(await page.evaluate('document.documentElement.scrollWidth <= innerWidth'), `${look} is too wide`);
  }
}
