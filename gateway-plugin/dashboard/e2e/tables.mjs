// Browser tests for URL routing and the worker, tenant and request pages, using generated snapshots.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { serve } from '../tools/fake.mjs';
import { launch, open, visit } from './browser.mjs';

let browser;
before(async () => {
  browser = await launch();
});
after(async () => {
  await browser?.close();
});

async function on(options, hash, body) {
  const fake = await serve(options);
  const { page, wrong, close } = await open(browser, fake.url + hash);
  try {
    await body(page);
    assert.deepEqual(
      wrong.filter((line) => !line.includes('404')),
      [],
    );
  } finally {
    await close();
    fake.close();
  }
}

const names = (page) => page.locator('.data tbody th').allInnerTexts();
const shows = (page, selector, hasText) => page.locator(selector, { hasText }).first().waitFor({ timeout: 5000 });

test('a change of the page keeps the time, and the back button restores both', async () => {
  await on({ playback: true }, '#/workers?t=30', async (page) => {
    await visit(page, 'tenants');
    assert.equal(new URL(page.url()).hash, '#/tenants?t=30');
    const earlier = await page.locator('tbody').innerText();
    await page.keyboard.press('End');
    await shows(page, '.cursor-time', '90.00');
    assert.notEqual(await page.locator('tbody').innerText(), earlier);
    await page.goBack();
    await shows(page, '.tabs [aria-current]', 'workers');
    await shows(page, '.cursor-time', '30.00');
  });
});

test('workers are sorted by keyboard, with unknown values last', async () => {
  await on({ playback: true }, '#/workers', async (page) => {
    for (const [direction, order] of [
      ['descending', 'w4,w3,w2,w1,w0,w5'],
      ['ascending', 'w0,w1,w2,w3,w4,w5'],
    ]) {
      await page.locator('.c-ttft button').press('Enter');
      assert.equal(await page.getAttribute('th.c-ttft', 'aria-sort'), direction);
      assert.equal((await names(page)).join(), order);
    }
    await shows(page, '.c-state', '10× slower');
  });
});

test('sorting covers the workers that the snapshot lacks', async () => {
  await on({ workers: 2000, past: 3 }, '#/workers', async (page) => {
    await page.locator('.c-ttft button').click();
    await shows(page, '.toolbar', '64 of 2000 workers are listed: those with the highest TTFT');
    assert.equal((await names(page))[0], 'w1999');
  });
});

test('the tenant with the lowest cache hit rate shows where its prompts differ', async () => {
  await on({ tenants: 5000 }, '#/tenants', async (page) => {
    await page.locator('.c-cached button').press(' ');
    await shows(page, 'tbody tr:first-child', /^support-bot.*evicted.*81\s%, near token 64/);
    await shows(page, '#tenants', '4936 others');
  });
});

test('pages without data give the reason', async () => {
  await on({ playback: true, tenants: 0, workers: 0 }, '', async (page) => {
    for (const [name, reason] of [
      ['workers', 'no workers'],
      ['tenants', '[[keys]]'],
      ['requests', 'needs a live gateway'],
    ]) {
      await visit(page, name);
      await shows(page, '.empty', reason);
    }
  });
});

test('requests are listed, explained and looked up, and their IDs are only text', async () => {
  await on({}, '#/requests', async (page) => {
    await page.locator('tbody button').nth(1).press('Enter');
    await shows(page, '.explanation', '<img src=x>/?#');
    assert.equal(await page.locator('img').count(), 0);
    await page.keyboard.press('Escape');
    await shows(page, 'button:focus', '<img');
    await page.selectOption('#requests select', 'slow');
    await shows(page, 'tbody th', 'slow-');
    await page.locator('#requests input').fill('unknown');
    await page.keyboard.press('Enter');
    await shows(page, '.explanation', 'No gateway has');
  });
});

test('requests are polled at most every 5 s, and only while they are shown', async () => {
  await on({ every_ms: 200 }, '', async (page) => {
    let polls = 0;
    page.on('request', (request) => {
      polls += Number(request.url().includes('api/requests'));
    });
    await visit(page, 'requests');
    await page.waitForTimeout(1500);
    await visit(page, 'tenants');
    await page.waitForTimeout(5000);
    assert.equal(polls, 1);
  });
});

test('failures show their status and error as text, even without a routing decision', async () => {
  await on({}, '#/requests', async (page) => {
    await page.selectOption('#requests select', 'failed');
    await shows(page, 'tbody tr', /^failed-.*rejected 404 model_not_found <img/);
    await page.locator('tbody button').first().click();
    await shows(page, '.explanation', 'failed-');
    assert.equal(await page.locator('img').count(), 0);
  });
});
