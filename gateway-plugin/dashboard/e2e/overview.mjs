// Tests of the first screen in a real Chromium with generated snapshots: its content, narrow screens, and explanations.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { serve } from '../tools/fake.mjs';
import { details, launch, open } from './browser.mjs';

const SCREEN = { width: 1280, height: 800 };
const PHONE = { width: 390, height: 844 };
let browser;
before(async () => { browser = await launch(); });
after(async () => { await browser?.close(); });

/** Runs a test with a recording at its 30th second, in which the mesh is partitioned, or at `hash`. */
async function on(options, { hash = '#t=30', ...how }, body) {
  const fake = await serve({ playback: true, ...options });
  const { page, wrong, close } = await open(browser, fake.url + hash, how);
  try {
    await body(page);
    assert.deepEqual(wrong, []);
  } finally {
    await close();
    fake.close();
  }
}

const texts = (page, selector) => page.locator(selector).allInnerTexts();
const onScreen = (page, selector) => page.locator(selector).evaluateAll((all) => all.filter((one) => one.offsetHeight > 0 && one.getBoundingClientRect().bottom <= innerHeight).length);

/** Returns the visible texts that overlap another text or leave the window. Lists that scroll are not checked. */
const misplaced = (page) => page.evaluate(() => {
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  const boxes = [];
  const scrolls = (element) => element !== null && (/auto|scroll/.test(getComputedStyle(element).overflowY) && element.scrollHeight > element.clientHeight || scrolls(element.parentElement));
  while (walker.nextNode()) {
    const node = walker.currentNode;
    if (node.data.trim() === '' || !node.parentElement.checkVisibility() || node.parentElement.closest('.sr, .skip') || scrolls(node.parentElement)) continue;
    const range = document.createRange();
    range.selectNode(node);
    for (const box of range.getClientRects()) boxes.push({ node, box });
  }
  // The boxes of adjacent lines can touch.
  const overlap = (a, b) => Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1 && Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 4;
  return boxes.flatMap(({ node, box }, at) => {
    const other = boxes.slice(at + 1).find((next) => next.node !== node && overlap(box, next.box));
    if (other) return [`"${node.data}" overlaps "${other.node.data}"`];
    return box.left < 0 || box.right > innerWidth ? [`"${node.data}" leaves the window`] : [];
  });
});

test('the first screen has the three answers, and three models with their curves', async () => {
  await on({ models: 5 }, { ...SCREEN, hash: '#t=10' }, async (page) => {
    assert.match((await texts(page, '.card .word')).join('|'), /^Served\|Converged\|\d+\s% of tokens$/);
    assert.deepEqual(await texts(page, '#incidents'), ['No incidents']);
    assert.equal(await onScreen(page, '.model .curve'), 3);
    assert.match((await texts(page, '.conclusion')).join('|'), /^Capacity loses.*\|Routing loses.*\|Neither/);
    assert.equal(await page.locator('#traffic').isVisible(), false);
    await page.locator('.all-models').press('Enter');
    assert.equal(await page.locator('.model').count(), 5);
  });
});

test('an outage comes first, and four incidents fit', async () => {
  await on({ outage: true }, SCREEN, async (page) => {
    assert.deepEqual((await texts(page, '.card .word')).slice(0, 2), ['Outage', 'Partitioned']);
    assert.equal(await onScreen(page, '.incident'), 4);
    assert.match((await texts(page, '.incident'))[0], /^No worker is left[\s\S]*Where\s+w0[\s\S]*Since\s+0\ss \(30\ss\)[\s\S]*Effect\s+Every[\s\S]*What to do\s+Start/);
    assert.deepEqual(await texts(page, '.incident code'), ['block_bytes', 'block_bytes']);
    assert.match((await texts(page, '#verdict'))[0], /Connected\s+3 of 4/);
  });
});

test('shadow mode shows the gain that the mesh would have', async () => {
  await on({ shadow: true }, SCREEN, async (page) => {
    assert.match((await texts(page, '#gain'))[0], /\+47 points\s+Shadow mode: .* would find 78\s% .* instead of 31\s%/);
  });
});

test('nothing overlaps or scrolls sideways at 390 px, in light and dark, with 5 and 64 gateways', async () => {
  for (const gateways of [5, 64]) {
    await on({ playback: false, past: 22, every_ms: 2500, gateways, models: 2, outage: true, shadow: gateways === 5 }, { ...PHONE, hash: '' }, async (page) => {
      await page.waitForSelector('#verdict[data-word="partitioned"]');
      assert.equal(await onScreen(page, '.card, .incident:first-child'), 4);
      await details(page);
      // All panels are drawn only if they are in the window.
      await page.setViewportSize({ ...PHONE, height: 8000 });
      await page.waitForSelector('#traffic[data-state="ok"]');
      for (const colorScheme of ['light', 'dark']) {
        await page.emulateMedia({ colorScheme });
        assert.deepEqual(await misplaced(page), [], `${gateways} gateways, ${colorScheme}`);
        assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), PHONE.width);
      }
    });
  }
});

test('terms are explained by keyboard and by touch', async () => {
  await on({}, { ...PHONE, touch: true }, async (page) => {
    const tip = page.locator('.tip');
    await page.locator('#serving h2 .term').focus();
    await page.keyboard.press('Tab');
    assert.match(await tip.innerText(), /^Requests that ended per second/);
    await page.keyboard.press('Escape');
    assert.equal(await tip.isVisible(), false);
    await page.locator('#gain .term', { hasText: 'Through other gateways' }).tap();
    assert.match(await tip.innerText(), /knew of only from other gateways/);
    const { x, width } = await tip.boundingBox();
    assert.ok(x >= 0 && x + width <= PHONE.width);
    await page.locator('h1').tap();
    assert.equal(await tip.isVisible(), false);
  });
});

test('without a connection, no answer is good', async () => {
  const fake = await serve({ past: 10 });
  const { page, close } = await open(browser, fake.url, SCREEN);
  try {
    fake.close();
    await page.waitForSelector('#app[data-connection="broken"]');
    assert.deepEqual(await texts(page, '.card .word'), ['Unknown', 'Unknown', 'Unknown']);
    assert.equal(await page.locator('#incidents').isVisible(), false);
  } finally {
    await close();
  }
});
