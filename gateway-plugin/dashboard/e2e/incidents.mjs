// Tests the overview with five real gateways under light load. It must report each fault in time, and must not report
// routine changes as incidents. Each case has its own fleet, so a failure does not affect the others.
//
// `CASES=partition,outage` selects cases by name. `SHOTS=DIR` saves a screenshot of each fault as 1.png to 10.png, so
// that the file name does not reveal the cause.
import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';

import { launch, open, until } from './browser.mjs';
import { FAULTS } from './faults.mjs';
import { Fleet, pause } from './fleet.mjs';

const NAMED_MS = 10_000;
const SETTLED_MS = 30_000;
/** Tolerance for an incident's start time. Gateways notice a problem only after a timeout or a check. */
const SINCE_ERROR_MS = 6000;
/** How long to watch for a flapping verdict after the fault has healed. */
const AFTERWARDS_MS = 2000;
/** Long enough for any incident that a fleet change might cause to appear. */
const QUIET_MS = 7000;
const SCREEN = { width: 1280, height: 800 };
const ROLLOUT = 'rollout';

const names = [...FAULTS.map(({ name }) => name), ROLLOUT];
const selected = process.env.CASES?.split(',') ?? names;
for (const name of selected) assert.ok(names.includes(name), `there is no case ${name}, only ${names.join(', ')}`);

let browser;
before(async () => {
  browser = await launch();
});
after(async () => {
  await browser?.close();
});

for (const [at, fault] of FAULTS.entries()) {
  if (selected.includes(fault.name))
    test(`${fault.name}: the first screen names the fault`, () =>
      withFleet(fault, (fleet, page) => check(fault, at + 1, fleet, page)));
}
if (selected.includes(ROLLOUT))
  test(`${ROLLOUT}: a rolling restart and a scale-up cause no incident`, () => withFleet({}, rollout));

/** Runs `body` with a healthy fleet under load, and the page of its first gateway. */
async function withFleet({ fleet: options, prepare }, body) {
  const fleet = await Fleet.start({ gateways: 5, cache_tokens: 6000, ...options, prepare });
  try {
    fleet.talk(5);
    const { page, close } = await open(browser, fleet.gateways[0].admin, SCREEN);
    try {
      await until(
        page,
        'a healthy start',
        performance.now() + SETTLED_MS,
        (shown) =>
          isGood(shown) && shown.incidents.length === 0 && shown.reason === '5 gateways agree' && fleet.answered >= 10,
      );
      await body(fleet, page);
    } finally {
      await close();
    }
  } finally {
    await fleet.stop();
  }
}

async function check(fault, number, fleet, page) {
  await recordVerdicts(page);
  const injected_ms = Date.now();
  await fault.inject(fleet);
  // A misconfiguration takes effect when its gateway starts.
  const start_ms = Math.max(injected_ms, ...fleet.gateways.map(({ started_ms }) => started_ms));
  const start = performance.now() - (Date.now() - start_ms);
  const seconds = (from) => `${((performance.now() - from) / 1000).toFixed(1)} s`;
  let took_ms;
  // Wait beyond the deadline, so that a failure can say how late the incident was.
  const named = await until(page, 'the incident', start + 2 * NAMED_MS, (shown) => isNamed(fault, shown)).finally(
    async () => {
      took_ms = performance.now() - start;
      if (process.env.SHOTS) await page.screenshot({ path: `${process.env.SHOTS}/${number}.png` });
    },
  );
  console.log(
    `    ${fault.name}: named after ${(took_ms / 1000).toFixed(1)} s: ${named.incidents.map(({ what, where }) => `${what} [${where}]`).join('; ')}`,
  );
  if (fault.otherSide !== undefined) await checkOtherSide(fault, fleet.gateways[fault.otherSide], start);
  const { incidents } = await (await fetch(`${fleet.gateways[0].admin}api/snapshot`)).json();

  const healing = performance.now();
  await fault.heal(fleet);
  // Other incidents can report for a minute that a gateway was stalled.
  await until(
    page,
    'healing',
    healing + SETTLED_MS,
    (shown) =>
      isGood(shown) &&
      shown.reason === '5 gateways agree' &&
      !shown.incidents.some(({ kind }) => kind in fault.incidents),
  );
  const healed = seconds(healing);
  await pause(AFTERWARDS_MS);
  const verdicts = await page.evaluate(() => globalThis.verdicts);
  console.log(
    `    ${fault.name}: healed after ${healed}; ${Object.values(verdicts)
      .map((words) => words.join(' → '))
      .join('; ')}`,
  );

  assert.ok(took_ms <= NAMED_MS, `it was named after ${Math.round(took_ms)} ms`);
  assert.deepEqual(
    named.incidents.map(({ kind }) => kind),
    Object.keys(fault.incidents),
    'one incident for each cause, the worst first',
  );
  for (const { kind, since_ms } of incidents)
    assert.ok(
      Math.abs(since_ms - start_ms) <= SINCE_ERROR_MS,
      `${kind} began ${since_ms - start_ms} ms after the fault`,
    );
  for (const [id, words] of Object.entries(verdicts)) {
    // An outage is "failing" until all gateways have confirmed it.
    const states = words.filter((word, at) => word !== 'failing' || words[at + 1] !== 'outage');
    assert.ok(states.length <= (fault[id] ? 3 : 1), `${id} changed too often: ${words.join(' → ')}`);
  }
}

async function checkOtherSide(fault, gateway, start) {
  const { page, close } = await open(browser, gateway.admin, SCREEN);
  try {
    const { incidents } = await until(page, `the incident at ${gateway.name}`, start + NAMED_MS, (shown) =>
      hasIncidents(fault, shown),
    );
    console.log(
      `    ${fault.name}: at ${gateway.name}: ${incidents.map(({ what, where }) => `${what} [${where}]`).join('; ')}`,
    );
    assert.deepEqual(
      incidents.map(({ kind }) => kind),
      Object.keys(fault.incidents),
    );
  } finally {
    await close();
  }
}

async function rollout(fleet) {
  const seen = { snapshots: 0, incidents: new Set() };
  const streams = fleet.gateways.map((gateway) => watch(gateway, seen));
  for (const gateway of fleet.gateways) {
    await fleet.restart(gateway);
    streams.push(watch(gateway, seen));
    await pause(1000);
  }
  // Gateways list new workers before their engines listen, as with pods that load a model.
  const added = [await fleet.addWorker(), await fleet.addWorker()];
  await fleet.reload();
  await pause(QUIET_MS);
  await Promise.all(added.map((worker) => fleet.startWorker(worker)));
  await pause(QUIET_MS);
  const last = await (await fetch(`${fleet.gateways[0].admin}api/snapshot`)).json();
  const { answered, failed } = fleet;
  await fleet.stop();
  const counts = await Promise.all(streams);
  console.log(`    ${ROLLOUT}: ${seen.snapshots} snapshots, ${answered} requests answered, ${failed} failed`);
  assert.deepEqual([...seen.incidents], []);
  assert.ok(
    counts.every((count) => count > 0),
    `snapshots of each process: ${counts}`,
  );
  assert.deepEqual(
    [last.serving.word, last.verdict.word, last.verdict.seen, last.models[0].eligible_workers, failed],
    ['served', 'converged', 5, 5, 0],
  );
}

/** Collects the incidents from a gateway's snapshots until it exits. Returns the number of snapshots. */
async function watch(gateway, seen) {
  let [text, count] = ['', 0];
  try {
    const { body } = await fetch(`${gateway.admin}api/snapshots?after=0`);
    for await (const chunk of body.pipeThrough(new TextDecoderStream())) {
      const lines = (text + chunk).split('\n');
      text = lines.pop();
      for (const line of lines.filter((of) => of.startsWith('data:'))) {
        for (const { kind, what } of JSON.parse(line.slice('data:'.length)).incidents ?? [])
          seen.incidents.add(`${gateway.name}: ${kind}: ${what}`);
        count += 1;
      }
    }
  } catch (error) {
    // `fetch` reports a closed connection as a TypeError.
    if (!(error instanceof TypeError)) throw error;
  }
  seen.snapshots += count;
  return count;
}

const isGood = ({ serving, verdict }) => serving === 'served' && verdict === 'converged';
const isNamed = (fault, shown) =>
  hasIncidents(fault, shown) &&
  shown.serving === (fault.serving ?? 'served') &&
  shown.verdict === (fault.verdict ?? 'converged');

function hasIncidents(fault, { incidents }) {
  const isComplete = ({ what, since, effect, action, isOnScreen }) =>
    isOnScreen && (fault.what ?? /\w/).test(what) && /^\d\d:\d\d:\d\d/.test(since) && effect !== '' && action !== '';
  return Object.entries(fault.incidents).every(([kind, place]) =>
    incidents.some((incident) => incident.kind === kind && place.test(incident.where) && isComplete(incident)),
  );
}

/** Records every value that the two verdicts take in the page's `globalThis.verdicts`. */
const recordVerdicts = (page) =>
  page.evaluate(() => {
    globalThis.verdicts = {};
    for (const id of ['serving', 'verdict']) {
      const card = document.getElementById(id);
      globalThis.verdicts[id] = [card.dataset.word];
      new MutationObserver(() => globalThis.verdicts[id].push(card.dataset.word)).observe(card, {
        attributeFilter: ['data-word'],
      });
    }
  });
