// Derives the values that need more than one snapshot, such as rates and counter increases.
//
// A gateway's numbers are as old as its latest report, so rates use the time between reports, not between snapshots.
// Mesh counters reset when a gateway takes a new replica ID. Routing counters reset only when its process restarts.
//
// A worker's "coverage" is the set of blocks that a replica believes it has cached. When the cache is full, the replica
// makes a "cut": it raises the worker's "watermark", and drops all blocks last used before that time. Replicas that
// have applied the same updates must have the same watermarks, so any difference is reported as a "mismatch".
import { HealthTracker, type GatewayHealth } from './convergence/health';
import { pluralize } from './format';
import { sum } from './series';
import type { CoverageView, GatewayView, MeshSnapshot, Phase, RepairView, RoutingView, TrafficView } from './snapshot';
import { COVERAGE, LINK } from './snapshot';

export const TRAFFIC_CLASSES = ['push', 'control', 'repair'] as const;
export type TrafficClass = (typeof TRAFFIC_CLASSES)[number];

/** A gateway's replica state at one moment, for its lane in the state timeline. */
export interface Lane {
  name: string;
  group: number | null;
  phase: Phase | null;
  left: boolean;
  repairing: boolean;
  /** The most updates that the gateway is missing from any peer, or `null` if unknown. */
  lag: number | null;
}

/**
 * Summarizes the cuts since the previous snapshot. Every gateway and worker pair would be too much to keep for an hour.
 */
export interface Cuts {
  count: number;
  gateways: string[];
  workers: string[];
}

export interface Mismatch {
  gateway: string;
  text: string;
}

export interface Rate {
  bytes: number;
  frames: number;
}

/** The values derived for one snapshot. `null` means unknown. */
export interface Derived {
  lanes: Map<string, Lane>;
  health: Map<string, GatewayHealth>;
  /** A histogram of the propagation delays of the updates applied since the previous snapshot. */
  propagation: number[] | null;
  /** Mesh traffic per second, summed over all reporting gateways. */
  traffic: Record<TrafficClass, Rate> | null;
  /** Updates applied since the previous snapshot. */
  applied: number | null;
  /** Duplicate updates received since the previous snapshot. */
  duplicate: number | null;
  /** Updates that were received but cannot be applied yet. */
  held: number | null;
  cuts: Cuts;
  /** How long ago the youngest evicted block was last used, across all workers. */
  eviction_age_ms: number | null;
  mismatches: Mismatch[];
  /** The increase in the routing counters since the previous snapshot. */
  routing: RoutingView | null;
  requests_imbalance: number | null;
  queued_imbalance: number | null;
  /** The queued requests across all models. */
  queue: { gateways: number; engines: number } | null;
}

interface Sample {
  /** When the report was made, on the store's timeline. */
  at_ms: number;
  traffic: TrafficView;
}

/** A gateway's most recent counters, which the next increases are computed from. */
interface LastReport {
  replica_id: string;
  /** The traffic samples that cover the last `RATE_MS`, oldest first. */
  traffic: Sample[];
  repair: RepairView | null;
  propagation: number[] | null;
  routing: RoutingView | null;
}

/** Watermarks must differ for this long to count as a mismatch, because reports are taken at different times. */
const MISMATCH_DELAY_MS = 5000;
/** Two reports this close together are treated as the same report. */
const SAME_REPORT_MS = 100;
/**
 * The window for traffic rates. Counters can be a second older than their report, so one-second rates would alternate
 * between zero and double the true rate.
 */
const RATE_MS = 10_000;
const NO_TRAFFIC: TrafficView = {
  push: { frames: 0, bytes: 0 },
  control: { frames: 0, bytes: 0 },
  repair: { frames: 0, bytes: 0 },
};

/** Returns how much a counter grew. After a reset, that is its whole value. */
export function counterIncrease(before: number, now: number, sameReplicaId: boolean): number {
  return sameReplicaId && now >= before ? now - before : now;
}

/** Returns how much each histogram bucket grew. After a reset, that is its whole value. */
export function bucketIncreases(before: number[], now: number[], sameReplicaId: boolean): number[] {
  const isContinuous =
    sameReplicaId && before.length === now.length && now.every((count, index) => count >= (before[index] ?? 0));
  return isContinuous ? now.map((count, index) => count - (before[index] ?? 0)) : [...now];
}

/** Returns the peak-to-mean ratio, or `null` if there are fewer than two values or all are zero. */
export function imbalance(values: number[]): number | null {
  const total = sum(values);
  return values.length > 1 && total > 0 ? Math.max(...values) / (total / values.length) : null;
}

/** Derives values from consecutive snapshots. Use one instance per snapshot sequence. */
export class Deriver {
  private readonly health = new HealthTracker();
  private lastReports = new Map<string, LastReport>();
  /** The last known coverage, keyed by worker ID and then by gateway name. */
  private coverage = new Map<string, Map<string, CoverageView>>();
  /** The current watermark differences, with when each began and whether it has been reported. */
  private openMismatches = new Map<string, { since_ms: number; reported: boolean }>();

  /** Processes the next snapshot. `t_ms` must never decrease, even if the gateway's clock is set back. */
  next(snapshot: MeshSnapshot, t_ms = snapshot.t_ms): Derived {
    const derived: Derived = {
      lanes: new Map(snapshot.gateways.map((gateway) => [gateway.name, lane(gateway)])),
      health: this.health.next(snapshot, t_ms),
      propagation: null,
      traffic: null,
      applied: null,
      duplicate: null,
      held: heldOps(snapshot),
      cuts: this.findCuts(snapshot),
      eviction_age_ms: evictionAge(snapshot),
      mismatches: this.findMismatches(snapshot, t_ms),
      routing: null,
      queue: queue(snapshot),
      ...imbalances(snapshot),
    };

    for (const gateway of snapshot.gateways) this.addGateway(t_ms, gateway, derived);
    return derived;
  }

  /** Adds one gateway's counter increases and traffic rates to `derived`, and remembers its counters. */
  private addGateway(t_ms: number, gateway: GatewayView, derived: Derived): void {
    if (gateway.age_ms === null) return;

    const previous = this.lastReports.get(gateway.name);
    const sameReplicaId = previous?.replica_id === gateway.replica_id;
    if (previous) this.addIncreases(gateway, previous, sameReplicaId, derived);

    let samples = previous?.traffic ?? [];
    if (gateway.traffic) {
      samples = withSample(samples, { at_ms: t_ms - gateway.age_ms, traffic: gateway.traffic }, sameReplicaId);
      // A silent gateway's last known rate says nothing about its current one.
      const currentRates = gateway.age_ms < RATE_MS ? rates(samples) : null;
      if (currentRates) derived.traffic = addRates(derived.traffic, currentRates);
    }

    this.lastReports.set(gateway.name, {
      replica_id: gateway.replica_id,
      traffic: samples,
      repair: gateway.repair ?? previous?.repair ?? null,
      propagation: gateway.propagation ?? previous?.propagation ?? null,
      routing: gateway.routing ?? previous?.routing ?? null,
    });
  }

  /** Adds to `derived` how much a gateway's counters grew since its previous report. */
  private addIncreases(gateway: GatewayView, previous: LastReport, sameReplicaId: boolean, derived: Derived): void {
    const { name, repair, propagation, routing } = gateway;

    if (repair && previous.repair) {
      const applied = counterIncrease(previous.repair.applied_ops, repair.applied_ops, sameReplicaId);
      const duplicates = counterIncrease(previous.repair.duplicate_ops, repair.duplicate_ops, sameReplicaId);
      derived.applied = (derived.applied ?? 0) + applied;
      derived.duplicate = (derived.duplicate ?? 0) + duplicates;

      const mismatches = counterIncrease(previous.repair.mismatches, repair.mismatches, sameReplicaId);
      if (mismatches > 0) {
        const noun = pluralize(mismatches, 'mismatch', 'mismatches');
        const text = `${mismatches} ${noun} found by ${name}: same updates, different digests`;
        derived.mismatches.push({ gateway: name, text });
      }
    }

    if (propagation && previous.propagation) {
      const increases = bucketIncreases(previous.propagation, propagation, sameReplicaId);
      derived.propagation = increases.map((count, bucket) => count + (derived.propagation?.[bucket] ?? 0));
    }

    if (routing) {
      // Without earlier counters, only the in-flight gauge is known.
      const increase = previous.routing
        ? routingIncrease(previous.routing, routing)
        : { ...NO_ROUTING, in_flight: routing.in_flight };
      derived.routing = addRouting(derived.routing, increase);
    }
  }

  /** Finds the watermarks that rose since the previous snapshot, and remembers the new ones. */
  private findCuts(snapshot: MeshSnapshot): Cuts {
    const gateways = new Set<string>();
    const workers = new Set<string>();
    let count = 0;

    // Forget the workers that are no longer listed, so that memory stays bounded.
    this.coverage = new Map(snapshot.workers.map(({ id }) => [id, this.coverage.get(id) ?? new Map()]));
    for (const worker of snapshot.workers) {
      const known = this.coverage.get(worker.id);
      worker.coverage.forEach((coverage, index) => {
        const name = snapshot.gateways[index]?.name;
        if (!coverage || name === undefined) return;

        const before = known?.get(name);
        known?.set(name, coverage);
        if (!before || !isCut(before, coverage)) return;

        count += 1;
        gateways.add(name);
        workers.add(worker.id);
      });
    }
    return { count, gateways: [...gateways], workers: [...workers] };
  }

  /** Returns the newly confirmed mismatches. Each is reported only once for as long as it lasts. */
  private findMismatches(snapshot: MeshSnapshot, t_ms: number): Mismatch[] {
    const found: Mismatch[] = [];
    const stillOpen: typeof this.openMismatches = new Map();
    for (const { worker, one, other, watermarks } of watermarkMismatches(snapshot)) {
      const key = `${worker}\n${one}\n${other}\n${watermarks.join()}`;
      const mismatch = this.openMismatches.get(key) ?? { since_ms: t_ms, reported: false };
      stillOpen.set(key, mismatch);

      // Only the simulator's global view (no viewer) sees all replicas at the same instant, and needs no delay.
      if (mismatch.reported || (snapshot.source.viewer !== null && t_ms - mismatch.since_ms < MISMATCH_DELAY_MS))
        continue;
      mismatch.reported = true;
      found.push({
        gateway: other,
        text: `${one} and ${other} applied the same updates but evicted differently on ${worker}`,
      });
    }

    this.openMismatches = stillOpen;
    return found;
  }
}

export interface WatermarkMismatch {
  worker: string;
  one: string;
  other: string;
  watermarks: [number | null, number | null];
}

/** Finds pairs of replicas that applied the same updates (equal version vectors), but disagree on a watermark. */
export function watermarkMismatches(snapshot: MeshSnapshot): WatermarkMismatch[] {
  const mismatches: WatermarkMismatch[] = [];
  for (const worker of snapshot.workers) {
    const firstByVector = new Map<string, { name: string; coverage: CoverageView }>();

    snapshot.gateways.forEach(({ name, vector, phase, left }, index) => {
      // A version vector describes a replica exactly only in the `clean` phase.
      const coverage = worker.coverage[index];
      if (!coverage || vector === null || phase !== 'clean' || left) return;

      const first = firstByVector.get(vector);
      if (!first) {
        firstByVector.set(vector, { name, coverage });
        return;
      }

      const expected = first.coverage[COVERAGE.watermark_ms];
      const actual = coverage[COVERAGE.watermark_ms];
      if (isSameIncarnation(first.coverage, coverage) && expected !== actual) {
        mismatches.push({ worker: worker.id, one: first.name, other: name, watermarks: [expected, actual] });
      }
    });
  }
  return mismatches;
}

/** Returns whether two reports describe the same cache, with no worker restart in between. */
function isSameIncarnation(one: CoverageView, other: CoverageView): boolean {
  return one[COVERAGE.incarnation] === other[COVERAGE.incarnation];
}

function isCut(before: CoverageView, now: CoverageView): boolean {
  return isSameIncarnation(before, now) && (now[COVERAGE.watermark_ms] ?? -1) > (before[COVERAGE.watermark_ms] ?? -1);
}

function lane(gateway: GatewayView): Lane {
  const lags = gateway.links.map((link) => link?.[LINK.lag_ops] ?? null).filter((lag) => lag !== null);
  return {
    name: gateway.name,
    group: gateway.group,
    phase: gateway.phase,
    left: gateway.left,
    repairing: gateway.replica?.repairing ?? false,
    lag: lags.length > 0 ? Math.max(...lags) : null,
  };
}

function queue({ models }: MeshSnapshot): Derived['queue'] {
  if (models.length === 0) return null;
  return {
    gateways: sum(models.map((model) => model.queue.gateways)),
    engines: sum(models.map((model) => model.queue.engines)),
  };
}

function heldOps(snapshot: MeshSnapshot): number | null {
  const held = snapshot.gateways.flatMap((gateway) => gateway.replica?.ops_held ?? []);
  return held.length > 0 ? sum(held) : null;
}

/** Returns the age of the newest watermark, or `null` if nothing has been evicted. */
function evictionAge(snapshot: MeshSnapshot): number | null {
  let newest_ms = -1;
  for (const worker of snapshot.workers) {
    for (const coverage of worker.coverage) newest_ms = Math.max(newest_ms, coverage?.[COVERAGE.watermark_ms] ?? -1);
  }
  return newest_ms < 0 ? null : Math.max(0, snapshot.t_ms - newest_ms);
}

function imbalances(snapshot: MeshSnapshot): Pick<Derived, 'requests_imbalance' | 'queued_imbalance'> {
  const up = snapshot.workers.filter((worker) => worker.up !== false);
  return {
    requests_imbalance: imbalance(up.map((worker) => worker.requests)),
    queued_imbalance: imbalance(up.map((worker) => worker.queued_tokens)),
  };
}

/** Appends a sample unless it repeats the previous one, and drops the samples that the rate window no longer needs. */
function withSample(samples: Sample[], next: Sample, sameReplicaId: boolean): Sample[] {
  const last = samples[samples.length - 1];
  if (!last) return [next];

  // Under a new replica ID, the counters restarted from zero at some point after the previous report.
  if (!sameReplicaId) return [{ at_ms: last.at_ms, traffic: NO_TRAFFIC }, next];

  const elapsed_ms = next.at_ms - last.at_ms;
  const isUnchanged = TRAFFIC_CLASSES.every((name) => next.traffic[name].bytes === last.traffic[name].bytes);
  if (elapsed_ms < SAME_REPORT_MS || (isUnchanged && elapsed_ms < RATE_MS / 2)) return samples;

  // Keep one sample from before the window as the baseline.
  const all = [...samples, next];
  return all.slice(Math.max(0, all.findIndex(({ at_ms }) => at_ms > next.at_ms - RATE_MS) - 1));
}

/** Returns the per-second rates between the first and the last sample, or `null` if there are fewer than two. */
function rates(samples: Sample[]): Record<TrafficClass, Rate> | null {
  const first = samples[0];
  const last = samples.at(-1);
  if (!first || !last || first === last) return null;

  const seconds = Math.max(last.at_ms - first.at_ms, SAME_REPORT_MS) / 1000;
  const rate = (name: TrafficClass): Rate => ({
    bytes: counterIncrease(first.traffic[name].bytes, last.traffic[name].bytes, true) / seconds,
    frames: counterIncrease(first.traffic[name].frames, last.traffic[name].frames, true) / seconds,
  });
  return { push: rate('push'), control: rate('control'), repair: rate('repair') };
}

function addRates(
  total: Record<TrafficClass, Rate> | null,
  more: Record<TrafficClass, Rate>,
): Record<TrafficClass, Rate> {
  const add = (name: TrafficClass): Rate => ({
    bytes: (total?.[name].bytes ?? 0) + more[name].bytes,
    frames: (total?.[name].frames ?? 0) + more[name].frames,
  });
  return { push: add('push'), control: add('control'), repair: add('repair') };
}

/** The cumulative routing counters, apart from the outcomes. */
const ROUTING_COUNTERS = ['measured', 'prompt_tokens', 'predicted_tokens', 'cached_tokens'] as const;
const NO_ROUTING: RoutingView = {
  measured: 0,
  prompt_tokens: 0,
  predicted_tokens: 0,
  cached_tokens: 0,
  in_flight: 0,
  outcomes: {},
};

/** Returns how much the routing counters grew. If any decreased, the process restarted, and all count from zero. */
function routingIncrease(before: RoutingView, now: RoutingView): RoutingView {
  const hasRestarted =
    ROUTING_COUNTERS.some((name) => now[name] < before[name]) ||
    Object.entries(before.outcomes).some(([name, count]) => (now.outcomes[name] ?? 0) < count);
  const baseline = hasRestarted ? NO_ROUTING : before;

  const outcomes = Object.entries(now.outcomes).map(([name, count]) => [name, count - (baseline.outcomes[name] ?? 0)]);
  const increase = { ...NO_ROUTING, in_flight: now.in_flight, outcomes: Object.fromEntries(outcomes) };
  for (const name of ROUTING_COUNTERS) increase[name] = now[name] - baseline[name];
  return increase;
}

function addRouting(base: RoutingView | null, more: RoutingView): RoutingView {
  const total = { ...(base ?? NO_ROUTING), outcomes: { ...(base?.outcomes ?? {}) } };
  total.measured += more.measured;
  total.prompt_tokens += more.prompt_tokens;
  total.predicted_tokens += more.predicted_tokens;
  total.cached_tokens += more.cached_tokens;
  total.in_flight += more.in_flight;
  for (const [name, count] of Object.entries(more.outcomes)) total.outcomes[name] = (total.outcomes[name] ?? 0) + count;
  return total;
}
