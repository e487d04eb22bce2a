// Browser tests with generated snapshots: large meshes, interrupted streams, keyboard controls, narrow screens, files
// and the content security policy.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { fileURLToPath } from 'node:url';

import { recorded } from '../tools/fake-snapshots.mjs';
import { serve } from '../tools/fake.mjs';
import { launch, open, visit, word } from './browser.mjs';

const PANELS = ['lag', 'propagation', 'traffic', 'links', 'gateways', 'events'];
let browser;
before(async () => {
  browser = await launch();
});
after(async () => {
  await browser?.close();
});

/** Runs a test with a fake server and a page, and checks that the page has no errors. */
async function on(options, how, body) {
  const fake = await serve(options);
  const opened = await open(browser, `${fake.url}${how.hash ?? ''}`, how);
  try {
    await body(opened.page, fake);
    assert.deepEqual(
      opened.wrong.filter((line) => !how.expected?.test(line)),
      [],
    );
  } finally {
    await opened.close();
    fake.close();
  }
}

const text = (page, selector) => page.locator(selector).innerText();
const cursor = (page) =>
  page.locator('input[type=range]').evaluate((slider) => [Number(slider.value), Number(slider.max)]);
/** Returns the number of colours on a canvas. */
const painted = (page, selector) =>
  page
    .locator(selector)
    .first()
    .evaluate((canvas) => {
      const { data } = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height);
      const seen = new Set();
      for (let at = 0; at < data.length; at += 4)
        seen.add(`${data[at]},${data[at + 1]},${data[at + 2]},${data[at + 3]}`);
      return seen.size;
    });

test('every panel has data, at 2, 8 and 64 gateways, without scrolling sideways', async () => {
  for (const [gateways, width] of [
    [2, 1440],
    [8, 390],
    [64, 1440],
    [64, 390],
  ]) {
    await on({ gateways, workers: 10 }, { width }, async (page) => {
      await visit(page, 'convergence');
      for (const panel of PANELS) {
        await page.locator(`#${panel}`).scrollIntoViewIfNeeded();
        await page.waitForSelector(`#${panel}[data-state="ok"]`, { timeout: 5000 });
      }
      for (const canvas of ['#lag canvas', '#propagation canvas', '#traffic canvas']) {
        assert.ok((await painted(page, canvas)) >= 2, `${canvas} is drawn at ${gateways} gateways and ${width} px`);
      }
      const [wide, room] = await page.evaluate(() => [
        document.documentElement.scrollWidth,
        document.documentElement.clientWidth,
      ]);
      assert.ok(wide <= room, `no scrolling sideways at ${width} px: ${wide} > ${room}`);
    });
  }
});

test('the content security policy applies', async () => {
  await on({}, { expected: /127\.0\.0\.2/ }, async (page) => {
    const refused = await page.evaluate(
      () =>
        new Promise((resolve) => {
          document.addEventListener(
            'securitypolicyviolation',
            (event) => {
              resolve(event.violatedDirective);
            },
            { once: true },
          );
          fetch('http://127.0.0.2:9/').catch(() => {});
          setTimeout(() => resolve('nothing'), 2000);
        }),
    );
    assert.equal(refused, 'connect-src');
  });
});

test('after an interruption the page shows the age of its data until it is connected again', async () => {
  await on({ every_ms: 300 }, { expected: /ERR_|Failed to load/ }, async (page, fake) => {
    await page.waitForFunction(() => document.querySelector('#verdict').dataset.word !== 'unknown');
    fake.server.closeAllConnections();
    fake.pause();
    const { port } = new URL(fake.url);
    await new Promise((resolve) => fake.server.close(resolve));
    await page.waitForSelector('#app[data-connection="broken"]', { timeout: 2000 });
    assert.equal(await word(page), 'unknown');
    assert.match(await text(page, '.banner'), /^Disconnected .*last snapshot \d+ s ago/);
    assert.match(await text(page, '#verdict .why'), /^Disconnected, last snapshot \d+ s ago/);
    assert.match(await page.title(), /^disconnected/);
    assert.deepEqual(
      await page.locator('.panel').evaluateAll((panels) => [...new Set(panels.map((panel) => panel.dataset.state))]),
      ['disconnected'],
    );
    const again = await serve({ port: Number(port), every_ms: 300, past: 90 });
    try {
      await page.waitForSelector('#app[data-connection="live"]', { timeout: 8000 });
      await page.waitForFunction(() => document.querySelector('#verdict').dataset.word !== 'unknown');
      assert.equal(await page.locator('.banner').isVisible(), false);
    } finally {
      again.close();
    }
  });
});

test('a silent stream is broken', async () => {
  await on({}, {}, async (page, fake) => {
    fake.pause();
    await page.waitForSelector('#app[data-connection="broken"]', { timeout: 6000 });
    assert.equal(await word(page), 'unknown');
  });
});

test('without snapshots the page shows that it is waiting', async () => {
  const fake = await serve({ past: 0, every_ms: 60_000 });
  const { page, close } = await open(browser, fake.url, { settle: false });
  try {
    await page.waitForFunction(() =>
      /waiting for its first snapshot/.test(document.querySelector('#verdict .why')?.textContent ?? ''),
    );
    assert.equal(await word(page), 'unknown');
    assert.equal(await page.locator('.panel:not([data-state="waiting"])').count(), 0);
  } finally {
    await close();
    fake.close();
  }
});

test('the page can be used with the keyboard', async () => {
  await on({ playback: true }, {}, async (page) => {
    const [, last] = await cursor(page);
    for (const [key, at] of [
      ['ArrowRight', 1],
      ['ArrowRight', 2],
      ['ArrowLeft', 1],
      ['End', last],
      ['Home', 0],
    ]) {
      await page.keyboard.press(key);
      await page.waitForFunction((value) => Number(document.querySelector('input[type=range]').value) === value, at);
    }
    await page.keyboard.press('Shift+ArrowRight');
    await page.waitForFunction(() => Number(document.querySelector('input[type=range]').value) > 0);
    const before = (await cursor(page))[0];
    await page.keyboard.press(' ');
    await page.waitForFunction(
      (value) => Number(document.querySelector('input[type=range]').value) > value + 1,
      before,
    );
    await page.keyboard.press(' ');
    const paused = (await cursor(page))[0];
    await page.waitForTimeout(700);
    assert.equal((await cursor(page))[0], paused);
    await page.keyboard.press('End');
    await page.getByRole('link', { name: 'convergence' }).press('Enter');
    const reached = new Set();
    for (let step = 0; step < 120; step += 1) {
      await page.keyboard.press('Tab');
      reached.add(
        await page.evaluate(() => {
          const on = document.activeElement;
          const outlined =
            getComputedStyle(on).outlineStyle !== 'none' || on.id === 'open-file' || on === document.body;
          return `${on.closest('.panel, .card')?.id ?? on.closest('nav, header')?.className ?? ''}${outlined ? '' : ' WITHOUT A VISIBLE FOCUS'}`;
        }),
      );
    }
    for (const place of ['top', 'tabs', 'verdict', 'timebar', 'links', 'gateways', 'events'])
      assert.ok(reached.has(place), `${place} is reached by Tab: ${[...reached]}`);
    assert.deepEqual(
      [...reached].filter((place) => place.includes('WITHOUT')),
      [],
    );
  });
});

test('one of 2,000 workers is found and opened with keys, on a phone', async () => {
  await on({ gateways: 64, workers: 2000, past: 3 }, { width: 390, hash: '#/workers' }, async (page) => {
    await page.locator('#workers input').focus();
    await page.keyboard.type('w1999');
    await page.keyboard.press('Enter');
    await page.locator('.worker-details:focus').waitFor();
    assert.match(await text(page, '.worker-details'), /^w1999[\s\S]*Address[\s\S]*State/);
    assert.ok((await painted(page, '.worker-details canvas')) >= 2);
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth));
    await page.keyboard.press('Escape');
    await page.locator('#workers input:focus').waitFor();
  });
});

test('the first screen tells a healthy mesh, a lossy link, a slow network and a partition apart', async () => {
  const cases = [
    { grade: 'healthy', headline: /^All \d+ links are healthy$/ },
    {
      grade: 'lossy',
      headline: /^1 of \d+ links is losing packets$/,
      path: (from, to) => (from === 1 && to === 2 ? { loss_permille: 50 } : null),
    },
    { grade: 'slow', headline: /^All \d+ links are slow$/, path: () => ({ rtt_us: 80_000 }) },
    { grade: 'down', headline: /^\d+ of \d+ links are down$/, past: 25 },
  ];
  for (const gateways of [3, 32]) {
    for (const { grade, headline, path, past = 3 } of cases) {
      await on({ gateways, path, past, every_ms: 2500 }, { hash: '#/convergence' }, async (page) => {
        await page.getByRole('img', { name: headline }).waitFor();
        await page.waitForSelector(`.drawing g[data-grade="${grade}"]`);
        const { y, height } = await page.locator('#links .key', { hasText: grade }).boundingBox();
        assert.ok(y + height <= page.viewportSize().height, `${grade} with ${gateways} gateways`);
      });
    }
  }
});

test('every link of the matrix can be read as text', async () => {
  await on({ playback: true, gateways: 12 }, { hash: '#/convergence?t=33' }, async (page) => {
    await page.selectOption('#links select', 'gw-3');
    assert.equal(await page.locator('#links tbody tr').count(), 11);
    assert.match(await text(page, '#links tbody'), /^gw-3 ↔ gw-12\s+Down\s+gw-1 ↔ gw-3\s+0\.\d\sms\s+0\s%/);

    const row = await page.locator('.matrix .row-name', { hasText: /^gw-2$/ }).boundingBox();
    await page.mouse.move(row.x + row.width + 20, row.y + row.height / 2);
    assert.match(await page.getAttribute('.drawing', 'title'), /^gw-2 ↔ gw-1\nRound trip/);
  });
});

test('a click on a chart or an event moves the cursor', async () => {
  await on({ playback: true }, {}, async (page) => {
    await visit(page, 'convergence');
    const box = await page.locator('#propagation canvas').boundingBox();
    await page.mouse.click(box.x + box.width * 0.5, box.y + 10);
    await page.waitForFunction(() => Number(document.querySelector('input[type=range]').value) > 60);
    await page.locator('#events').scrollIntoViewIfNeeded();
    await page.locator('#events li button', { hasText: 'connected again' }).click();
    await page.waitForFunction(() => document.querySelector('.cursor-time').textContent.startsWith('40.00'));
    assert.equal(new URL(page.url()).hash, '#/convergence?t=40');
    await page.locator('#events input').fill('gw-2 replica ID');
    assert.equal(await page.locator('#events li button').count(), 1);
  });
});

test('the convergence page names the one of 64 gateways that is cut off, and its history moves the cursor', async () => {
  await on(
    { playback: true, snapshots: recorded({ gateways: 64, seconds: 30, every_ms: 2000 }) },
    { hash: '#/convergence?t=30' },
    async (page) => {
      const rows = page.locator('#gateways tbody tr');
      assert.match(await text(page, '.incident .where'), /^gw-64 on one side/);
      assert.match(await rows.first().innerText(), /^gw-64\s+Unreachable/);
      await page.getByRole('button', { name: 'Show the other 52 (52 in sync)' }).click();
      assert.equal(await rows.count(), 64);

      await page.locator('.history').first().click();
      await page.getByRole('img', { name: 'All 2016 links are healthy' }).waitFor();
    },
  );
});

test('a link restores the moment', async () => {
  await on({ playback: true }, { hash: '#t=30' }, async (page) => {
    await page.waitForFunction(() => document.querySelector('.cursor-time').textContent.startsWith('30.00'));
    assert.equal(await word(page), 'partitioned');
  });
});

test('earlier snapshots of a live stream are marked, and a key returns to the last one', async () => {
  await on({ past: 60 }, {}, async (page) => {
    await page.keyboard.press('Home');
    await page.waitForSelector('#verdict[data-past]');
    assert.match(await text(page, '#verdict .past'), /in the past/);
    assert.match(await text(page, '.now-chip'), /^now: /);
    const at = await text(page, '#verdict .past');
    await page.waitForTimeout(1500);
    assert.equal(await text(page, '#verdict .past'), at);
    await page.keyboard.press('l');
    await page.waitForSelector('#verdict:not([data-past])');
  });
});

test('recordings can be opened, and errors name the line', async () => {
  await on({}, {}, async (page) => {
    const snapshots = recorded({ seconds: 20 });
    await page.setInputFiles('#open-file', {
      name: 'bad.jsonl',
      mimeType: 'text/plain',
      buffer: Buffer.from(`${JSON.stringify(snapshots[0])}\nnonsense\n{}\n`),
    });
    await page.waitForFunction(() => /line 2: not JSON/.test(document.querySelector('.banner').textContent));
    await page.setInputFiles('#open-file', {
      name: 'incident.jsonl',
      mimeType: 'text/plain',
      buffer: Buffer.from(snapshots.map((snapshot) => JSON.stringify(snapshot)).join('\n')),
    });
    await page.waitForSelector('#app[data-connection="playback"]');
    assert.match(await text(page, '.top .label'), /incident\.jsonl/);
    assert.deepEqual(await cursor(page), [0, 39]);
    assert.equal(await page.locator('.live').isVisible(), false);
    const data = await page.evaluateHandle(
      (lines) => {
        const transfer = new DataTransfer();
        transfer.items.add(new File([lines], 'dropped.jsonl'));
        return transfer;
      },
      snapshots
        .slice(0, 10)
        .map((snapshot) => JSON.stringify(snapshot))
        .join('\n'),
    );
    await page.dispatchEvent('body', 'drop', { dataTransfer: data });
    await page.waitForFunction(() => /dropped\.jsonl/.test(document.querySelector('.top .label').textContent));
  });
});

test('recordings from earlier releases play', async () => {
  for (const [release, incident] of [
    ['a3c09970', /clock/],
    ['0.1.0', /w2/],
  ]) {
    await on({}, {}, async (page) => {
      const file = new URL(`../../e2e/tests/released/${release}/recording.jsonl`, import.meta.url);
      await page.setInputFiles('#open-file', fileURLToPath(file));
      await page.waitForSelector('#app[data-connection="playback"]');
      await page.keyboard.press('End');
      await page.locator('.incident', { hasText: incident }).first().waitFor();
    });
  }
});

test('colours follow the system, and can be chosen', async () => {
  for (const scheme of ['light', 'dark']) {
    await on({}, { scheme }, async (page) => {
      const back = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
      const system = await back();
      await page.selectOption('.theme', scheme === 'light' ? 'dark' : 'light');
      assert.notEqual(await back(), system);
    });
  }
});

test('a live page folds the playback controls away until they are needed', async () => {
  await on({}, {}, async (page) => {
    const bar = page.locator('.timebar');
    const toggle = page.getByRole('button', { name: 'History', exact: true });
    assert.equal(await bar.isVisible(), false);
    await page.keyboard.press('Home');
    await bar.waitFor();

    await toggle.click();
    await page.waitForSelector('#verdict:not([data-past])');
    assert.equal(await bar.isVisible(), false);
    await toggle.click();
    await bar.waitFor();
  });
});

test('a panel without data is hidden until it has some', async () => {
  const snapshots = recorded({ seconds: 20 });
  snapshots.slice(0, -1).forEach((snapshot) => {
    snapshot.models = [];
  });
  await on({ playback: true, snapshots }, {}, async (page) => {
    assert.equal(await page.locator('#models').isVisible(), false);
    await page.keyboard.press('End');
    await page.waitForSelector('#models[data-state="ok"]');
  });
});

test('nothing is drawn while the page is hidden', async () => {
  await on({ gateways: 8 }, {}, async (page) => {
    const drawn = await page.evaluate(async () => {
      let count = 0;
      const { clearRect } = CanvasRenderingContext2D.prototype;
      CanvasRenderingContext2D.prototype.clearRect = function clear(...box) {
        count += 1;
        return clearRect.apply(this, box);
      };
      const wait = (ms) =>
        new Promise((resolve) => {
          setTimeout(resolve, ms);
        });
      const hide = (value) => {
        Object.defineProperty(document, 'hidden', { value, configurable: true });
        document.dispatchEvent(new Event('visibilitychange'));
      };
      hide(true);
      await wait(300);
      count = 0;
      await wait(2500);
      const hidden = count;
      hide(false);
      await wait(500);
      return [hidden, count];
    });
    assert.equal(drawn[0], 0, 'nothing is drawn while the page is hidden');
    assert.ok(drawn[1] > 3, 'all of it is drawn when the page is looked at again');
  });
});
