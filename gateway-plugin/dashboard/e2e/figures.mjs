// Compares the page's figures with what a client has sent and received: streams and whole responses, for two models and
// two tenants. One tenant is rate limited.
//
// `ENGINES=URL,URL` replaces the simulated workers with real engines that serve different models.
import assert from 'node:assert/strict';
import { test } from 'node:test';

import { launch, open, visit } from './browser.mjs';
import { Fleet, pause } from './fleet.mjs';

const TENANTS = ['free', 'limited'];
/** The figures cover one minute, and the load must have been steady for that long. */
const LOAD_MS = 68_000;
const INTERVAL_MS = 250;
const OUTPUT_TOKENS = 8;
const ENGINES = process.env.ENGINES?.split(',') ?? [];

function prepare(fleet) {
  fleet.workers.forEach(({ args }, at) => args.splice(args.indexOf('demo'), 1, `model-${at}`));
  fleet.workers.push(...ENGINES.map((url) => ({ entry: `{ url = "${url}" }` })));
  for (const { args } of fleet.gateways) args.splice(args.indexOf('--model'), 2);
  fleet.settings[0] = fleet.settings[0].replace('name = "limited"', 'name = "limited", max_requests = 1');
}

/** Sends one request, and returns what the client saw. */
async function send(fleet, number, tenant, model) {
  const stream = number % 4 < 2;
  const body = {
    messages: [
      { role: 'user', content: `${'Read this first. '.repeat(30)} Question ${number}: ${'why? '.repeat(200)}` },
    ],
    max_tokens: OUTPUT_TOKENS,
    ignore_eos: true,
    stream,
    ...(stream && { stream_options: { include_usage: true } }),
    model,
  };
  const sent_ms = performance.now();
  const response = await fetch(`${fleet.gateways[0].base}v1/chat/completions`, {
    method: 'POST',
    headers: { 'content-type': 'application/json', authorization: `Bearer ${fleet.key(tenant)}` },
    body: JSON.stringify(body),
  });

  // The gateway sends the headers with the first token.
  const ttft_ms = stream && response.ok ? performance.now() - sent_ms : null;
  const documents = (await response.text()).split('\n').filter((line) => line.includes('"prompt_tokens"'));
  const usage = response.ok ? JSON.parse(documents.at(-1).replace(/^data: /, '')).usage : null;
  return { tenant, model, status: response.status, ended_ms: performance.now(), ttft_ms, usage };
}

/** Keeps sending requests, and adds their results to `seen`. Each pair of the limited tenant exceeds its limit. */
async function load(fleet, models, seen, signal) {
  const pending = [];
  for (let number = 0; !signal.aborted; number += 1) {
    const request = (tenant, model) => send(fleet, number, tenant, model).then((result) => seen.push(result));
    pending.push(request('free', models[number % 2]));
    if (number % 3 === 0)
      pending.push(
        request('limited', models[0]),
        pause(20).then(() => request('limited', models[1])),
      );
    await pause(INTERVAL_MS);
  }
  await Promise.all(pending);
}

const sum = (results, value) => results.reduce((total, result) => total + value(result), 0);

function expectedFigures(results) {
  const served = results.filter(({ usage }) => usage);
  const ttfts_ms = served.flatMap(({ ttft_ms }) => ttft_ms ?? []).sort((one, other) => one - other);
  const cached = sum(served, ({ usage }) => usage.prompt_tokens_details?.cached_tokens ?? 0);
  return {
    rate: results.length / 60,
    limited: (100 * results.filter(({ status }) => status === 429).length) / results.length,
    cached: (100 * cached) / sum(served, ({ usage }) => usage.prompt_tokens),
    ttft: ttfts_ms[Math.floor(ttfts_ms.length / 2)],
    output: sum(served, ({ usage }) => usage.completion_tokens) / 60,
  };
}

function assertClose(name, text, expected, tolerance) {
  const shown = parseFloat(text) * (/\ss$/.test(text) ? 1000 : 1);
  console.log(`    ${name}: page ${text}, client ${expected.toFixed(2)}`);
  assert.ok(Math.abs(shown - expected) <= tolerance, name);
}

test('the figures on the page are those of the client', async () => {
  const browser = await launch();
  const workers = ENGINES.length > 0 ? 0 : 2;
  const fleet = await Fleet.start({ gateways: 2, workers, keys: TENANTS, cache_tokens: 100_000, prepare });
  const stop = new AbortController();
  let loading;
  try {
    const headers = { authorization: `Bearer ${fleet.key('free')}` };
    const { data } = await (await fetch(`${fleet.gateways[0].base}v1/models`, { headers })).json();
    const models = data.map(({ id }) => id);
    const seen = [];
    loading = load(fleet, models, seen, stop.signal);
    await pause(LOAD_MS);

    // The other gateway knows the requests only through the mesh.
    const { page } = await open(browser, fleet.gateways[1].admin, { width: 1280 });
    const lastMinute = seen.filter(({ ended_ms }) => ended_ms > performance.now() - 60_000);
    const { output } = expectedFigures(lastMinute);
    assertClose('output tokens', await page.innerText('#output .fact dd'), output, 0.04 * output);

    await visit(page, 'tenants');
    for (const tenant of TENANTS) {
      for (const model of models) {
        const row = page.locator('#tenants tbody tr', { hasText: `${tenant}${model}` });
        const results = lastMinute.filter((result) => result.tenant === tenant && result.model === model);
        const expected = expectedFigures(results);
        const tolerances = { rate: 0.15, limited: 10, cached: 3, ttft: 15 + 0.2 * expected.ttft };

        for (const [column, tolerance] of Object.entries(tolerances)) {
          // A model that is nearly always throttled has too few responses for these figures.
          if (expected.limited > 50 && ['cached', 'ttft'].includes(column)) continue;
          const text = await row.locator(`.c-${column}`).innerText();
          assertClose(`${tenant}, ${model}, ${column}`, text, expected[column], tolerance);
        }
      }
    }
    assert.ok(lastMinute.some(({ status }) => status === 429));
  } finally {
    stop.abort();
    await loading;
    await fleet.stop();
    await browser.close();
  }
});
