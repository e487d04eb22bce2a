// Starts workers and gateways, connected by a switch, and sends conversations.
import { spawn } from 'node:child_process';
import { randomBytes } from 'node:crypto';
import { existsSync, mkdirSync, mkdtempSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';

import { Switch } from './switch.mjs';

const TARGET = process.env.CARGO_TARGET_DIR ?? new URL('../../../target', import.meta.url).pathname;
const BIN_DIR = process.env.BIN_DIR ?? join(TARGET, process.env.PROFILE_DIR ?? 'debug');
export const binary = (name) => {
  const path = join(BIN_DIR, name);
  if (!existsSync(path)) throw new Error(`no ${path}: cargo build -p covey-gateway -p covey-simulator-cli`);
  return path;
};
export const pause = (ms) =>
  new Promise((resolve) => {
    setTimeout(resolve, ms);
  });

export async function freePorts(count) {
  const servers = await Promise.all(
    Array.from(
      { length: count },
      () =>
        new Promise((resolve) => {
          const server = createServer();
          server.listen(0, '127.0.0.1', () => resolve(server));
        }),
    ),
  );
  const ports = servers.map((server) => server.address().port);
  await Promise.all(
    servers.map(
      (server) =>
        new Promise((resolve) => {
          server.close(resolve);
        }),
    ),
  );
  return ports;
}

/** A process and its output. */
export class Process {
  constructor(name, command, args, env = {}) {
    this.name = name;
    this.said = '';
    this.child = spawn(command, args, { stdio: ['pipe', 'pipe', 'pipe'], env: { ...process.env, ...env } });
    for (const stream of [this.child.stdout, this.child.stderr])
      stream.on('data', (data) => {
        this.said = (this.said + data).slice(-20_000);
      });
  }

  /** Waits for a text in the output and returns the word after it. */
  async after(text, within_ms = 20_000) {
    for (const end = Date.now() + within_ms; Date.now() < end; await pause(30)) {
      const match = new RegExp(`${text}(\\S+)`).exec(this.said);
      if (match) return match[1];
      if (this.child.exitCode !== null) break;
    }
    throw new Error(`${this.name} did not print "${text}"; its output:\n${this.said}`);
  }

  /** Sends a signal, and waits for the process to exit. */
  kill(signal = 'SIGKILL') {
    return new Promise((resolve) => {
      if (this.child.exitCode !== null || this.child.signalCode !== null) resolve();
      this.child.once('exit', resolve);
      this.child.kill(signal);
    });
  }
}

export class Fleet {
  #files = mkdtempSync(join(tmpdir(), 'covey-page-'));
  #talking = true;
  #talks = [];
  #keys = new Map();
  #engine;
  gateways = [];
  workers = [];
  answered = 0;
  failed = 0;
  /** Configuration lines that all gateways share. */
  settings = [];

  /**
   * Starts a fleet. If `events` is set, the workers publish KV events. `keys` lists API key names. `prepare` can modify
   * the fleet before its processes start.
   */
  static async start({ gateways = 3, workers = 3, keys = [], prepare, ...engine } = {}) {
    const fleet = new Fleet();
    fleet.#engine = engine;
    try {
      // Allocate all ports at once, so that they are distinct.
      const ports = await freePorts(3 * gateways + 3 * workers);
      for (let at = 0; at < workers; at += 1) await fleet.addWorker(ports.splice(0, 3));
      await fleet.#addGateways(gateways, ports);
      if (keys.length > 0) fleet.#addKeys(keys);
      await prepare?.(fleet);
      await Promise.all(fleet.workers.filter(({ args }) => args).map((worker) => fleet.startWorker(worker)));
      await Promise.all(fleet.gateways.map((gateway) => fleet.startGateway(gateway)));
      return fleet;
    } catch (error) {
      await fleet.stop();
      throw error;
    }
  }

  /** Writes a file atomically, because processes may read it. Returns its path. */
  file(name, text) {
    const path = join(this.#files, name);
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(`${path}.new`, text, { mode: 0o600 });
    renameSync(`${path}.new`, path);
    return path;
  }

  /** Adds a worker to the configuration, without starting it. */
  async addWorker(ports) {
    const [port, eventsPort, replayPort] = ports ?? (await freePorts(3));
    const { cache_tokens = 2500, decode_step_ms = 8, slots = 256, events = false } = this.#engine;
    // Without replay, the first events would be lost, and the self-check never fails on an incomplete feed.
    const [name, endpoint, replay] = [
      `w${this.workers.length}`,
      `tcp://127.0.0.1:${eventsPort}`,
      `tcp://127.0.0.1:${replayPort}`,
    ];
    const args = [
      'worker',
      '--exit-with-stdin',
      '--listen',
      `127.0.0.1:${port}`,
      '--model',
      'demo',
      '--id',
      name,
      '--cache-tokens',
      String(cache_tokens),
      '--running-max',
      String(slots),
      '--prefill-tokens-per-s',
      '6000',
      '--decode-step-ms',
      String(decode_step_ms),
      ...(events ? ['--kv-events', endpoint, '--replay', replay] : []),
    ];
    const worker = {
      name,
      port,
      args,
      entry: `{ id = "${name}", url = "http://127.0.0.1:${port}"${events ? `, events = "${endpoint}", replay = "${replay}"` : ''} }`,
    };
    this.workers.push(worker);
    return worker;
  }

  async startWorker(worker) {
    worker.process = new Process(worker.name, binary('covey-sim'), worker.args);
    await worker.process.after('worker listens on http://');
  }

  /** Restarts a worker with an engine that is slower by `factor`. */
  async slowDown(worker, factor) {
    for (const [flag, by] of [
      ['--prefill-tokens-per-s', 1 / factor],
      ['--decode-step-ms', factor],
    ]) {
      const at = worker.args.indexOf(flag) + 1;
      worker.args[at] = String(Math.round(worker.args[at] * by));
    }
    await worker.process.kill();
    await this.startWorker(worker);
  }

  /** Returns the secret of an API key. */
  key(name) {
    return this.#keys.get(name);
  }

  #addKeys(names) {
    this.#keys = new Map(names.map((name) => [name, randomBytes(24).toString('hex')]));
    const entries = [...this.#keys].map(
      ([name, secret]) => `{ name = "${name}", file = ${JSON.stringify(this.file(`${name}.key`, secret))} }`,
    );
    this.settings.push(`keys = [${entries.join(', ')}]`);
  }

  async #addGateways(count, ports) {
    this.secret = this.file('secret', randomBytes(32).toString('base64'));
    this.switch = await Switch.start(ports.slice(2 * count));
    for (let at = 0; at < count; at += 1) {
      const name = `gw-${at + 1}`;
      const listen = ports[at];
      const admin = ports[count + at];
      const mesh = ports[2 * count + at];
      const seeds = this.switch.faces
        .filter((_, other) => other !== at)
        .map((port) => `127.0.0.1:${port}`)
        .join(',');
      const args = [
        'gateway',
        '--listen',
        `127.0.0.1:${listen}`,
        '--admin-listen',
        `127.0.0.1:${admin}`,
        '--model',
        'demo',
        '--mesh-name',
        name,
        '--mesh-listen',
        `127.0.0.1:${mesh}`,
        '--mesh-advertise',
        `127.0.0.1:${this.switch.faces[at]}`,
        '--mesh-seeds',
        seeds,
      ];
      this.gateways.push({
        name,
        base: `http://127.0.0.1:${listen}/`,
        admin: `http://127.0.0.1:${admin}/`,
        args,
        secret: this.secret,
        settings: [],
        env: {},
        isReady: false,
      });
    }
  }

  /** Writes the configuration of a gateway, and returns its path. */
  #configure({ name, settings }) {
    const workers = `workers = [${this.workers.map(({ entry }) => entry).join(', ')}]`;
    return this.file(
      `${name}.toml`,
      [workers, 'limits.drain_delay = "200ms"', ...this.settings, ...settings].join('\n'),
    );
  }

  /** Starts a gateway, and waits until it is ready. */
  async startGateway(gateway, within_ms = 30_000) {
    gateway.process = new Process(
      gateway.name,
      process.env.GATEWAY_BINARY ?? binary('covey'),
      [...gateway.args, '--config', this.#configure(gateway), '--mesh-secret-file', gateway.secret],
      gateway.env,
    );
    gateway.started_ms = Date.now();
    for (
      const end = Date.now() + within_ms;
      Date.now() < end && gateway.process.child.exitCode === null;
      await pause(50)
    ) {
      gateway.isReady = await fetch(`${gateway.admin}readyz`).then(
        ({ ok }) => ok,
        () => false,
      );
      if (gateway.isReady) return;
    }
    throw new Error(`${gateway.name} is not ready; its output:\n${gateway.process.said}`);
  }

  /**
   * Replaces a gateway as a rolling update does: it receives no requests until the new process is ready. `changes` can
   * override `secret` and `settings`.
   */
  async restart(gateway, changes = {}) {
    gateway.isReady = false;
    await gateway.process.kill('SIGTERM');
    await this.startGateway(Object.assign(gateway, changes));
  }

  /** Applies the current worker list and these settings to all gateways. */
  async reload(settings = this.settings) {
    this.settings = settings;
    await Promise.all(
      this.gateways.map(async (gateway) => {
        this.#configure(gateway);
        const response = await fetch(`${gateway.admin}reload`, { method: 'POST' });
        if (!response.ok) throw new Error(`${gateway.name} rejects its configuration: ${await response.text()}`);
      }),
    );
  }

  /**
   * Sends conversations to alternating gateways until the fleet stops. The `client` options can change meanwhile:
   * `key` names an API key, `timeout_ms` limits each request, `document_bytes` sizes each conversation's unique
   * document, and `hasTimestamp` starts each prompt with the current time.
   */
  talk(conversations = 4, think_ms = 250, client = {}) {
    for (let at = 0; at < conversations; at += 1)
      this.#talks.push(this.#conversation(this.#talks.length, think_ms, client));
  }

  async #conversation(number, think_ms, client) {
    await pause(think_ms * Math.random());
    for (let round = 0; this.#talking; round += 1) {
      const document = randomBytes((client.document_bytes ?? 0) / 2).toString('hex');
      const system = `You answer conversation ${number}, round ${round}. ${document}${'Be brief, be exact, name your sources. '.repeat(12)}`;
      const messages = [];
      for (let turn = 0; turn < 6 && this.#talking; turn += 1) {
        messages[0] = {
          role: 'system',
          content: client.hasTimestamp ? `It is ${new Date().toISOString()}. ${system}` : system,
        };
        const answer = `Answer ${turn} of ${number}-${round}: ${'so it goes on and on. '.repeat(10)}`;
        messages.push({
          role: 'user',
          content: `Question ${turn} of ${number}-${round}: ${'what then, and why? '.repeat(14)}`,
        });
        const ready = this.gateways.filter(({ isReady }) => isReady);
        await this.#ask(ready[(number + turn + round) % ready.length], messages, answer, client);
        messages.push({ role: 'assistant', content: answer });
        await pause(think_ms * (0.5 + Math.random()));
      }
    }
  }

  async #ask(gateway, messages, answer, { key, timeout_ms }) {
    const headers = {
      'content-type': 'application/json',
      ...(key && { authorization: `Bearer ${this.#keys.get(key)}` }),
    };
    const signal = timeout_ms && AbortSignal.timeout(timeout_ms);
    const body = JSON.stringify({
      model: 'demo',
      messages,
      stream: true,
      stream_options: { include_usage: true },
      covey_script: { answer },
    });
    try {
      const response = await fetch(`${gateway.base}v1/chat/completions`, { method: 'POST', headers, body, signal });
      await response.text();
      if (response.ok) this.answered += 1;
      else this.failed += 1;
    } catch {
      this.failed += 1;
    }
  }

  async stop() {
    if (!this.#talking) return;
    this.#talking = false;
    await Promise.all([...this.gateways, ...this.workers].map(({ process }) => process?.kill()));
    await Promise.all(this.#talks);
    this.switch?.close();
    this.dns?.close();
    rmSync(this.#files, { recursive: true, force: true });
  }
}
