// Tests the dashboard with three real gateways: all panels show data, and network faults and a crash become visible.
//
// `SHOTS=DIR` also saves screenshots.
import assert from 'node:assert/strict';
import { mkdirSync } from 'node:fs';
import { after, before, test } from 'node:test';

import { launch, open, visit, word } from './browser.mjs';
import { Fleet, Process, binary, pause } from './fleet.mjs';

const PANELS = ['lag', 'propagation', 'traffic', 'links', 'gateways', 'events'];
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

/** Returns the verdict, a gateway's state in the table, and the summary of the links. */
const shown = (page, name) =>
  page.evaluate((gateway) => {
    const row = [...document.querySelectorAll('#gateways tbody tr')].find(({ textContent }) =>
      textContent.startsWith(gateway),
    );
    return {
      word: document.querySelector('#verdict').dataset.word,
      state: row?.querySelector('.state').textContent,
      links: document.querySelector('.drawing').getAttribute('aria-label') ?? '',
    };
  }, name);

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
    await visit(page, 'convergence');
    for (const panel of PANELS) {
      await page.waitForSelector(`#${panel}`, { timeout: 40_000 });
      await page.locator(`#${panel}`).scrollIntoViewIfNeeded();
      await page
        .waitForSelector(`#${panel}[data-state="ok"]`, { timeout: 40_000 })
        .catch(async () => assert.fail(`${panel} has no data: ${await page.locator(`#${panel}`).innerText()}`));
    }
    for (const chart of ['propagation', 'traffic'])
      await page.locator(`#${chart} dd`, { hasText: /[1-9]/ }).first().waitFor();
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
    await Promise.all([visit(page, 'convergence'), visit(inside, 'convergence')]);
    const whole = ({ word: of, state, links }) =>
      of === 'converged' && state === 'In sync' && !/down|not reported/.test(links);
    await until(page, lonely.name, 20_000, whole);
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
      watch('table', page, lonely.name, ({ state }) => state !== 'In sync'),
      watch('links', page, lonely.name, ({ links }) => /down/.test(links)),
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
    for (const side of [page, inside]) {
      const lag = await side.locator('#lag dd').first().innerText();
      assert.ok(/\d\ss$/.test(lag) && parseFloat(lag) >= 4, `the lag is ${lag}`);
      assert.deepEqual(await side.locator('#propagation dd').allInnerTexts(), ['–', '–']);
    }
    await shot(page, 'partitioned');
    await shot(inside, 'isolated');
    const action = await page.locator('.incident .action').first().innerText();
    await visit(page, 'overview');
    assert.equal(await page.locator('[data-kind="gateway_silent"] .action').innerText(), action);
    assert.equal(await page.locator('.scope').innerText(), 'Shaded periods count only 2 of 3 gateways');
    await visit(page, 'convergence');

    fleet.switch.heal();
    const healed = await until(page, lonely.name, HEALED_MS, whole);
    await until(inside, lonely.name, HEALED_MS, whole);
    console.log(`    healed: converged again in ${Math.round(healed)} ms`);
    await page.locator('#lag .note', { hasText: /^last recovery took \d/ }).waitFor();
    await page.locator('#lag dd', { hasText: /ms$/ }).first().waitFor();
    await shot(page, 'healed');
    assert.deepEqual(
      views.flatMap(({ wrong }) => wrong),
      [],
    );
  } finally {
    await Promise.all(views.map(({ close }) => close()));
  }
});

test('loss and delay between two other gateways are visible, and lasting loss becomes an incident', async () => {
  const { page, close } = await open(browser, `${fleet.gateways[0].admin}#/convergence`);
  try {
    fleet.switch.degrade(1, 2, { loss: 0.1, delay_ms: 40 });
    const row = page.locator('#links tr', { hasText: 'gw-2 ↔ gw-3' });
    await row.locator('[data-mark="slow"] + [data-mark="lossy"]').waitFor({ timeout: 60_000 });

    await visit(page, 'overview');
    const where = page.locator('[data-kind="link_lossy"] .where');
    await where.waitFor({ timeout: 150_000 });
    assert.match(await where.innerText(), /^gw-2 ↔ gw-3 loses \d+ %$/);
    await page.locator('#events').scrollIntoViewIfNeeded();
    await page.locator('#events li', { hasText: /link_lossy started|keeps losing packets/ }).waitFor();
    await shot(page, 'lossy');

    const status = new Process('covey status', binary('covey'), ['status', '--admin', new URL(page.url()).host]);
    assert.equal(await status.after('gw-2 ↔ gw-3 '), 'loses');
  } finally {
    fleet.switch.heal();
    await close();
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
    // A gateway responds with 503 until it has its first snapshot.
    assert.deepEqual(
      wrong.filter((line) => !/ERR_CONNECTION|ERR_INCOMPLETE|ERR_EMPTY|status of 503/.test(line)),
      [],
    );
  } finally {
    await close();
  }
});
