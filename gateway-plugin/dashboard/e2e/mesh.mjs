// Tests the dashboard with three real gateways: all panels show data, and a partition and a crash become visible.
//
// `SHOTS=DIR` also saves screenshots.
import assert from 'node:assert/strict';
import { mkdirSync } from 'node:fs';
import { after, before, test } from 'node:test';

import { details, launch, open, visit, word } from './browser.mjs';
import { Fleet, pause } from './fleet.mjs';

const PANELS = ['matrix', 'ribbon', 'propagation', 'cuts', 'traffic', 'gateways', 'routing', 'events'];
const SEEN_MS = 2000;
/**
 * The same deadline as for any incident. Verdicts have hysteresis: the other gateways must confirm the loss, and it
 * must last for 2 s.
 */
const VERDICT_MS = 10_000;
const HEALED_MS = 15_000;
const shots = process.env.SHOTS;
let browser;
let fleet;

before(async () => {
  if (shots) mkdirSync(shots, { recursive: true });
  browser = await launch();
  fleet = await Fleet.start();
  fleet.talk();
});
after(async () => {
  await browser?.close();
  await fleet?.stop();
});

/** Returns the verdict, the last state of a gateway in the ribbon, and its row of the matrix. */
const shown = (page, name) =>
  page.evaluate((gateway) => {
    const rows = (panel) =>
      [...document.querySelectorAll(`#${panel} tbody tr`)].map((row) =>
        [...row.children].map((cell) => cell.textContent),
      );
    return {
      word: document.querySelector('#verdict').dataset.word,
      ribbon: rows('ribbon').find(([of]) => of === gateway)?.[3],
      matrix: rows('matrix')
        .filter(([of]) => of !== gateway)
        .map((row) => row.slice(1))
        .flat()
        .concat(rows('matrix').find(([of]) => of === gateway) ?? [])
        .join(' | '),
    };
  }, name);

async function tables(page) {
  await details(page);
  await page.locator('#ribbon').scrollIntoViewIfNeeded();
  for (const panel of ['matrix', 'ribbon']) {
    const table = page.locator(`#${panel} details`);
    if (!(await table.evaluate((of) => of.open))) await table.locator('summary').click();
  }
}

/** Waits until the page shows an expected state. Returns the waiting time. */
async function until(page, name, within_ms, wanted) {
  const start = performance.now();
  let last;
  while (performance.now() - start < within_ms) {
    last = await shown(page, name);
    if (wanted(last)) return performance.now() - start;
    await pause(25);
  }
  assert.fail(`not within ${within_ms} ms; the page shows ${JSON.stringify(last)}`);
}

const shot = async (page, name) => {
  if (shots) await page.screenshot({ path: `${shots}/${name}.png` });
};

test('every panel has data, and the mesh is converged', async () => {
  const { page, wrong, close } = await open(browser, fleet.gateways[0].admin);
  try {
    await page.waitForFunction(() => document.querySelector('#verdict').dataset.word === 'converged', undefined, {
      timeout: 20_000,
    });
    await details(page);
    for (const panel of PANELS) {
      await page.waitForSelector(`#${panel}`, { timeout: 40_000 });
      await page.locator(`#${panel}`).scrollIntoViewIfNeeded();
      await page
        .waitForSelector(`#${panel}[data-state="ok"]`, { timeout: 40_000 })
        .catch(async () => assert.fail(`${panel} has no data: ${await page.locator(`#${panel}`).innerText()}`));
    }
    await page.waitForFunction(() => /hit \d/.test(document.querySelector('#routing').textContent), undefined, {
      timeout: 30_000,
    });
    await visit(page, 'workers');
    await page.locator('#workers tbody button').first().click();
    await page.locator('[data-value="blocks"] dd', { hasText: /^[1-9]/ }).waitFor();
    await page.locator('[data-value="cut"] dd', { hasText: 'ago' }).waitFor({ timeout: 60_000 });
    await visit(page, 'overview');
    assert.match(await page.locator('#cached dd').innerText(), /^[1-9][\d.]*\s%/);
    assert.equal(await page.getAttribute('#serving', 'data-word'), 'served');
    assert.ok(fleet.answered > 10, `${fleet.answered} requests were answered`);
    assert.deepEqual(wrong, []);
    await shot(page, 'converged');
  } finally {
    await close();
  }
});

test('a partition is visible within two seconds, changes the verdict on both sides, and disappears afterwards', async () => {
  const lonely = fleet.gateways[2];
  const views = await Promise.all([open(browser, fleet.gateways[0].admin), open(browser, lonely.admin)]);
  const [{ page }, { page: inside }] = views;
  try {
    await Promise.all([tables(page), tables(inside)]);
    const whole = ({ word: of, ribbon, matrix }) =>
      of === 'converged' &&
      ribbon === 'group A' &&
      !/no data|not connected|one-way|unreachable|unknown| old/.test(matrix);
    await until(page, lonely.name, 20_000, whole);
    const before = (await shown(page, lonely.name)).matrix;
    fleet.switch.isolate(2);
    const cut = performance.now();
    const took = {};
    const watch = async (what, view, name, wanted) => {
      await until(view, name, 8000, wanted);
      took[what] = Math.round(performance.now() - cut);
    };
    await Promise.all([
      watch(
        'verdict',
        page,
        lonely.name,
        ({ word: of }) => of === 'partitioned' || of === 'unknown' || of === 'diverged' || of === 'degraded',
      ),
      watch('ribbon', page, lonely.name, ({ ribbon }) => ribbon !== 'group A'),
      watch(
        'matrix',
        page,
        lonely.name,
        ({ matrix }) => /no data|not connected|one-way|unreachable/.test(matrix) && matrix !== before,
      ),
      watch(
        'verdict from inside',
        inside,
        fleet.gateways[0].name,
        ({ word: of }) => of !== 'converged' && of !== 'converging',
      ),
    ]);
    console.log(`    cut off: ${JSON.stringify(took)} ms`);
    for (const [what, ms] of Object.entries(took))
      assert.ok(ms <= (what.startsWith('verdict') ? VERDICT_MS : SEEN_MS), `${what} took ${ms} ms`);
    await pause(4000);
    await shot(page, 'partitioned');
    fleet.switch.heal();
    const healed = await until(page, lonely.name, HEALED_MS, whole);
    await until(inside, lonely.name, HEALED_MS, whole);
    console.log(`    healed: converged again in ${Math.round(healed)} ms`);
    await shot(page, 'healed');
    assert.deepEqual(
      views.flatMap(({ wrong }) => wrong),
      [],
    );
  } finally {
    await Promise.all(views.map(({ close }) => close()));
  }
});

test('the page detects that its gateway was killed, and connects again', async () => {
  const viewer = fleet.gateways[0];
  const { page, wrong, close } = await open(browser, viewer.admin);
  try {
    await page.waitForFunction(() => document.querySelector('#verdict').dataset.word === 'converged', undefined, {
      timeout: 20_000,
    });
    await viewer.process.kill();
    await page.waitForSelector('#app[data-connection="broken"]', { timeout: 2500 });
    assert.equal(await word(page), 'unknown');
    assert.match(await page.locator('.banner').innerText(), /^Disconnected/);
    await pause(1000);
    await fleet.startGateway(viewer);
    await page.waitForSelector('#app[data-connection="live"]', { timeout: 10_000 });
    await page.waitForFunction(() => document.querySelector('#verdict').dataset.word === 'converged', undefined, {
      timeout: 20_000,
    });
    assert.deepEqual(
      wrong.filter((line) => !/ERR_CONNECTION|ERR_INCOMPLETE|ERR_EMPTY/.test(line)),
      [],
    );
  } finally {
    await close();
  }
});
