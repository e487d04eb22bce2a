// Generates snapshots without a gateway, for development and tests. Capacity cuts begin at 12 s, the mesh is
// partitioned from 20 to 40 s, a gateway restarts at 55 s, and a replica diverges at 70 s. With `outage`, all workers
// of one model are down, and additional incidents stay open. `path(from, to)` can return the `rtt_us` and
// `loss_permille` of a link. `naming` is a key of `NAMINGS`, and `zones` lists the names of zones.
import { answers, describePartition, modelName, results } from './fake-answers.mjs';

/** Seeded random numbers. */
export function random(seed) {
  let state = seed >>> 0;
  return () => {
    state = (state + 0x6d2b79f5) >>> 0;
    let t = Math.imul(state ^ (state >>> 15), 1 | state);
    t ^= t + Math.imul(t ^ (t >>> 7), 61 | t);
    return ((t ^ (t >>> 14)) >>> 0) / 4294967296;
  };
}

const BOUNDS = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 16384, 32768];
const hex = (next, digits) => Array.from({ length: digits }, () => Math.floor(next() * 16).toString(16)).join('');

const podSuffix = (at) => hex(random(at), 5);

/** Returns names of 45 characters that differ only at one position. */
function differingAt(position) {
  const name = (kind) => (at) => {
    const text = `${kind}-customer-support-assistant-europe-production`.slice(0, 45);
    return text.slice(0, position) + at.toString(36) + text.slice(position + 1);
  };
  return { gateway: name('gateway'), worker: name('worker'), model: name('model'), tenant: name('team') };
}

/** Ways to name the gateways and workers, and optionally the models and tenants. */
const NAMINGS = {
  start: differingAt(0),
  middle: differingAt(22),
  end: differingAt(44),
  short: { gateway: (at) => `gw-${at + 1}`, worker: (at) => `w${at}` },
  addresses: { gateway: (at) => `ip-10-0-11-${at + 20}.ec2.internal`, worker: (at) => `10.0.12.${at + 10}:8000` },
  pods: {
    gateway: (at) => `covey-gateway-7d9c6b5f4-${podSuffix(at)}`,
    worker: (at) => `vllm-llama-3-3-70b-instruct-decode-6f8d7c9b54-${podSuffix(1000 + at)}`,
  },
};

/** A simulated mesh. */
export class FakeMesh {
  constructor({
    gateways = 4,
    workers = 6,
    seed = 7,
    simulated = false,
    start_ms = 0,
    models = 1,
    tenants = 3,
    shadow = false,
    outage = false,
    path = () => null,
    naming = 'short',
    zones = [],
  } = {}) {
    this.story = { models, tenants, shadow, outage };
    this.next = random(seed);
    this.seed = seed;
    this.path = path;
    this.naming = NAMINGS[naming];
    this.zones = zones;
    this.simulated = simulated;
    this.start_ms = start_ms;
    this.t = 0;
    this.seq = 0;
    this.n = gateways;
    this.made = Array(gateways).fill(0);
    this.pieces = Array.from({ length: gateways }, (_, at) => this.gateway(at));
    this.workers = Array.from({ length: workers }, (_, at) => ({
      id: this.naming.worker(at),
      blocks: 200 + at * 90,
      watermark: null,
      newest: 0,
    }));
    this.events = [];
    this.word = 'unknown';
    this.since = 0;
    this.converged = null;
    this.lonely = gateways - 1;
  }

  gateway(at) {
    return {
      name: this.naming.gateway(at),
      replica_id: hex(this.next, 32),
      known: Array(this.n ?? 0).fill(0),
      last_seen: 0,
      traffic: { sent_bytes: 0, repair_bytes: 0 },
      repair: { aborted: 0, segments_new: 0, mismatches: 0 },
      propagation: Array(BOUNDS.length + 1).fill(0),
      phase: 'clean',
      down: false,
      routing: {
        measured: 0,
        prompt_tokens: 0,
        predicted_tokens: 0,
        cached_tokens: 0,
        outcomes: { hit: 0, miss: 0, none: 0, too_short: 0 },
      },
    };
  }

  say(gateway, kind, level, text) {
    this.events.push({ t_ms: this.start_ms + this.t, gateway, kind, level, text });
  }

  isCut(at) {
    return this.t >= 20_000 && this.t < 40_000 && at === this.lonely;
  }

  step(ms = 1000) {
    const was = this.t;
    this.t += ms;
    const passes = (second) => was < second * 1000 && this.t >= second * 1000;
    const lonely = this.pieces[this.lonely];
    if (passes(20)) this.say(lonely.name, 'link', 'warn', `no exchange for 1.5 s`);
    if (passes(40)) this.say(lonely.name, 'link', 'info', 'connected again');
    const second = this.pieces[1];
    if (passes(55) && this.n > 1) {
      this.pieces[1] = Object.assign(this.gateway(1), { known: Array(this.n).fill(0), phase: 'joining' });
      this.say(second.name, 'replica_id', 'info', 'began a new replica ID');
    }
    if (passes(58) && this.n > 1) {
      this.pieces[1].phase = 'clean';
      this.say(second.name, 'phase', 'info', 'clean');
    }
    this.ops(ms);
    this.gossip(ms);
    this.work(ms);
  }

  ops(ms) {
    for (let at = 0; at < this.n; at += 1)
      this.made[at] += Math.round((8 + 6 * Math.sin(this.t / 9000 + at) + 4 * this.next()) * (ms / 1000));
  }

  gossip(ms) {
    this.pieces.forEach((to, row) => {
      this.pieces.forEach((from, column) => {
        if (row === column) {
          to.known[column] = this.made[column];
          return;
        }
        if (this.isCut(row) !== this.isCut(column)) return;
        const lacks = this.made[column] - to.known[column];
        const keeps = this.next() < 0.25 ? Math.min(lacks, Math.floor(this.next() * 4)) : 0;
        const takes = Math.max(0, Math.min(lacks - keeps, 160));
        to.known[column] += takes;
        const late = lacks > 60;
        for (let op = 0; op < takes; op += 1)
          to.propagation[
            late
              ? 13
              : Math.min(BOUNDS.length, Math.floor(1 + 1.6 * this.next() + (this.next() < 0.03 ? 4 * this.next() : 0)))
          ] += 1;
        const repairBytes = late ? takes * 90 : 0;
        from.traffic.repair_bytes += repairBytes;
        from.traffic.sent_bytes += repairBytes + takes * 110 + Math.round(0.9 * ms);
      });
    });
  }

  work(ms) {
    for (const worker of this.workers) {
      worker.newest = this.t;
      worker.blocks = Math.min(700, worker.blocks + Math.round(18 * this.next() * (ms / 1000)));
      if (this.t > 12_000 && this.next() < 0.12) worker.watermark = this.t - 9000 - Math.round(3000 * this.next());
    }
    for (const { routing } of this.pieces) {
      const prompt = Math.round(1500 * this.next() * (ms / 1000));
      const share = 0.62 + 0.2 * Math.sin(this.t / 20_000);
      routing.measured += 1;
      routing.prompt_tokens += prompt;
      routing.predicted_tokens += Math.round(prompt * share);
      routing.cached_tokens += Math.round(prompt * (share - 0.03 * this.next()));
      routing.outcomes[
        this.next() < 0.7 ? 'hit' : this.next() < 0.5 ? 'miss' : this.next() < 0.7 ? 'none' : 'too_short'
      ] += 1;
    }
  }

  lag(row, column) {
    return Math.max(0, this.made[column] - this.pieces[row].known[column]);
  }

  verdict() {
    const lags = this.pieces.flatMap((_, row) => this.pieces.map((__, column) => this.lag(row, column)));
    const worst = Math.max(...lags);
    const cut = this.pieces.some((_, at) => this.isCut(at));
    const joining = this.pieces.some(({ phase }) => phase !== 'clean');
    const word = cut ? 'partitioned' : joining ? 'degraded' : worst > 30 ? 'converging' : 'converged';
    const why = {
      partitioned: describePartition(this),
      degraded: 'gw-2 is joining',
      converging: 'missing updates are being fetched',
      converged: 'all gateways agree',
    }[word];
    if (word !== this.word) {
      this.since = this.t;
      this.say(
        null,
        'verdict',
        word === 'converged' ? 'info' : word === 'partitioned' ? 'bad' : 'warn',
        cut ? `now ${word}` : `now ${word}: ${why}`,
      );
      this.word = word;
    }
    if (word === 'converged') this.converged = this.t;
    return {
      word,
      why,
      since_ms: this.start_ms + this.since,
      converged_ms: this.converged === null ? null : this.start_ms + this.converged,
      seen: this.n - (cut ? 1 : 0),
      missing: cut ? 1 : 0,
    };
  }

  snapshot() {
    const verdict = this.verdict();
    this.seq += 1;
    const t_ms = this.start_ms + this.t;
    const viewer = this.simulated ? null : this.pieces[0].name;
    const gateways = this.pieces.map((piece, at) => this.view(piece, at, viewer));
    const events = this.events;
    this.events = [];
    const faults =
      this.simulated && this.t >= 20_000 && this.t < 40_000
        ? [
            {
              kind: 'partition',
              gateways: [this.pieces[this.lonely].name],
              text: `partition: ${this.pieces[this.lonely].name} cut off`,
              since_ms: 20_000,
            },
          ]
        : [];
    if (this.simulated && this.t >= 30_000 && this.t < 52_000)
      faults.push({ kind: 'loss', gateways: [], text: 'loss 5 % everywhere', since_ms: 30_000 });
    if (this.simulated && this.t >= 55_000 && this.t < 58_000)
      faults.push({ kind: 'crash', gateways: ['gw-2'], text: 'crash: gw-2', since_ms: 55_000 });
    return {
      schema: 'covey-mesh-snapshot',
      version: 7,
      seq: this.seq,
      t_ms,
      source: {
        kind: this.simulated ? 'simulated' : 'live',
        viewer,
        cluster: 'demo',
        package_version: '0.1.0',
        seed: this.simulated ? this.seed : null,
      },
      ...answers(this),
      verdict,
      network: this.network(viewer),
      zones: this.zones.length === 0 ? undefined : this.zones.map((name) => this.zone(name, gateways)),
      gateways,
      workers: this.workers.slice(0, 64).map((worker, at) => this.worker(worker, at)),
      workers_hidden: Math.max(0, this.workers.length - 64),
      events,
      faults,
      propagation_bounds_ms: BOUNDS,
    };
  }

  /** Returns the zone of the gateway or worker with this index. */
  zoneOf(at) {
    return this.zones[at % this.zones.length];
  }

  zone(name, gateways) {
    const inZone = gateways.filter(({ zone }) => zone === name);
    const workers = this.workers.filter((_, at) => this.zoneOf(at) === name).length;
    return {
      name,
      gateways: inZone.length,
      reachable_gateways: inZone.filter(({ health }) => health.condition !== 'unreachable').length,
      workers,
      eligible_workers: workers,
      requests_per_s: 21,
      spillover_ratio: 0.02,
    };
  }

  network(viewer) {
    const isCut = this.isCut(this.lonely);
    return {
      reporting_gateways: this.n - Number(isCut && viewer !== null),
      expected_gateways: this.n,
      propagation_p50_ms: 2,
      propagation_p99_ms: 5 + (this.seq % 3),
      sent_bytes_per_s: 2100 * (this.n - 1),
      repair_bytes_per_s: 0,
      disrupted_ms: isCut ? this.t - 20_000 : null,
      last_recovery: this.t < 42_000 ? null : { duration_ms: 2000, disrupted_ms: 22_000, age_ms: this.t - 42_000 },
    };
  }

  health({ phase }, at) {
    if (this.isCut(at))
      return {
        condition: 'unreachable',
        lag_ops: null,
        lag_ms: null,
        connected_peers: null,
        silent_ms: this.t - 20_000,
      };

    const condition = phase === 'clean' ? 'in_sync' : 'syncing';
    const connected_peers = this.n - 1 - Number(this.isCut(this.lonely));
    return { condition, lag_ops: 0, lag_ms: 0, connected_peers, silent_ms: null };
  }

  view(piece, at, viewer) {
    const old = viewer !== null && this.isCut(at);
    const lone = this.isCut(at);
    return {
      name: piece.name,
      zone: this.zoneOf(at),
      replica_id: piece.replica_id,
      me: piece.name === viewer,
      left: false,
      health: this.health(piece, at),
      propagation_p99_ms: old ? null : 6,
      sent_bytes_per_s: old ? null : 2100 * (this.n - 1),
      age_ms: piece.name === viewer ? 0 : old ? this.t - 20_000 : Math.round(200 + 300 * this.next()),
      phase: piece.phase,
      digest: piece.phase === 'clean' ? `${lone ? 'b' : 'a'}${String(this.t).padStart(31, '0')}` : null,
      vector: (this.t + (lone ? 1e6 : 0)).toString(16).padStart(16, '0'),
      group: piece.phase === 'joining' || old ? null : lone || this.lagsMuch(at) ? 1 : 0,
      clock_ahead_ms: Math.round((at - this.n / 2) * 0.8),
      traffic: structuredClone(piece.traffic),
      repair: { ...piece.repair },
      propagation: [...piece.propagation],
      routing: structuredClone(piece.routing),
      links: this.pieces.map((_, column) =>
        column === at
          ? null
          : old
            ? null
            : [
                this.isCut(column) === lone,
                this.isCut(column) === lone ? Math.round(240 * this.next()) : this.t - 20_000,
                this.lag(at, column),
                this.lag(at, column) === 0 ? 0 : 15,
                this.path(at, column)?.rtt_us ?? Math.round(300 + 500 * this.next()),
                Math.round((column - at) * 0.8),
                this.path(at, column)?.loss_permille ?? 0,
                this.isCut(column) === lone,
              ],
      ),
    };
  }

  lagsMuch(at) {
    return this.pieces.some((_, column) => this.lag(at, column) > 30) && at === this.lonely;
  }

  feed(worker, at) {
    const owner = this.pieces[at % this.n].name;
    const state =
      at === 4
        ? 'bootstrapping'
        : at === 2 && this.t % 20_000 > 17_000
          ? 'gap'
          : this.isCut(at % this.n)
            ? 'stale'
            : 'exact';
    const known = (value) => (state === 'stale' ? null : value);
    return {
      publishers: [owner],
      standbys: [this.pieces[(at + 1) % this.n].name],
      state,
      for_ms: known(this.t),
      lag_ms: known(at + 2),
      position: known(Math.round(this.t / 50)),
      stored_blocks: worker.blocks,
      is_complete: at !== 4,
      age_ms: state === 'stale' ? this.t : 300,
    };
  }

  worker(worker, at) {
    const differs = at === 3 && this.t >= 70_000 && this.t < 76_000;
    return {
      id: worker.id,
      zone: this.zoneOf(at),
      url: `http://10.0.0.${at + 10}:8000`,
      pool: modelName(this, at % this.story.models),
      up: true,
      capacity_tokens: at === 5 ? null : 180_000,
      capacity_source: at === 5 ? null : 'probed',
      requests: Math.floor(this.next() * 6),
      queued_tokens: Math.floor(this.next() * 4000),
      concurrency_limit: at === 5 ? null : 8,
      kv_usage_percent: at === 5 ? null : (35 + 17 * at) % 100,
      differs,
      feed: at === 5 ? null : this.feed(worker, at),
      results: at === 5 ? null : results(this, at),
      slowness: at === 4 ? 9.6 : null,
      uptime_ms: at === 5 ? null : this.t + (at === 2 ? 0 : 7_200_000),
      restarts: at === 2 ? 4 : 0,
      coverage: this.pieces.map((piece, row) =>
        piece.phase === 'joining' || this.isCut(row)
          ? null
          : [
              1,
              worker.blocks - (differs && row === 1 ? 40 : 0),
              differs && row === 1 ? 'b'.repeat(16) : 'a'.repeat(16),
              worker.watermark === null ? null : this.start_ms + worker.watermark,
              this.start_ms + worker.newest - Math.round(this.next() * 20),
              0,
            ],
      ),
    };
  }
}

/** Returns a recording with a length of `seconds`. */
export function recorded({ seconds = 90, every_ms = 500, ...options } = {}) {
  const mesh = new FakeMesh({ simulated: true, ...options });
  const snapshots = [];
  for (let t = 0; t < seconds * 1000; t += every_ms) {
    mesh.step(every_ms);
    snapshots.push(mesh.snapshot());
  }
  return snapshots;
}
