// Browser tests for the overview, using generated snapshots: its content, narrow screens and explanations.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { recorded } from '../tools/fake-snapshots.mjs';
import { serve } from '../tools/fake.mjs';
import { PAGES, launch, open, visit } from './browser.mjs';

const SCREEN = { width: 1280, height: 800 };
const PHONE = { width: 390, height: 844 };
let browser;
before(async () => {
  browser = await launch();
});
after(async () => {
  await browser?.close();
});

/** Runs a test on a recording, opened at `hash`. The default is second 30, when the mesh is partitioned. */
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
const onScreen = (page, selector) =>
  page
    .locator(selector)
    .evaluateAll(
      (all) => all.filter((one) => one.offsetHeight > 0 && one.getBoundingClientRect().bottom <= innerHeight).length,
    );

/** Returns the visible texts that overlap another text or leave the window. Lists that scroll are not checked. */
const misplaced = (page) =>
  page.evaluate(() => {
    const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    const boxes = [];
    const scrolls = (element) =>
      element !== null &&
      ((/auto|scroll/.test(getComputedStyle(element).overflowY) &&
        (element.scrollHeight > element.clientHeight || element.scrollWidth > element.clientWidth)) ||
        scrolls(element.parentElement));
    while (walker.nextNode()) {
      const node = walker.currentNode;
      if (
        node.data.trim() === '' ||
        !node.parentElement.checkVisibility() ||
        node.parentElement.closest('.sr, .skip') ||
        scrolls(node.parentElement)
      )
        continue;
      const range = document.createRange();
      range.selectNode(node);
      for (const box of range.getClientRects()) boxes.push({ node, box });
    }
    // The boxes of adjacent lines can touch.
    const overlap = (a, b) =>
      Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1 &&
      Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 4;
    return boxes.flatMap(({ node, box }, at) => {
      const other = boxes.slice(at + 1).find((next) => next.node !== node && overlap(box, next.box));
      if (other) return [`"${node.data}" overlaps "${other.node.data}"`];
      return box.left < 0 || box.right > innerWidth ? [`"${node.data}" leaves the window`] : [];
    });
  });

test('the first screen has the verdicts above the playback controls, and six charts', async () => {
  await on({}, { ...SCREEN, hash: '#t=10' }, async (page) => {
    assert.deepEqual(await texts(page, '.card .word'), ['Served', 'Converged']);
    assert.deepEqual(await texts(page, '#incidents'), ['No incidents']);
    assert.equal(await onScreen(page, '.charts canvas'), 6);
    assert.ok((await page.locator('#serving').boundingBox()).y < (await page.locator('.timebar').boundingBox()).y);
    assert.deepEqual(
      (await texts(page, '.charts dd:visible')).map((text) => text.replace(/\s/, ' ')),
      ['46.5/s', '44.2/s', '2.3/s', '5578/s', '202 ms', '901 ms', '24 ms', '77.8 %', '6', '2'],
    );
    assert.match(
      (await texts(page, '[data-aspect="headroom"]'))[0],
      /5 workers needed, 6 available[\s\S]*Cheapest to remove\s+w3/,
    );
    assert.equal(await page.locator('#models table').isVisible(), false, 'the numbers of the charts appear once');
  });
});

test('of 30 models, the one that misses its SLO is shown, and any other can be selected', async () => {
  await on({ models: 30 }, SCREEN, async (page) => {
    assert.match((await texts(page, '.model'))[0], /^Model model-5[\s\S]*62.0\s% within the SLO: below target/);
    await page.getByRole('button', { name: 'model-30' }).press('Enter');
    assert.deepEqual(await texts(page, '.model h3'), ['Model model-30']);
  });
});

test('an outage comes first, and four incidents fit', async () => {
  await on({ outage: true }, SCREEN, async (page) => {
    assert.deepEqual((await texts(page, '.card .word')).slice(0, 2), ['Outage', 'Partitioned']);
    assert.equal(await onScreen(page, '.incident'), 4);
    assert.match(
      (await texts(page, '.incident'))[0],
      /^No worker is left[\s\S]*since 0\ss \(30\ss\)\s*Runbook\s+Where\s+w0[\s\S]*Effect\s+Every[\s\S]*What to do\s+Start[\s\S]*Preceded by: gw-1 reloaded/,
    );
    assert.deepEqual(await texts(page, '.incident code'), ['block_bytes', 'block_bytes']);

    const [, partition, , settings] = await texts(page, '.incident');
    await visit(page, 'convergence');
    assert.deepEqual(await texts(page, '.incident'), [partition, settings], 'the same text for the mesh incidents');
  });
});

test('each incident links to its entry in the bundled runbook', async () => {
  const snapshots = recorded({ seconds: 1, outage: true });
  const { incidents } = snapshots.at(-1);
  delete incidents[2].changes;
  await on({ snapshots }, SCREEN, async (page) => {
    const links = await page.locator('.incident a[href]').evaluateAll((anchors) => anchors.map(({ href }) => href));
    assert.equal(links.length, incidents.length);
    for (const [index, link] of links.entries()) {
      const { kind } = incidents[index];
      assert.ok(link.endsWith(`#${kind}`));
      assert.ok((await (await fetch(link)).text()).includes(`id="${kind}"`), link);
    }
  });
});

test('shadow mode shows what the mesh would find', async () => {
  await on({ shadow: true }, SCREEN, async (page) => {
    assert.match((await texts(page, '.shadow'))[0], /Shadow mode: .* would have had a 78\s% .* instead of 31\s%/);
  });
});

test('nothing overlaps or scrolls sideways at 390 px, in light and dark, with 5 and 64 gateways', async () => {
  for (const gateways of [5, 64]) {
    await on(
      { playback: false, past: 22, every_ms: 2500, gateways, models: 2, outage: true, shadow: gateways === 5 },
      { ...PHONE, hash: '' },
      async (page) => {
        await page.waitForSelector('#verdict[data-word="partitioned"]');
        assert.equal(await onScreen(page, '.card, .incident:first-child'), 3);
        await visit(page, 'convergence');
        // Panels are drawn only while they are in the viewport.
        await page.setViewportSize({ ...PHONE, height: 8000 });
        await page.waitForSelector('#traffic[data-state="ok"]');
        for (const name of PAGES) {
          await visit(page, name);
          for (const colorScheme of ['light', 'dark']) {
            await page.emulateMedia({ colorScheme });
            assert.deepEqual(await misplaced(page), [], `${name}, ${gateways} gateways, ${colorScheme}`);
            assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), PHONE.width);
          }
        }
      },
    );
  }
});

test('on a phone, tables show every value without scrolling sideways', async () => {
  await on({ playback: false }, { ...PHONE, hash: '' }, async (page) => {
    for (const name of ['workers', 'tenants', 'requests']) {
      await visit(page, name);
      await page.waitForSelector('.data td');
      const edges = await page
        .locator('.data td')
        .evaluateAll((cells) => cells.map((cell) => cell.getBoundingClientRect().right));
      assert.ok(
        edges.every((right) => right > 0 && right <= PHONE.width),
        name,
      );
    }
  });
});

test('terms are explained by keyboard and by touch', async () => {
  await on({}, { ...PHONE, touch: true }, async (page) => {
    const tip = page.locator('.tip');
    await page.locator('.runbook').focus();
    await page.keyboard.press('Tab');
    assert.match(await tip.innerText(), /^Requests finished per second/);
    await page.keyboard.press('Escape');
    assert.equal(await tip.isVisible(), false);
    await page.locator('#cached .term').tap();
    assert.match(await tip.innerText(), /found in their KV cache/);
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
    assert.deepEqual(await texts(page, '.card .word'), ['Unknown', 'Unknown']);
    assert.equal(await page.locator('#incidents').isVisible(), false);
    await visit(page, 'convergence');
    assert.equal(await page.getAttribute('#links', 'data-state'), 'disconnected');
  } finally {
    await close();
  }
});
