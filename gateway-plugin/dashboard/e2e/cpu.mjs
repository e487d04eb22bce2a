// Measures the CPU time of each page with a large generated fleet.
//
// This test drives Chromium directly, because Playwright's network inspection copies every snapshot to the debugger.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import { setTimeout as pause } from 'node:timers/promises';

import { serve } from '../tools/fake.mjs';
import { ARGS, CHROMIUM, PAGES } from './browser.mjs';

/** The number of snapshots needed to fill the displayed time range. */
const PAST = 180;

test(
  'each page needs at most 5 % of a core with 64 gateways, 2,000 workers and 5,000 tenants',
  { timeout: 180_000 },
  async (context) => {
    const fake = await serve({ gateways: 64, workers: 2000, tenants: 5000, models: 32, past: PAST });
    context.after(fake.close);
    const send = launch(context);
    const { targetId } = await send('Target.createTarget', { url: fake.url });
    const { sessionId } = await send('Target.attachToTarget', { targetId, flatten: true });
    const evaluate = async (expression) => (await send('Runtime.evaluate', { expression }, sessionId))?.result.value;
    const drawn = () => evaluate('Number(document.querySelector("input[type=range]")?.max)');
    const metrics = async () =>
      Object.fromEntries(
        (await send('Performance.getMetrics', {}, sessionId)).metrics.map(({ name, value }) => [name, value]),
      );
    while (!((await drawn()) >= PAST)) await pause(500);
    await send('Performance.enable', {}, sessionId);
    const shares = [];
    for (const name of PAGES) {
      await evaluate(`location.hash = '#/${name}'`);
      await pause(3000);
      const [first, one] = [await drawn(), await metrics()];
      await pause(15_000);
      const two = await metrics();
      assert.ok((await drawn()) >= first + 10, 'the page keeps drawing');
      // Process CPU time includes the garbage collection and rasterization threads.
      shares.push((100 * (two.ProcessTime - one.ProcessTime)) / (two.Timestamp - one.Timestamp));
      console.log(`    ${name}: ${shares.at(-1).toFixed(1)} % of a core`);
    }
    assert.ok(Math.max(...shares) <= 5);
  },
);

/** Starts Chromium for one test. Returns a function that sends one DevTools command at a time. */
function launch(context) {
  const profile = mkdtempSync(join(tmpdir(), 'covey-cpu-'));
  const args = [
    ...ARGS,
    '--headless',
    '--window-size=1440,1000',
    '--remote-debugging-pipe',
    `--user-data-dir=${profile}`,
  ];
  const child = spawn(CHROMIUM, args, { stdio: ['ignore', 'ignore', 'ignore', 'pipe', 'pipe'] });
  const exited = once(child, 'exit');
  context.after(async () => {
    child.kill();
    await exited;
    rmSync(profile, { recursive: true, force: true, maxRetries: 5 });
  });
  let [rest, id, respond] = ['', 0, null];
  child.stdio[4].on('data', (data) => {
    const messages = (rest + data).split('\0');
    rest = messages.pop();
    const response = messages.map((text) => JSON.parse(text)).find((message) => message.id === id);
    if (response) respond(response.result);
  });
  return (method, params, sessionId) =>
    new Promise((resolve) => {
      id += 1;
      respond = resolve;
      child.stdio[3].write(`${JSON.stringify({ id, method, params, sessionId })}\0`);
    });
}
