// Browser tests for the overview, using generated snapshots: its content, narrow screens and explanations.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { recorded } from '../tools/fake-snapshots.mjs';
import { serve } from '../tools/fake.mjs';
import { launch, open, visit } from './browser.mjs';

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

test('on a phone, the first screen has both verdicts and the worst incident', async () => {
  await on({ outage: true }, PHONE, async (page) => {
    assert.equal(await onScreen(page, '.card, .incident:first-child'), 3);
  });
});

test('a page describes a partition once, and in one colour', async () => {
  const snapshots = recorded({ gateways: 4, workers: 6, seed: 7 });
  const { t_ms, events, incidents } = snapshots.find((snapshot) => snapshot.incidents.length > 0);
  const text = `${incidents[0].what} (${incidents[0].where})`;
  events.push({ t_ms, gateway: null, kind: 'incident', level: 'bad', text });

  // Once the incident is over, only the event log describes it.
  await on({ snapshots }, { hash: '#t=50' }, async (page) => {
    assert.ok((await page.locator('#events').innerText()).includes(text));
  });

  await on({ snapshots }, {}, async (page) => {
    for (const name of ['overview', 'convergence']) {
      await visit(page, name);
      assert.equal((await page.locator('main').innerText()).split('The mesh is partitioned').length, 2, name);
    }

    // A border has the colour of its element's text, unless it has one of its own.
    const colours = await page
      .locator('#verdict .word, .incident, #gateways [data-word="partitioned"] .state, .matrix [data-mark]')
      .evaluateAll((elements) => elements.map((element) => getComputedStyle(element).borderLeftColor));
    assert.equal(colours.length, 5);
    assert.equal(new Set(colours).size, 1);
  });
});

test('a warning about links that are down has the colour of those links', async () => {
  for (const kind of ['gateway_silent', 'pair_cut']) {
    const snapshots = recorded({ gateways: 4, workers: 6, seed: 7 });
    for (const incident of snapshots.flatMap(({ incidents }) => incidents))
      Object.assign(incident, { kind, severity: 'warning' });

    await on({ snapshots }, {}, async (page) => {
      await visit(page, 'convergence');
      const colours = await page
        .locator('.incident, .matrix [data-mark]')
        .evaluateAll((elements) => elements.map((element) => getComputedStyle(element).borderLeftColor));
      assert.equal(colours.length, 3);
      assert.equal(new Set(colours).size, 1, kind);
    });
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
