// Browser tests on a phone: touching a chart, the runbook, and the plain page.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { serve } from '../tools/fake.mjs';
import { launch, open } from './browser.mjs';
import { Fleet } from './fleet.mjs';

const PHONE = { width: 390, height: 800, touch: true };

let browser;
let fake;
before(async () => {
  browser = await launch();
  fake = await serve({ past: 15 });
});
after(async () => {
  await browser?.close();
  fake?.close();
});

const fitsScreen = (page) => page.evaluate((width) => document.documentElement.scrollWidth <= width, PHONE.width);

test('a swipe over a chart stays live, and a tap goes back in time', async () => {
  const { page, close } = await open(browser, fake.url, PHONE);
  const session = await page.context().newCDPSession(page);
  const chart = page.locator('#rate .plot');

  for (const [dx, dy] of [
    [0, -20],
    [-20, 0],
  ]) {
    await chart.scrollIntoViewIfNeeded();
    const { y } = await chart.boundingBox();
    for (let step = 0; step < 5; step += 1) {
      const touchPoints = [{ x: 250 + step * dx, y: y + 90 + step * dy }];
      await session.send('Input.dispatchTouchEvent', { type: step === 0 ? 'touchStart' : 'touchMove', touchPoints });
    }
    await session.send('Input.dispatchTouchEvent', { type: 'touchEnd', touchPoints: [] });
    await page.waitForTimeout(500);
    assert.equal(await page.getAttribute('#serving', 'data-past'), null);
  }

  await chart.tap();
  await page.waitForSelector('#serving[data-past]');
  await close();
});

test('the runbook fits, and has the theme of the dashboard', async () => {
  const { page, wrong, close } = await open(browser, fake.url, PHONE);
  await page.selectOption('.theme', 'dark');
  await page.goto(`${fake.url}assets/runbook.html`);

  assert.ok(await fitsScreen(page));
  assert.equal(await page.evaluate(() => getComputedStyle(document.body).color), 'rgb(255, 255, 255)');
  assert.deepEqual(
    wrong.filter((line) => !line.includes('404')),
    [],
  );
  await close();
});

test('the plain page fits without zooming out', async () => {
  const fleet = await Fleet.start({ gateways: 1, workers: 1 });
  try {
    const context = await browser.newContext({ viewport: PHONE, isMobile: true, javaScriptEnabled: false });
    const page = await context.newPage();
    await page.goto(`${fleet.gateways[0].admin}plain`);

    assert.match(await page.innerText('pre'), /^requests:/);
    assert.ok(await fitsScreen(page));
    await context.close();
  } finally {
    await fleet.stop();
  }
});
