// Browser tests with real gateways: a restart, a frozen gateway and an outage, and the explanation of rejected requests.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { launch, open, until } from './browser.mjs';
import { Fleet, pause } from './fleet.mjs';

const within = (ms) => performance.now() + ms;

let browser;
let fleet;
before(async () => {
  browser = await launch();
  fleet = await Fleet.start();
  fleet.talk(8, 200);
});
after(async () => {
  await browser?.close();
  await fleet?.stop();
});

async function on(hash, body) {
  const { page, close } = await open(browser, fleet.gateways[0].admin + hash, { height: 2000 });
  try {
    await body(page);
  } finally {
    await close();
  }
}

/** Sends a request to the second gateway, and returns its ID. */
async function send(body, status) {
  const response = await fetch(`${fleet.gateways[1].base}v1/completions`, { method: 'POST', body });
  await response.text();
  assert.equal(response.status, status);
  return response.headers.get('x-request-id');
}

async function explain(page, id) {
  await page.fill('#requests input', id);
  await page.keyboard.press('Enter');
  await page.waitForFunction(() => !document.querySelector('.explanation').textContent.startsWith('Querying'));
  return page.innerText('.explanation');
}

test('after a restart, the request rate is unknown and then right', async () => {
  await pause(12_000);
  await on('', async (page) => {
    const shownRate = async () => parseFloat(await page.innerText('#rate .fact dd'));
    const usual = await shownRate();
    await fleet.restart(fleet.gateways[0]);

    const rates = [];
    for (const end = within(12_000); performance.now() < end; await pause(250)) rates.push(await shownRate());
    assert.ok(rates.some(Number.isNaN) && !Number.isNaN(rates.at(-1)), `${rates}`);
    assert.ok(!rates.some((rate) => rate < 0.6 * usual), `${usual}, then ${rates}`);
  });
});

test('a frozen gateway has one colour, and a search names it', async () => {
  const frozen = fleet.gateways[2];
  frozen.isReady = false;
  frozen.process.child.kill('SIGSTOP');
  try {
    await on('#/convergence', async (page) => {
      await until(page, 'the verdict', within(30_000), ({ verdict }) => verdict === 'degraded');
      await page.waitForSelector('#gateways tr[data-word="degraded"]');
      assert.equal(await page.locator('#gateways tr[data-word="partitioned"]').count(), 0);
    });
    await on('#/requests', async (page) => assert.match(await explain(page, 'r-1'), /no response from\s+gw-3/));
  } finally {
    frozen.process.child.kill('SIGCONT');
  }
});

test('when all workers die, no snapshot contradicts itself, and rejected requests are explained', async () => {
  const invalid = await send('{"model": "demo", "prompt": "x", "max_tokens": 0}', 400);
  await on('', async (page) => {
    await until(page, 'recovery', within(30_000), ({ verdict }) => verdict === 'converged');
    for (const worker of fleet.workers) await worker.process.kill();

    await until(page, 'the outage', within(30_000), ({ serving, incidents }) => {
      assert.ok(serving !== 'served' || !incidents.some(({ kind }) => kind === 'no_worker'));
      return serving === 'outage';
    });
    await pause(12_000);
    assert.doesNotMatch(await page.innerText('#events'), /ended:.*down/);
    assert.deepEqual(await page.locator('#ttft .fact dd').allInnerTexts(), ['–', '–']);
  });

  const rejected = await send('{"model": "demo", "prompt": "x"}', 503);
  await on('#/requests', async (page) => {
    assert.match(await explain(page, rejected), /^result\s+status 503[^]*no_worker[^]*gw-2[^]*demo/);
    assert.match(await explain(page, invalid), /^result\s+status 400, failed[^]*Score/);
  });
});
