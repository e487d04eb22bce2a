// Computes values from a snapshot and earlier ones: rates, differences of counters, lanes of the ribbon, cuts, mismatches.
//
// The numbers of a gateway have the age of its report, so rates refer to the time between reports, not between snapshots. The counters of
// traffic, repair and propagation start at 0 in each replica ID. The counters of routing results start at 0 with the process; a decrease
// shows that it was restarted.
import type { CoverageView, EffectView, GatewayView, MeshSnapshot, Phase, RepairView, TrafficView } from './snapshot';

export const CLASSES = ['push', 'control', 'repair'] as const;
export type Class = (typeof CLASSES)[number];

/** State of a gateway's lane of the ribbon at one moment. */
export interface Lane {
  name: string;
  group: number | null;
  phase: Phase | null;
  left: boolean;
  repairing: boolean;
  /** Largest number of ops that it is missing from another gateway; `null` if unknown. */
  lag: number | null;
}

/** Cuts since the last snapshot. A list of all pairs of gateway and worker would be too large to store for an hour. */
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

export interface Derived {
  lanes: Map<string, Lane>;
  /** Ops applied since the last snapshot, by age; `null` if unknown. */
  propagation: number[] | null;
  /** Traffic per second by class, over all gateways with reports; `null` without reports. */
  traffic: Record<Class, Rate> | null;
  applied: number | null;
  duplicate: number | null;
  held: number | null;
  cuts: Cuts;
  /** Milliseconds since the last use of the most recent block that was cut, over all workers. */
  frontier_ms: number | null;
  mismatches: Mismatch[];
  /** Increase since the last snapshot. */
  effect: EffectView | null;
  requests_balance: number | null;
  queued_balance: number | null;
  /** Waiting requests of all models; `null` without models. */
  queue: { gateways: number; engines: number } | null;
}

interface Sample {
  /** Time of the report, in displayed time. */
  at_ms: number;
  traffic: TrafficView;
}

/** Last report of a gateway, for differences. */
interface Known {
  replica_id: string;
  /** Its traffic counters of the last `RATE_MS`, oldest first. */
  traffic: Sample[];
  repair: RepairView | null;
  propagation: number[] | null;
  effect: EffectView | null;
}

/** Different watermarks are only a mismatch after this time, because reports have different ages. */
const STAYS_MS = 5000;
/** Reports with a smaller distance are the same report. */
const SAME_SUMMARY_MS = 100;
/** Period of the rates of traffic. Counters can be a second older than their report, so rates of single seconds jump between 0 and twice the rate. */
const RATE_MS = 10_000;
const NO_TRAFFIC: TrafficView = { push: { frames: 0, bytes: 0 }, control: { frames: 0, bytes: 0 }, repair: { frames: 0, bytes: 0 } };

/** Returns the increase of a counter, or its value after a restart. */
export function grown(before: number, now: number, sameReplicaId: boolean): number {
  return sameReplicaId && now >= before ? now - before : now;
}

/** Returns the increase of buckets, or their values after a restart. */
export function grownBuckets(before: number[], now: number[], sameReplicaId: boolean): number[] {
  const whole = sameReplicaId && before.length === now.length && now.every((count, at) => count >= (before[at] ?? 0));
  return whole ? now.map((count, at) => count - (before[at] ?? 0)) : [...now];
}

/** Returns the ratio of the largest value to the mean; `null` for fewer than two values. */
export function balance(values: number[]): number | null {
  const sum = values.reduce((total, value) => total + value, 0);
  return values.length > 1 && sum > 0 ? Math.max(...values) / (sum / values.length) : null;
}

/** Computes values that depend on earlier snapshots. Each stream of snapshots has its own. */
export class Deriver {
  private known = new Map<string, Known>();
  /** Last known coverage by worker and gateway. */
  private coverage = new Map<string, Map<string, CoverageView>>();
  /** Different watermarks at equal vectors: start time, and whether they were reported. */
  private differ = new Map<string, { since_ms: number; reported: boolean }>();

  /** `t_ms` never decreases, even if the clock of the viewer is set back. */
  next(snapshot: MeshSnapshot, t_ms = snapshot.t_ms): Derived {
    const out: Derived = {
      lanes: new Map(snapshot.gateways.map((gateway) => [gateway.name, lane(gateway)])),
      propagation: null, traffic: null, applied: null, duplicate: null,
      held: heldOps(snapshot),
      cuts: this.cuts(snapshot),
      frontier_ms: frontier(snapshot),
      mismatches: this.mismatches(snapshot, t_ms),
      effect: null,
      queue: queue(snapshot),
      ...balances(snapshot),
    };
    for (const gateway of snapshot.gateways) this.gateway(t_ms, gateway, out);
    return out;
  }

  private gateway(t_ms: number, gateway: GatewayView, out: Derived): void {
    if (gateway.age_ms === null) return;
    const before = this.known.get(gateway.name);
    const sameReplicaId = before?.replica_id === gateway.replica_id;
    const now: Known = {
      replica_id: gateway.replica_id, traffic: before?.traffic ?? [], repair: gateway.repair ?? before?.repair ?? null,
      propagation: gateway.propagation ?? before?.propagation ?? null, effect: gateway.effect ?? before?.effect ?? null,
    };
    if (before) this.differences(gateway, before, sameReplicaId, out);
    if (gateway.traffic) {
      now.traffic = withSample(now.traffic, { at_ms: t_ms - gateway.age_ms, traffic: gateway.traffic }, sameReplicaId);
      // The last rate of a silent gateway is not its present one.
      const found = gateway.age_ms < RATE_MS ? rates(now.traffic) : null;
      if (found) out.traffic = plus(out.traffic, found);
    }
    this.known.set(gateway.name, now);
  }

  private differences(gateway: GatewayView, before: Known, sameReplicaId: boolean, out: Derived): void {
    const { repair, propagation, effect } = gateway;
    if (repair && before.repair) {
      out.applied = (out.applied ?? 0) + grown(before.repair.applied_ops, repair.applied_ops, sameReplicaId);
      out.duplicate = (out.duplicate ?? 0) + grown(before.repair.duplicate_ops, repair.duplicate_ops, sameReplicaId);
      const more = grown(before.repair.mismatches, repair.mismatches, sameReplicaId);
      if (more > 0) out.mismatches.push({ gateway: gateway.name, text: `${more} mismatch${more > 1 ? 'es' : ''} found by ${gateway.name}: equal clean vectors, different digests` });
    }
    if (propagation && before.propagation) {
      const more = grownBuckets(before.propagation, propagation, sameReplicaId);
      out.propagation = more.map((count, at) => count + (out.propagation?.[at] ?? 0));
    }
    if (effect && before.effect) out.effect = plusEffect(out.effect, grownEffect(before.effect, effect));
    else if (effect) out.effect = plusEffect(out.effect, { ...NO_EFFECT, in_flight: effect.in_flight });
  }

  private cuts(snapshot: MeshSnapshot): Cuts {
    const [gateways, workers] = [new Set<string>(), new Set<string>()];
    let count = 0;
    // Workers that are no longer listed are forgotten, so that memory is bounded.
    this.coverage = new Map(snapshot.workers.map(({ id }) => [id, this.coverage.get(id) ?? new Map()]));
    for (const worker of snapshot.workers) {
      const known = this.coverage.get(worker.id);
      worker.by.forEach((coverage, at) => {
        const name = snapshot.gateways[at]?.name;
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

  /** Returns different watermarks at equal vectors. Each is returned once until it disappears. */
  private mismatches(snapshot: MeshSnapshot, t_ms: number): Mismatch[] {
    const found: Mismatch[] = [];
    const now: typeof this.differ = new Map();
    for (const { worker, one, other, watermarks } of watermarkMismatches(snapshot)) {
      const key = `${worker}\n${one}\n${other}\n${watermarks.join()}`;
      const known = this.differ.get(key) ?? { since_ms: t_ms, reported: false };
      now.set(key, known);
      // The reports in a snapshot of a gateway have different ages, so the difference must last.
      if (known.reported || (snapshot.source.viewer !== null && t_ms - known.since_ms < STAYS_MS)) continue;
      known.reported = true;
      found.push({ gateway: other, text: `${one} and ${other} have equal clean vectors and cut ${worker} differently` });
    }
    this.differ = now;
    return found;
  }
}

export interface WatermarkMismatch {
  worker: string;
  one: string;
  other: string;
  watermarks: [number | null, number | null];
}

/** Returns clean replicas with equal vectors and different watermarks in the same incarnation. */
export function watermarkMismatches(snapshot: MeshSnapshot): WatermarkMismatch[] {
  const found: WatermarkMismatch[] = [];
  const clean = snapshot.gateways.map((gateway, at) => ({ ...gateway, at })).filter(({ phase, vector, left }) => phase === 'clean' && vector !== null && !left);
  for (const worker of snapshot.workers) {
    const first = new Map<string, { name: string; coverage: CoverageView }>();
    for (const { name, vector, at } of clean) {
      const coverage = worker.by[at];
      if (!coverage || vector === null) continue;
      const seen = first.get(vector);
      if (!seen) first.set(vector, { name, coverage });
      else if (seen.coverage[0] === coverage[0] && seen.coverage[3] !== coverage[3]) found.push({ worker: worker.id, one: seen.name, other: name, watermarks: [seen.coverage[3], coverage[3]] });
    }
  }
  return found;
}

/** Returns whether the watermark rose within one incarnation. */
function isCut(before: CoverageView, now: CoverageView): boolean {
  return before[0] === now[0] && (now[3] ?? -1) > (before[3] ?? -1);
}

function lane(gateway: GatewayView): Lane {
  const lags = gateway.sees.map((cell) => cell?.[2] ?? null).filter((lag): lag is number => lag !== null);
  return {
    name: gateway.name, group: gateway.group, phase: gateway.phase, left: gateway.left,
    repairing: gateway.replica?.repairing ?? false,
    lag: lags.length > 0 ? Math.max(...lags) : null,
  };
}

function queue({ models }: MeshSnapshot): Derived['queue'] {
  const sum = (place: 'gateways' | 'engines'): number => models.reduce((total, model) => total + model.queue[place], 0);
  return models.length === 0 ? null : { gateways: sum('gateways'), engines: sum('engines') };
}

function heldOps(snapshot: MeshSnapshot): number | null {
  const held = snapshot.gateways.flatMap((gateway) => (gateway.replica ? [gateway.replica.ops_held] : []));
  return held.length > 0 ? held.reduce((sum, value) => sum + value, 0) : null;
}

function frontier(snapshot: MeshSnapshot): number | null {
  let latest_ms = -1;
  for (const { by } of snapshot.workers) {
    for (const coverage of by) latest_ms = Math.max(latest_ms, coverage?.[3] ?? -1);
  }
  return latest_ms < 0 ? null : Math.max(0, snapshot.t_ms - latest_ms);
}

function balances(snapshot: MeshSnapshot): Pick<Derived, 'requests_balance' | 'queued_balance'> {
  const up = snapshot.workers.filter((worker) => worker.up !== false);
  return {
    requests_balance: balance(up.map((worker) => worker.requests)),
    queued_balance: balance(up.map((worker) => worker.queued_tokens)),
  };
}

/** Adds a sample, unless it repeats the last one, and removes those that the period of the rates does not need. */
function withSample(samples: Sample[], next: Sample, sameReplicaId: boolean): Sample[] {
  const last = samples[samples.length - 1];
  if (!last) return [next];
  // A new replica ID has counted from 0, at some time after the last report.
  if (!sameReplicaId) return [{ at_ms: last.at_ms, traffic: NO_TRAFFIC }, next];
  const elapsed_ms = next.at_ms - last.at_ms;
  const isUnchanged = CLASSES.every((name) => next.traffic[name].bytes === last.traffic[name].bytes);
  if (elapsed_ms < SAME_SUMMARY_MS || (isUnchanged && elapsed_ms < RATE_MS / 2)) return samples;
  const all = [...samples, next];
  return all.slice(Math.max(0, all.findIndex(({ at_ms }) => at_ms > next.at_ms - RATE_MS) - 1));
}

function rates(samples: Sample[]): Record<Class, Rate> | null {
  const [first, last] = [samples[0], samples[samples.length - 1]];
  if (!first || !last || first === last) return null;
  const seconds = Math.max(last.at_ms - first.at_ms, SAME_SUMMARY_MS) / 1000;
  const rate = (name: Class): Rate => ({
    bytes: grown(first.traffic[name].bytes, last.traffic[name].bytes, true) / seconds,
    frames: grown(first.traffic[name].frames, last.traffic[name].frames, true) / seconds,
  });
  return { push: rate('push'), control: rate('control'), repair: rate('repair') };
}

function plus(sum: Record<Class, Rate> | null, more: Record<Class, Rate>): Record<Class, Rate> {
  const add = (name: Class): Rate => ({ bytes: (sum?.[name].bytes ?? 0) + more[name].bytes, frames: (sum?.[name].frames ?? 0) + more[name].frames });
  return { push: add('push'), control: add('control'), repair: add('repair') };
}

/** Counters of routing results, without outcomes. */
const SUMS = ['measured', 'prompt_tokens', 'predicted_tokens', 'cached_tokens'] as const;
const NO_EFFECT: EffectView = { measured: 0, prompt_tokens: 0, predicted_tokens: 0, cached_tokens: 0, in_flight: 0, outcomes: {} };

/** Returns the increase of routing results, or their values after a restart of the process. */
export function grownEffect(before: EffectView, now: EffectView): EffectView {
  const names = [...new Set([...Object.keys(before.outcomes), ...Object.keys(now.outcomes)])];
  const restarted = SUMS.some((sum) => now[sum] < before[sum]) || names.some((name) => (now.outcomes[name] ?? 0) < (before.outcomes[name] ?? 0));
  const from = restarted ? NO_EFFECT : before;
  const more = (sum: (typeof SUMS)[number]): number => now[sum] - from[sum];
  return {
    measured: more('measured'), prompt_tokens: more('prompt_tokens'), predicted_tokens: more('predicted_tokens'), cached_tokens: more('cached_tokens'),
    in_flight: now.in_flight,
    outcomes: Object.fromEntries(Object.entries(now.outcomes).map(([name, count]) => [name, count - (from.outcomes[name] ?? 0)])),
  };
}

function plusEffect(sum: EffectView | null, more: EffectView): EffectView {
  const total = { ...(sum ?? NO_EFFECT), outcomes: { ...(sum?.outcomes ?? {}) } };
  total.measured += more.measured;
  total.prompt_tokens += more.prompt_tokens;
  total.predicted_tokens += more.predicted_tokens;
  total.cached_tokens += more.cached_tokens;
  total.in_flight += more.in_flight;
  for (const [name, count] of Object.entries(more.outcomes)) total.outcomes[name] = (total.outcomes[name] ?? 0) + count;
  return total;
}
