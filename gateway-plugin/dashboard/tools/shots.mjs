// Takes the documentation's screenshots from five real gateways in two zones, in about three minutes.
// Usage: `node tools/shots.mjs [DIR]`. Run `make dashboard` first, and then build the binaries (see e2e/fleet.mjs).
import { mkdirSync } from 'node:fs';

import { launch, layoutProblems, open } from '../e2e/browser.mjs';
import { Fleet, pause } from '../e2e/fleet.mjs';

const KEYS = ['agents', 'support-bot', 'search'];
/** The indices of the gateways in each zone. */
const EU = [0, 1, 2];
const US = [3, 4];

const dir = process.argv[2] ?? new URL('../docs', import.meta.url).pathname;
mkdirSync(dir, { recursive: true });

/** Saves a whole page without its footer, after `selector` has appeared. */
async function shot(browser, url, name, { selector = 'main', scheme } = {}) {
  const { page, wrong, close } = await open(browser, url, { width: 1360, height: 2000, scheme });
  await page.waitForSelector(selector, { timeout: 120_000 });
  await pause(1500);

  const { y } = await page.locator('footer').boundingBox();
  await page.screenshot({ path: `${dir}/${name}.png`, clip: { x: 0, y: 0, width: 1360, height: y + 10 } });
  for (const problem of [...wrong, ...(await layoutProblems(page))]) console.error(`${name}: ${problem}`);
  await close();
}

function assignZones(fleet) {
  for (const [at, gateway] of fleet.gateways.entries())
    gateway.settings.push(`zone = "${EU.includes(at) ? 'eu' : 'us'}"`);
  for (const [at, worker] of fleet.workers.entries())
    worker.entry = worker.entry.replace(' }', `, zone = "${at < 4 ? 'eu' : 'us'}" }`);
  fleet.settings.push('slo.ttft = "5s"');
  for (const one of EU) for (const other of US) fleet.switch.degrade(one, other, { delay_ms: 40 });
}

const browser = await launch();
const engine = { cache_tokens: 16_000, decode_step_ms: 20, slots: 8 };
const fleet = await Fleet.start({ gateways: 5, workers: 6, keys: KEYS, prepare: assignZones, ...engine });
try {
  KEYS.forEach((key, at) => fleet.talk(12 - 4 * at, 800, { key, document_bytes: 4000 - 1000 * at }));
  const { admin } = fleet.gateways[0];
  await pause(70_000);
  await shot(browser, admin, 'light', { selector: '[data-aspect="cache curve"] li' });
  await shot(browser, `${admin}#/workers`, 'workers', { scheme: 'dark' });

  fleet.switch.degrade(1, 2, { loss: 0.06, delay_ms: 2 });
  await pause(10_000);
  fleet.switch.isolate(...US);
  await pause(35_000);
  await shot(browser, `${admin}#/convergence`, 'convergence', { selector: '.incident[data-kind="partition"]' });
} finally {
  await browser.close();
  await fleet.stop();
}
