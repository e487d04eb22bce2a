// Checks the layout of every page, with small and large fleets and long IDs, at desktop, tablet and phone widths.
//
// `SHOTS=DIR` also saves screenshots in both themes.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { serve } from '../tools/fake.mjs';
import { PAGES, launch, layoutProblems, open, visit } from './browser.mjs';

const WIDTHS = [1280, 820, 390];
/** Panels are drawn only while they are near the viewport. */
const HEIGHT = 5000;
const SHOT_HEIGHT_MAX = 2400;
const ZONES = ['europe-west4-a', 'us-central1-b'];
const HEALTHY = { past: 15 };
const PARTITIONED = { past: 35 };

const lossyLink = (from, to) => (from + to === 3 && from * to === 2 ? { loss_permille: 52, rtt_us: 145_000 } : null);

const LONG_NAMES = { ...PARTITIONED, gateways: 4, workers: 4, models: 2, tenants: 3 };

const FLEETS = {
  'names-differ-at-start': { ...LONG_NAMES, naming: 'start' },
  'names-differ-in-middle': { ...LONG_NAMES, naming: 'middle' },
  'names-differ-at-end': { ...LONG_NAMES, naming: 'end' },
  'small-addresses': { ...HEALTHY, gateways: 3, workers: 5, naming: 'addresses' },
  'small-pods-zones-partition': {
    ...PARTITIONED,
    gateways: 5,
    workers: 5,
    naming: 'pods',
    zones: ZONES,
    path: lossyLink,
  },
  'large-pods-zones': {
    ...HEALTHY,
    gateways: 16,
    workers: 240,
    naming: 'pods',
    zones: ZONES,
    models: 3,
    path: lossyLink,
  },
  'large-addresses-partition': {
    ...PARTITIONED,
    gateways: 64,
    workers: 240,
    naming: 'addresses',
    outage: true,
    shadow: true,
  },
};

let browser;
before(async () => {
  browser = await launch();
});
after(async () => {
  await browser?.close();
});

async function saveShots(page, name) {
  if (!process.env.SHOTS) return;
  const { width, height } = await page.locator('#app').boundingBox();
  const clip = { x: 0, y: 0, width, height: Math.min(height, SHOT_HEIGHT_MAX) };
  for (const colorScheme of ['dark', 'light']) {
    await page.emulateMedia({ colorScheme });
    await page.screenshot({ path: `${process.env.SHOTS}/${name}-${colorScheme}.png`, clip });
  }
}

for (const [fleet, options] of Object.entries(FLEETS)) {
  test(`nothing overlaps, overflows or is cut off: ${fleet}`, async () => {
    const fake = await serve(options);
    fake.freeze();
    const { page, wrong, close } = await open(browser, fake.url, { height: HEIGHT });
    try {
      const problems = [];
      for (const width of WIDTHS) {
        await page.setViewportSize({ width, height: HEIGHT });
        for (const name of PAGES) {
          await visit(page, name);
          if (name === 'workers') await page.locator('#workers tbody button').first().click();
          if (name === 'requests') {
            await page.locator('#requests .body > .scroll tbody button').first().click();
            await page.waitForSelector('.explanation td');
          }
          if (name === 'convergence' && options.gateways <= 5) {
            const labels = await page.locator('.matrix text').allTextContents();
            const names = labels.filter((label) => !/ms|%/.test(label) && !ZONES.includes(label));
            assert.equal(new Set(names).size, options.gateways, `${names}`);
          }

          problems.push(...(await layoutProblems(page)).map((problem) => `${name} at ${width} px: ${problem}`));
          await saveShots(page, `${fleet}-${name}-${width}`);
        }
      }
      assert.equal([...new Set(problems), ...wrong].join('\n'), '');
    } finally {
      await close();
      fake.close();
    }
  });
}

test('on a laptop, tables fit the window and show short names on one line', async () => {
  const fake = await serve(FLEETS['small-addresses']);
  const { page, close } = await open(browser, fake.url, { width: 1280 });
  try {
    for (const name of ['workers', 'tenants', 'requests']) {
      await visit(page, name);
      await page.waitForSelector('.data td');
      const clipped = await page.locator('.scroll, .data .id').evaluateAll((elements) =>
        elements
          .filter((element) => {
            if (element.matches('.scroll')) return element.scrollWidth > element.clientWidth;

            return element.textContent.length <= 11 && element.offsetHeight > 24;
          })
          .map(({ textContent }) => textContent),
      );
      assert.deepEqual(clipped, [], name);
    }
  } finally {
    await close();
    fake.close();
  }
});

test('an unreachable gateway does not push a lossy link out of the worst links', async () => {
  const fake = await serve({ ...PARTITIONED, gateways: 16, path: lossyLink });
  fake.freeze();
  const { page, close } = await open(browser, `${fake.url}#/convergence`, { height: HEIGHT });
  try {
    const [first, second] = await page.locator('#links tbody tr').allInnerTexts();
    assert.match(first, /^gw-2 ↔ gw-3\s+145/);
    assert.match(second, /Down$/);
  } finally {
    await close();
    fake.close();
  }
});

test('the check finds each kind of problem', async () => {
  const page = await browser.newPage({ viewport: { width: 390, height: 400 } });
  await page.setContent(`
    <p style="width: 60px; overflow-wrap: anywhere">10.0.12.34:8000</p>
    <p style="margin-bottom: -30px">above</p><p>below</p>
    <div class="panel" style="width: 20px">sideways</div>
    <p style="width: 20px; overflow: hidden">shortened</p>`);
  assert.deepEqual((await layoutProblems(page)).toSorted(), [
    '"10.0.12.34:8000" is broken across lines',
    '"above" overlaps "below"',
    '"shortened" is cut off',
    '"sideways" leaves its box',
  ]);
  await page.close();
});
