// Faults for a five-gateway fleet. Each defines how it is healed, and what the dashboard on gw-1 must show.
//
// - `fleet` holds options for `Fleet.start`, and `prepare` modifies the fleet before its processes start.
// - `incidents` lists the expected kinds in order, each with a pattern for its location. No others may appear.
// - `serving` and `verdict` are the expected verdicts, if the fault changes them.
import { randomBytes } from 'node:crypto';
import { readFileSync } from 'node:fs';

import { Dns } from './dns.mjs';

export const FAULTS = [
  {
    name: 'partition',
    incidents: { partition: /gw-4.*gw-5.*gw-1/ },
    verdict: 'partitioned',
    inject: (fleet) => fleet.switch.isolate(3, 4),
    heal: (fleet) => fleet.switch.heal(),
  },
  {
    name: 'cut-pair',
    incidents: { pair_cut: /^gw-2 ↔ gw-3$/ },
    verdict: 'partitioned',
    inject: (fleet) => fleet.switch.cut(1, 2),
    heal: (fleet) => fleet.switch.heal(),
  },
  {
    name: 'dead-worker',
    incidents: { worker_down: /^w1\b/ },
    inject: (fleet) => fleet.workers[1].process.kill(),
    heal: (fleet) => fleet.startWorker(fleet.workers[1]),
  },
  {
    name: 'outage',
    incidents: { no_worker: /w0.*w1.*w2/, gateway_silent: /^gw-4$/ },
    serving: 'outage',
    verdict: 'degraded',
    inject: (fleet) => Promise.all([...fleet.workers, fleet.gateways[3]].map(({ process }) => process.kill())),
    async heal(fleet) {
      await Promise.all(fleet.workers.map((worker) => fleet.startWorker(worker)));
      await fleet.startGateway(fleet.gateways[3]);
    },
  },
  {
    name: 'stalled-gateway',
    incidents: { gateway_silent: /^gw-2$/ },
    verdict: 'degraded',
    inject: (fleet) => fleet.gateways[1].process.child.kill('SIGSTOP'),
    heal: (fleet) => fleet.gateways[1].process.child.kill('SIGCONT'),
  },
  {
    name: 'wrong-secret',
    // A rejected gateway cannot authenticate its name, so the others may know only its address.
    incidents: { refused: /gw-5|127\.0\.0\.1:\d+/ },
    what: /secret/,
    verdict: 'degraded',
    otherSide: 4,
    inject: (fleet) =>
      fleet.restart(fleet.gateways[4], { secret: fleet.file('other-secret', randomBytes(32).toString('base64')) }),
    heal: (fleet) => fleet.restart(fleet.gateways[4], { secret: fleet.secret }),
  },
  {
    name: 'wrong-block-size',
    incidents: { settings_differ: /^gw-4$/ },
    what: /block_bytes.*128/,
    verdict: 'degraded',
    inject: (fleet) => fleet.restart(fleet.gateways[3], { settings: ['block_bytes = 128'] }),
    heal: (fleet) => fleet.restart(fleet.gateways[3], { settings: [] }),
  },
  {
    name: 'failed-discovery',
    incidents: { discovery_failed: /gateways|gw-\d/ },
    what: /engines\.covey\.test/,
    async prepare(fleet) {
      fleet.dns = await Dns.start();
      fleet.settings.push(`dns_server = "${fleet.dns.address}"`);
      fleet.workers[2].entry = `{ url = "http://engines.covey.test:${fleet.workers[2].port}", discover = "dns" }`;
    },
    inject: (fleet) => {
      fleet.dns.fails = true;
    },
    heal: (fleet) => {
      fleet.dns.fails = false;
    },
  },
  {
    name: 'failed-self-check',
    fleet: { events: true, cache_tokens: 100_000, decode_step_ms: 1 },
    incidents: { self_check_failed: /demo/ },
    prepare(fleet) {
      for (const worker of fleet.workers) worker.args.push('--tokenizer', tokenizer(fleet, 'engine', ''));
      fleet.settings = usesTokenizer(tokenizer(fleet, 'engine', ''));
    },
    inject: (fleet) => fleet.reload(usesTokenizer(tokenizer(fleet, 'other', 'Today is Monday. '))),
    heal: (fleet) => fleet.reload(usesTokenizer(tokenizer(fleet, 'engine', ''))),
  },
];

const usesTokenizer = (path) => [`tokens.tokenizers = { "*" = ${JSON.stringify(path)} }`];

/** Writes the files of a small model whose chat template starts with `prefix`. Returns their directory. */
function tokenizer(fleet, name, prefix) {
  const cases = JSON.parse(readFileSync(new URL('../../tests/tokens/cases.json', import.meta.url), 'utf8'));
  const model = cases.models.find((of) => of.name === 'chatml');
  fleet.file(`${name}/tokenizer.json`, JSON.stringify(cases.tokenizers[model.tokenizer]));
  const path = fleet.file(
    `${name}/tokenizer_config.json`,
    JSON.stringify({ ...model.config, chat_template: prefix + model.config.chat_template }),
  );
  return path.slice(0, path.lastIndexOf('/'));
}
