// Takes the documentation's screenshots from five real gateways in two zones, in about three minutes.
// The browser starts only afterwards, and is shown their recordings, because its CPU use would make the links slow.
// Usage: `node tools/shots.mjs [DIR]`. Run `make dashboard` first, and then build the binaries (see e2e/fleet.mjs).
import { mkdirSync } from 'node:fs';

import { launch, layoutProblems, open } from '../e2e/browser.mjs';
import { Fleet, pause } from '../e2e/fleet.mjs';
import { serve } from './fake.mjs';

const KEYS = ['agents', 'support-bot', 'search'];
/** The indices of the gateways in each zone. */
const EU = [0, 1, 2];
const US = [3, 4];

const dir = process.argv[2] ?? new URL('../docs', import.meta.url).pathname;
mkdirSync(dir, { recursive: true });

/** Saves a whole page without its footer, as it looked live at the end of `snapshots`. */
async function shot(browser, snapshots, name, { hash = '', scheme } = {}) {
  const server = await serve({ snapshots, past: 0 });
  const { page, wrong, close } = await open(browser, server.url + hash, { width: 1360, height: 2000, scheme });
  await pause(1500);

  const { y } = await page.locator('footer').boundingBox();
  await page.screenshot({ path: `${dir}/${name}.png`, clip: { x: 0, y: 0, width: 1360, height: y + 10 } });
  for (const problem of [...wrong, ...(await layoutProblems(page))]) console.error(`${name}: ${problem}`);
  await close();
  server.close();
}

function assignZones(fleet) {
  for (const [at, gateway] of fleet.gateways.entries())
    gateway.settings.push(`zone = "${EU.includes(at) ? 'eu' : 'us'}"`);
  for (const [at, worker] of fleet.workers.entries())
    worker.entry = worker.entry.replace(' }', `, zone = "${at < 4 ? 'eu' : 'us'}" }`);
  fleet.settings.push('slo.ttft = "5s"');
  for (const one of EU) for (const other of US) fleet.switch.degrade(one, other, { delay_ms: 40 });
}

async function history({ admin }) {
  const lines = (await (await fetch(`${admin}api/recording`)).text()).trim().split('\n');
  return lines.map((line) => JSON.parse(line));
}

/** Returns the snapshots of a healthy mesh, and those up to a partition between its zones. */
async function record() {
  const engine = { cache_tokens: 16_000, decode_step_ms: 20, slots: 8 };
  const fleet = await Fleet.start({ gateways: 5, workers: 6, keys: KEYS, prepare: assignZones, ...engine });
  try {
    KEYS.forEach((key, at) => fleet.talk(6 - 2 * at, 1000, { key, document_bytes: 4000 - 1000 * at }));
    await pause(70_000);
    const healthy = await history(fleet.gateways[0]);

    fleet.switch.degrade(1, 2, { loss: 0.06 });
    await pause(10_000);
    fleet.switch.isolate(...US);
    await pause(40_000);
    return { healthy, partitioned: await history(fleet.gateways[0]) };
  } finally {
    await fleet.stop();
  }
}

const { healthy, partitioned } = await record();
const browser = await launch();
try {
  await shot(browser, healthy, 'light');
  await shot(browser, healthy, 'workers', { hash: '#/workers', scheme: 'dark' });
  await shot(browser, partitioned, 'convergence', { hash: '#/convergence' });
} finally {
  await browser.close();
}
