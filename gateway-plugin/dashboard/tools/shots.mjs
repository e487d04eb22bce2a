// Takes the documentation's screenshots from five real gateways and a recording, in about three minutes.
// Usage: `node tools/shots.mjs [DIR]`. Run `make dashboard` first, and then build the binaries (see e2e/fleet.mjs).
import { mkdirSync } from 'node:fs';
import { relative } from 'node:path';

import { launch, open } from '../e2e/browser.mjs';
import { Fleet, Process, binary, freePorts, pause } from '../e2e/fleet.mjs';

/** Wide enough to draw five gateways as a graph. */
const WIDE = { width: 1440, height: 1010 };

const dir = process.argv[2] ?? new URL('../docs', import.meta.url).pathname;
mkdirSync(dir, { recursive: true });

/** Saves the top of a page, after `selector` has appeared. */
async function shot(browser, url, name, { selector = 'main', range, ...how } = {}) {
  const { page, wrong, close } = await open(browser, url, { width: 1280, height: 960, ...how });
  await page.waitForSelector(selector, { timeout: 120_000 });
  if (range) await page.selectOption('[aria-label="Time range"]', range, { force: true });
  await pause(1500);
  await page.screenshot({ path: `${dir}/${name}.png` });
  await close();
  wrong.forEach((line) => console.error(`${name}: ${line}`));
}

async function playback(browser) {
  const [port] = await freePorts(1);
  const served = new Process('covey-sim run --watch', binary('covey-sim'), [
    'run',
    '--watch',
    relative('.', new URL('playback.toml', import.meta.url).pathname),
    '--listen',
    `127.0.0.1:${port}`,
  ]);
  try {
    const url = `http://127.0.0.1:${port}/`;
    while (
      served.child.exitCode === null &&
      !(await fetch(url).then(
        (answer) => answer.ok,
        () => false,
      ))
    )
      await pause(200);
    await shot(browser, `${url}#/convergence?t=20`, 'playback', WIDE);
  } finally {
    await served.kill();
  }
}

const keys = ['agents', 'support-bot', 'search'];
const browser = await launch();
const fleet = await Fleet.start({ gateways: 5, workers: 6, cache_tokens: 16_000, decode_step_ms: 20, slots: 8, keys });
try {
  keys.forEach((key, at) => fleet.talk(12 - 4 * at, 800, { key, document_bytes: 4000 - 1000 * at }));
  const { admin } = fleet.gateways[0];
  await pause(20_000);
  fleet.switch.isolate(3, 4);
  await fleet.workers[1].process.kill();
  await pause(8000);
  await shot(browser, admin, 'cut-off-dark', { scheme: 'dark', selector: '.incident[data-kind="partition"]' });
  fleet.switch.heal();
  await fleet.startWorker(fleet.workers[1]);
  // The results cover the last minute, and the timeline still shows the partition.
  await pause(65_000);
  await shot(browser, admin, 'light', { selector: '[data-aspect="cache curve"] li' });
  for (const name of ['workers', 'tenants', 'requests'])
    await shot(browser, `${admin}#/${name}`, name, { height: 560 });
  await shot(browser, admin, 'dark', { scheme: 'dark' });
  await shot(browser, admin, 'narrow', { width: 390, height: 844, scale: 2 });

  fleet.switch.degrade(1, 2, { loss: 0.05, delay_ms: 20 });
  // The gateways' catching up after the partition would dwarf the other delays, so show only the last minute.
  await pause(30_000);
  await shot(browser, `${admin}#/convergence`, 'convergence', { ...WIDE, range: '1 min' });
  await fleet.stop();
  await playback(browser);
} finally {
  await browser.close();
  await fleet.stop();
}
