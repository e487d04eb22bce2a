// Browser tests with generated snapshots: the page shows the present first, and says what it cannot show.
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { after, before, test } from 'node:test';

import { FakeMesh, recorded } from '../tools/fake-snapshots.mjs';
import { serve } from '../tools/fake.mjs';
import { launch, open, visit } from './browser.mjs';

const HISTORY_S = 1200;
const SLOW_LINK = { offline: false, latency: 20, downloadThroughput: 10e6 / 8, uploadThroughput: 10e6 / 8 };

let browser;
before(async () => {
  browser = await launch();
});
after(async () => {
  await browser?.close();
});

async function on(options, { hash = '', ...screen }, body) {
  const fake = await serve(options);
  const { page, wrong, close } = await open(browser, fake.url + hash, screen);
  try {
    await body(page, fake);
    assert.deepEqual(wrong, []);
  } finally {
    await close();
    fake.close();
  }
}

/** Returns a snapshot for each second, of which the last 30 show an outage. */
function historyWithOutage() {
  const mesh = new FakeMesh({ gateways: 3, workers: 3, start_ms: Date.now() - HISTORY_S * 1000 });
  return Array.from({ length: HISTORY_S }, (_, second) => {
    mesh.story.outage = second >= HISTORY_S - 30;
    mesh.step(1000);
    const snapshot = mesh.snapshot();
    return mesh.story.outage ? { ...snapshot, serving: { ...snapshot.serving, word: 'outage' } } : snapshot;
  });
}

/** Runs in the page, and notes when each answer and state of the history first appears. */
function recordFirstSightings() {
  globalThis.seen_ms = {};
  new MutationObserver(() => {
    const texts = [
      document.querySelector('#serving .word')?.textContent,
      document.querySelector('#app')?.dataset.history,
    ];
    for (const text of texts) globalThis.seen_ms[text] ??= performance.now();
  }).observe(document, { subtree: true, attributes: true, childList: true, characterData: true });
}

const giveFile = (page, name, text) =>
  page.setInputFiles('#open-file', { name, mimeType: 'text/plain', buffer: Buffer.from(text) });
const asLines = (snapshots) => snapshots.map((snapshot) => JSON.stringify(snapshot)).join('\n');

/** Runs in the page. Returns the bytes that it has downloaded for its own files, for the first snapshot and for the history. */
function downloadedBytes() {
  const entries = [...performance.getEntriesByType('navigation'), ...performance.getEntriesByType('resource')];
  const sum = (isCounted) =>
    entries.filter(({ name }) => isCounted(name)).reduce((bytes, entry) => bytes + entry.transferSize, 0);
  return {
    page: sum((name) => !name.includes('/api/')),
    present: entries.find(({ name }) => name.includes('/api/snapshot')).transferSize,
    history: sum((name) => name.includes('/api/recording')),
  };
}

test('over a slow link, an outage is shown first, and the history follows', async () => {
  const prepare = async (page) => {
    const session = await page.context().newCDPSession(page);
    await session.send('Network.emulateNetworkConditions', SLOW_LINK);
    await page.addInitScript(recordFirstSightings);
    // The history is withheld until the outage is shown, so a page that waits for the history never completes.
    await page.route('**/api/recording*', async (route) => {
      await page.waitForSelector('#serving[data-word="outage"]');
      await route.continue();
    });
  };
  await on({ snapshots: historyWithOutage(), past: 0 }, { prepare }, async (page) => {
    const seen_ms = await page.evaluate(() => globalThis.seen_ms);
    const bytes = await page.evaluate(downloadedBytes);
    console.log(`    outage after ${Math.round(seen_ms.Outage)} ms, history after ${Math.round(seen_ms.complete)} ms`);
    console.log(`    bytes: ${JSON.stringify(bytes)}`);
    assert.ok(seen_ms.Outage < seen_ms.complete && !('Served' in seen_ms), JSON.stringify(seen_ms));

    // The link carries the present in a quarter of a second, and the history in two seconds.
    assert.ok(bytes.page + bytes.present < SLOW_LINK.downloadThroughput / 4);
    assert.ok(bytes.history > 0 && bytes.history < 2 * SLOW_LINK.downloadThroughput);

    await page.keyboard.press('Home');
    await page.waitForSelector('#serving[data-word="served"][data-past]');
    assert.ok(Number(await page.getAttribute('input[type=range]', 'max')) >= HISTORY_S - 5);
  });
});

test('a link leads to its moment, or says that the moment is gone', async () => {
  await on({ past: 60 }, { hash: `#at=${Date.now() - 30_000}` }, async (page) => {
    await page.waitForSelector('#serving[data-past]');
    assert.ok(await page.locator('.banner').isHidden());
  });

  for (const hash of [`#at=${Date.now() - 3_600_000}`, `#at=${Date.now() + 3_600_000}`, '#t=12']) {
    await on({ past: 60 }, { hash }, async (page) => {
      assert.match(await page.innerText('.banner'), /The link points to .* This page shows the present/);
      assert.equal(await page.getAttribute('#serving', 'data-past'), null);
    });
  }
});

test('the title of a hidden tab follows the verdict', async () => {
  await on({ past: 15, every_ms: 300 }, {}, async (page, fake) => {
    await page.evaluate(() => {
      Object.defineProperty(document, 'hidden', { value: true });
      globalThis.requestAnimationFrame = () => 0;
    });
    const whole = fake.mesh.snapshot.bind(fake.mesh);
    fake.mesh.snapshot = () => ({ ...whole(), serving: { word: 'outage', why: '', since_ms: 0 } });
    await page.waitForFunction(() => document.title.startsWith('outage'), null, { polling: 100 });
  });
});

test('a wrong file can be dismissed, and "back to live" leaves a recording for the present', async () => {
  await on({ past: 60 }, {}, async (page) => {
    await giveFile(page, 'notes.txt', 'hello');
    await page.locator('.banner button').click();
    assert.ok(await page.locator('.banner').isHidden());

    await giveFile(page, 'incident.jsonl', asLines(recorded({ seconds: 20 })));
    await page.waitForSelector('#app[data-connection="playback"]');
    await page.keyboard.press('ArrowRight');
    await page.getByText('back to live').click();
    await page.waitForSelector('#app[data-connection="live"][data-history="complete"]');
    assert.equal(await page.getAttribute('#serving', 'data-past'), null);
    assert.ok(await page.locator('.banner').isHidden());
  });
});

test('a downloaded recording plays, with its date', async () => {
  await on({ past: 20 }, {}, async (page) => {
    const [download] = await Promise.all([page.waitForEvent('download'), page.getByText('download recording').click()]);
    assert.match(download.suggestedFilename(), /^covey-[\d-]+\.jsonl$/);

    await giveFile(page, 'saved.jsonl', readFileSync(await download.path()));
    await page.waitForSelector('#app[data-connection="playback"]');
    assert.match(await page.innerText('.top .label'), /recorded on\s+\d{4}-\d\d-\d\d/);
  });
});

test('ten tabs of one browser are all live', async () => {
  await on({ past: 5 }, {}, async (page, fake) => {
    for (let tab = 1; tab < 10; tab += 1) await (await page.context().newPage()).goto(fake.url);
    for (const tab of page.context().pages()) await tab.waitForSelector('#app[data-connection="live"]');
  });
});

test('a link opens a request, and an open request has a link', async () => {
  await on({}, { hash: '#/requests?id=turn-2' }, async (page) => {
    assert.match(await page.innerText('.explanation dd'), /^status 200/);
    await page.keyboard.press('Escape');
    await page.locator('#requests .body > .scroll tbody button').first().click();
    assert.match(page.url(), /#\/requests\?id=./);
    assert.equal(await page.innerText('.selection .link a'), page.url());
  });
});

test('workers are found by model and as slow, and a throttled tenant stands out', async () => {
  const snapshots = recorded({ seconds: 2, models: 2 });
  const last = snapshots.at(-1);
  last.workers.forEach((worker, at) => (worker.slowness = at === 2 ? 10 : null));
  last.tenants[0].results.rate_limited_ratio = 1;

  await on({ snapshots, past: 0 }, { hash: '#/workers' }, async (page) => {
    const found = async (text) => {
      await page.fill('#workers input', text);
      return page.locator('#workers .data tbody th').allInnerTexts();
    };
    assert.deepEqual(await found('slow'), ['w2']);
    assert.deepEqual(await found('llama'), ['w1', 'w3', 'w5']);

    await visit(page, 'tenants');
    assert.equal(await page.locator('td.c-limited[data-alarm]').count(), 1);
  });
});
