// Tests the overview with real gateways whose service is degraded. With the default SLO, the dashboard must identify
// each cause within a minute.
//
// `CASES=overload,healthy` selects cases by name. `SHOTS=DIR` saves each case's screenshot and snapshot as
// serving-1.png, serving-1.json and so on, so that the file name does not reveal the cause.
import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { after, before, test } from 'node:test';

import { launch, open, until, visit } from './browser.mjs';
import { Fleet } from './fleet.mjs';

const NAMED_MS = 60_000;
/** How long the dashboard must keep showing the causes. */
const STAYS_MS = 5000;
const SCREEN = { width: 1280, height: 800 };
const KEYS = ['team-a', 'team-b', 'team-c'];
/** The engines are slow, so that 10 requests per second saturate them. The healthy load is 40 % of that. */
const FLEET = { gateways: 3, workers: 4, keys: KEYS, cache_tokens: 200_000, decode_step_ms: 40, slots: 6 };

const SLOW_WORKER = {
  incidents: [{ kind: /worker_slow/, text: /\bw2\b/ }],
  inject: (fleet) => fleet.slowDown(fleet.workers[2], 10),
};
const TIMESTAMP = {
  incidents: [{ kind: /cache_misses/, text: /team-b/ }],
  inject: (_, clients) => {
    clients[1].hasTimestamp = true;
  },
};
const FLOOD = {
  incidents: [{ kind: /noisy_tenant/, text: /team-c/ }],
  tolerated: ['overload'],
  inject: (fleet, clients) => fleet.talk(160, 500, clients[2]),
};

/** The `incidents` must appear, with `text` in their title or location. Only `tolerated` kinds may accompany them. */
const CASES = {
  overload: {
    // The caches have room, so the title must not blame them.
    incidents: [{ kind: /overload/, text: /^(?!.*cache).*demo/ }],
    serving: 'slow',
    inject: (fleet, clients) => clients.forEach((client) => fleet.talk(70, 500, client)),
  },
  timeouts: {
    incidents: [{ kind: /requests_failing/, text: /client/i }],
    tolerated: ['overload'],
    serving: 'failing',
    inject: (fleet, clients) =>
      clients.forEach((client) => fleet.talk(70, 500, Object.assign(client, { timeout_ms: 10_000 }))),
  },
  'small-caches': {
    fleet: { cache_tokens: 12_000, slots: 32 },
    incidents: [{ kind: /cache_misses|overload/, text: /cache/ }],
    inject: (fleet, clients) => clients.forEach((client) => fleet.talk(20, 5000, client)),
  },
  'slow-worker': SLOW_WORKER,
  timestamp: TIMESTAMP,
  flood: FLOOD,
  'three-faults': {
    incidents: [SLOW_WORKER, TIMESTAMP, FLOOD].flatMap(({ incidents }) => incidents),
    tolerated: FLOOD.tolerated,
    inject: (fleet, clients) =>
      Promise.all([SLOW_WORKER, TIMESTAMP, FLOOD].map(({ inject }) => inject(fleet, clients))),
  },
  healthy: { incidents: [], serving: 'served', stays_ms: NAMED_MS, afterwards: checkTables },
};

const names = Object.keys(CASES);
let browser;
before(async () => {
  browser = await launch();
});
after(async () => {
  await browser?.close();
});

for (const name of process.env.CASES?.split(',') ?? names) {
  assert.ok(names.includes(name), `there is no case ${name}, only ${names.join(', ')}`);
  test(`${name}: the overview names each cause, and no other`, async (context) => {
    const fleet = await Fleet.start({ ...FLEET, ...CASES[name].fleet });
    context.after(() => fleet.stop());
    const clients = KEYS.map((key) => ({ key, document_bytes: 4000 }));
    for (const client of clients) fleet.talk(4, 500, client);
    const { page, wrong, close } = await open(browser, fleet.gateways[0].admin, SCREEN);
    context.after(close);
    await until(
      page,
      'a healthy start',
      performance.now() + NAMED_MS,
      (shown) => isNamed(CASES.healthy, shown) && fleet.answered >= 60,
    );
    await CASES[name].inject?.(fleet, clients);
    await check(name, page).finally(() => save(name, fleet, page));
    await CASES[name].afterwards?.(page);
    assert.deepEqual(wrong, []);
  });
}

async function check(name, page) {
  const expected = CASES[name];
  const start = performance.now();
  const { incidents } = await until(page, 'the causes', start + NAMED_MS, (shown) => isNamed(expected, shown));
  console.log(
    `    ${name}: after ${((performance.now() - start) / 1000).toFixed(0)} s: ${incidents.map(({ what, where }) => `${what} [${where}]`).join('; ')}`,
  );
  const end = performance.now() + (expected.stays_ms ?? STAYS_MS);
  const last = await until(page, 'the end', Infinity, (shown) => !isNamed(expected, shown) || performance.now() > end);
  assert.ok(isNamed(expected, last), `the page has changed to ${JSON.stringify(last, null, 1)}`);
}

function isNamed({ incidents, tolerated = [], serving }, shown) {
  const isShown = ({ kind, text }) =>
    shown.incidents.some(
      (of) => kind.test(of.kind) && text.test(`${of.what} ${of.where}`) && of.action !== '' && of.isOnScreen,
    );
  const isExpected = (of) => tolerated.includes(of.kind) || incidents.some(({ kind }) => kind.test(of.kind));
  return incidents.every(isShown) && shown.incidents.every(isExpected) && shown.serving === (serving ?? shown.serving);
}

async function save(name, fleet, page) {
  if (!process.env.SHOTS) return;
  const path = `${process.env.SHOTS}/serving-${names.indexOf(name) + 1}`;
  await page.screenshot({ path: `${path}.png` });
  writeFileSync(`${path}.json`, await (await fetch(`${fleet.gateways[0].admin}api/snapshot`)).text());
}

/** Checks that the tables cover all workers and tenants, and that another gateway's request can be explained. */
async function checkTables(page) {
  for (const [name, rows] of [
    ['workers', FLEET.workers],
    ['tenants', KEYS.length],
  ]) {
    await visit(page, name);
    assert.equal(
      await page.locator('td.c-tpot', { hasText: /^\d\d\sms$/ }).count(),
      rows,
      await page.locator('table').last().innerText(),
    );
  }
  await visit(page, 'requests');
  await page.locator('tr', { hasText: 'gw-3' }).first().getByRole('button').click();
  await page.locator('pre', { hasText: /\bw\d\b/ }).waitFor();
}
