// Types and checks of the mesh snapshot. `gateway-plugin/status/src/snapshot.rs` documents the fields. Unknown values are `null`.
import { amount, anyNumber, each, fields, later, list, maybe, row, text, whole, yesNo, type Check } from './check';

export const SCHEMA = 'covey-mesh-snapshot';
export const VERSION = 4;

export type Word = 'converged' | 'converging' | 'degraded' | 'diverged' | 'partitioned' | 'unknown';
export type Phase = 'joining' | 'clean' | 'dirty';
export type Level = 'info' | 'warn' | 'bad';

export interface MeshSnapshot {
  schema: string;
  version: number;
  seq: number;
  /** Number of snapshots before this one that the gateway has removed from its history. This one has their events. */
  merged?: number;
  t_ms: number;
  source: Source;
  serving: ServingView;
  verdict: VerdictView;
  incidents: Incident[];
  results: ResultsView;
  models: ModelView[];
  keys: KeyView[];
  keys_hidden: number;
  gateways: GatewayView[];
  workers: WorkerView[];
  workers_hidden: number;
  events: EventView[];
  faults: FaultView[];
  propagation_bounds_ms: number[];
}

export interface Source {
  kind: string;
  viewer: string | null;
  cluster: string;
  package_version: string;
  seed: number | null;
}

export interface ServingView {
  word: string;
  why: string;
  since_ms: number;
}

export interface Incident {
  kind: string;
  severity: string;
  what: string;
  where: string;
  since_ms: number;
  effect: string;
  action: string;
}

export interface ResultsView {
  requests_per_s: number;
  failed_share: number | null;
  first_token_p50_ms: number | null;
  first_token_p99_ms: number | null;
  cached_share: number | null;
  abandoned_share: number | null;
  limited_share: number | null;
  goodput_share: number | null;
  output_token_ms: number | null;
  concurrency: number;
  computed_tokens_per_s: number;
  output_tokens_per_s: number;
  computed: Record<'new' | 'evicted' | 'elsewhere' | 'lost', number> | null;
  time_ms: Record<'queue' | 'first_token' | 'decoding', number> | null;
  changed_start: { share: number; position_tokens: number } | null;
  shadow_selected_share: number | null;
  shadow_mesh_share: number | null;
}

export interface ModelView {
  name: string;
  workers: number;
  eligible_workers: number;
  routing_mode: string;
  results: ResultsView;
  slo: Record<'ttft_ms' | 'ttft_per_1000_tokens_ms' | 'time_per_output_token_ms' | 'share', number>;
  queue: Record<'gateways' | 'for_room' | 'overdue' | 'engines', number>;
  headroom: HeadroomView | null;
  curve: CurveView | null;
}

export interface HeadroomView {
  compute_share: number;
  cache_share: number | null;
  needed_workers: number;
  limit: string;
  cheapest_worker: string | null;
}

export interface KeyView {
  name: string;
  model: string;
  results: ResultsView;
}

export interface CurveView {
  capacity_tokens: number;
  points: [multiple: number, ratio: number][];
}

export interface VerdictView {
  word: string;
  why: string;
  since_ms: number;
  converged_ms: number | null;
  worst_lag_ops: number | null;
  worst_lag_ms: number | null;
  eta_ms: number | null;
  seen: number;
  missing: number;
}

export interface GatewayView {
  name: string;
  replica_id: string;
  me: boolean;
  left: boolean;
  age_ms: number | null;
  phase: Phase | null;
  digest: string | null;
  vector: string | null;
  group: number | null;
  clock: string | null;
  clock_ahead_ms: number | null;
  replica: ReplicaView | null;
  traffic: TrafficView | null;
  repair: RepairView | null;
  propagation: number[] | null;
  effect: EffectView | null;
  sees: (LinkView | null)[];
}

export type LinkView = [
  linked: boolean,
  last_seen_ms: number | null,
  lag_ops: number | null,
  lag_ms: number | null,
  rtt_us: number | null,
  offset_ms: number | null,
];

export interface ReplicaView {
  ops_applied: number;
  ops_held: number;
  replica_ids: number;
  workers: number;
  holders: number;
  blocks: number;
  log_bytes: number;
  repairing: boolean;
}

export interface Sent {
  frames: number;
  bytes: number;
}

export interface TrafficView {
  push: Sent;
  control: Sent;
  repair: Sent;
}

export interface RepairView {
  applied_ops: number;
  duplicate_ops: number;
  pulled_logs: number;
  started: number;
  done: number;
  aborted: number;
  deferred: number;
  segments: number;
  segments_new: number;
  mismatches: number;
}

export interface EffectView {
  measured: number;
  prompt_tokens: number;
  predicted_tokens: number;
  cached_tokens: number;
  in_flight: number;
  outcomes: Record<string, number>;
}

export interface WorkerView {
  id: string;
  url: string | null;
  up: boolean | null;
  /** `up`, `starting`, `drained`, `asleep`, `down`, `stalled` or `ejected`. */
  state?: string | null;
  capacity_tokens: number | null;
  capacity_source: string | null;
  requests: number;
  queued_tokens: number;
  differs: boolean;
  results: ResultsView | null;
  slowness: number | null;
  /** Missing in snapshots of older gateways. */
  feed?: FeedView | null;
  by: (CoverageView | null)[];
}

export interface FeedView {
  publishers: string[];
  standbys: string[];
  state: string;
  for_ms: number | null;
  lag_ms: number | null;
  position: number | null;
  stored_blocks: number | null;
  is_complete: boolean | null;
  age_ms: number | null;
}

export type CoverageView = [
  incarnation: number,
  blocks: number,
  digest: string,
  watermark_ms: number | null,
  newest_ms: number | null,
  age_ms: number,
];

export interface EventView {
  t_ms: number;
  gateway: string | null;
  kind: string;
  level: string;
  text: string;
}

export interface FaultView {
  kind: string;
  gateways: string[];
  text: string;
  since_ms: number;
}

/** Response of `/api/info`. */
export interface Info {
  mode: 'live' | 'playback';
  label: string;
  package_version: string;
}

const NAMED = (names: string[], of: Check): Record<string, Check> => Object.fromEntries(names.map((name) => [name, of]));
const SENT = fields({ frames: amount, bytes: amount });
const CELL = row(yesNo, maybe(amount), maybe(amount), maybe(amount), maybe(amount), maybe(anyNumber));
const COVERAGE = row(amount, amount, text, maybe(amount), maybe(amount), amount);

const GATEWAY = fields({
  name: text, replica_id: text, me: yesNo, left: yesNo, age_ms: maybe(amount), phase: maybe(text), digest: maybe(text), vector: maybe(text), group: maybe(whole),
  clock: maybe(text), clock_ahead_ms: maybe(anyNumber),
  replica: maybe(fields({ ...NAMED(['ops_applied', 'ops_held', 'replica_ids', 'workers', 'holders', 'blocks', 'log_bytes'], amount), repairing: yesNo })),
  traffic: maybe(fields({ push: SENT, control: SENT, repair: SENT })),
  repair: maybe(fields(NAMED(['applied_ops', 'duplicate_ops', 'pulled_logs', 'started', 'done', 'aborted', 'deferred', 'segments', 'segments_new', 'mismatches'], amount))),
  propagation: maybe(list(amount)),
  effect: maybe(fields({ ...NAMED(['measured', 'prompt_tokens', 'predicted_tokens', 'cached_tokens', 'in_flight'], amount), outcomes: each(amount) })),
  sees: list(maybe(CELL)),
});

const FEED = fields({
  publishers: list(text), standbys: list(text), state: text, ...NAMED(['for_ms', 'lag_ms', 'position', 'stored_blocks', 'age_ms'], maybe(amount)), is_complete: maybe(yesNo),
});

const RESULTS = fields({
  ...NAMED(['requests_per_s', 'concurrency', 'computed_tokens_per_s', 'output_tokens_per_s'], amount),
  ...NAMED(['failed_share', 'abandoned_share', 'limited_share', 'goodput_share', 'cached_share'], maybe(amount)),
  ...NAMED(['first_token_p50_ms', 'first_token_p99_ms', 'output_token_ms'], maybe(amount)),
  ...NAMED(['shadow_selected_share', 'shadow_mesh_share'], maybe(amount)),
  computed: maybe(fields(NAMED(['new', 'evicted', 'elsewhere', 'lost'], amount))),
  time_ms: maybe(fields(NAMED(['queue', 'first_token', 'decoding'], amount))),
  changed_start: maybe(fields({ share: amount, position_tokens: amount })),
});

const WORKER = fields({
  id: text, url: maybe(text), up: maybe(yesNo), capacity_tokens: maybe(amount), capacity_source: maybe(text), requests: amount, queued_tokens: amount, differs: yesNo,
  state: later(maybe(text)), feed: later(maybe(FEED)), by: list(maybe(COVERAGE)),
  results: maybe(RESULTS), slowness: maybe(amount),
});

const INCIDENT = fields({ ...NAMED(['kind', 'severity', 'what', 'where', 'effect', 'action'], text), since_ms: whole });

const MODEL = fields({
  name: text, workers: amount, eligible_workers: amount, routing_mode: text, results: RESULTS,
  curve: maybe(fields({ capacity_tokens: amount, points: list(row(amount, amount)) })),
  slo: fields(NAMED(['ttft_ms', 'ttft_per_1000_tokens_ms', 'time_per_output_token_ms', 'share'], amount)),
  queue: fields(NAMED(['gateways', 'for_room', 'overdue', 'engines'], amount)),
  headroom: maybe(fields({ compute_share: amount, cache_share: maybe(amount), needed_workers: amount, limit: text, cheapest_worker: maybe(text) })),
});

const SNAPSHOT = fields({
  seq: whole, merged: later(whole), t_ms: whole,
  source: fields({ kind: text, viewer: maybe(text), cluster: text, package_version: text, seed: maybe(anyNumber) }),
  verdict: fields({ word: text, why: text, since_ms: whole, converged_ms: maybe(whole), worst_lag_ops: maybe(amount), worst_lag_ms: maybe(amount), eta_ms: maybe(amount), seen: amount, missing: amount }),
  serving: fields({ word: text, why: text, since_ms: whole }), incidents: list(INCIDENT), results: RESULTS, models: list(MODEL),
  gateways: list(GATEWAY), workers: list(WORKER), workers_hidden: amount,
  keys: list(fields({ name: text, model: text, results: RESULTS })), keys_hidden: amount,
  events: list(fields({ t_ms: whole, gateway: maybe(text), kind: text, level: text, text })),
  faults: list(fields({ kind: text, gateways: list(text), text, since_ms: whole })),
  propagation_bounds_ms: list(amount),
});

const INFO = fields({ mode: text, label: text, package_version: text });

const NOT_JSON = 'not JSON';

/** Parses and checks a snapshot. Returns the reason if it is invalid. */
export function parseSnapshot(line: string): MeshSnapshot | string {
  let value: unknown;
  try {
    value = JSON.parse(line);
  } catch {
    return NOT_JSON;
  }
  if (typeof value !== 'object' || value === null) return 'not an object';
  const snapshot = value as Partial<MeshSnapshot>;
  if (snapshot.schema !== SCHEMA) return `not a mesh snapshot (schema ${String(snapshot.schema)})`;
  if (snapshot.version !== VERSION) return `version ${String(snapshot.version)} of the snapshot; this page supports ${VERSION}`;
  const wrong = SNAPSHOT(value);
  return wrong === null ? (value as MeshSnapshot) : `invalid mesh snapshot: ${wrong.slice(1)}`;
}

/** Parses a recording with one snapshot per line. Returns the line and the reason if a snapshot is invalid. */
export function parseRecording(all: string): MeshSnapshot[] | string {
  const snapshots: MeshSnapshot[] = [];
  const lines = all.split('\n');
  for (const [at, line] of lines.entries()) {
    if (line.trim() === '') continue;
    const snapshot = parseSnapshot(line);
    if (typeof snapshot !== 'string') {
      snapshots.push(snapshot);
      continue;
    }
    // The last line is incomplete if the recording is still being written.
    if (snapshot === NOT_JSON && snapshots.length > 0 && at === lines.length - 1) break;
    return `line ${at + 1}: ${snapshot}`;
  }
  return snapshots.length > 0 ? snapshots : 'it has no snapshots';
}

/** Response of `/api/workers`. `by` has the order of its `gateways`. */
export interface FoundWorkers {
  gateways: string[];
  workers: WorkerView[];
  matches: number;
}

const FOUND = fields({ gateways: list(text), workers: list(WORKER), matches: whole });

/** Returns `null` if the response of `/api/workers` is invalid. */
export function parseFoundWorkers(value: unknown): FoundWorkers | null {
  return FOUND(value) === null ? (value as FoundWorkers) : null;
}

export interface RequestView {
  gateway: string;
  id: string;
  unix_ms: number;
  model: string;
  tenant: string | null;
  worker: string;
  /** `null` while the request is in flight. */
  ending: string | null;
  prompt_tokens: number;
  cached_tokens: number | null;
  queue_ms: number;
  /** Excludes `queue_ms`. */
  ttft_ms: number | null;
  reason: string;
}

/** Response of `/api/requests`. */
export interface FoundRequests {
  requests: RequestView[];
  /** Names of the gateways that did not respond. */
  unanswered: string[];
}

const REQUEST = fields({
  ...NAMED(['gateway', 'id', 'model', 'worker', 'reason'], text),
  ...NAMED(['tenant', 'ending'], maybe(text)),
  ...NAMED(['unix_ms', 'prompt_tokens', 'queue_ms'], amount),
  ...NAMED(['cached_tokens', 'ttft_ms'], maybe(amount)),
});

/** Parses the response of `/api/requests`. Returns the reason if it is invalid. */
export function parseFoundRequests(value: unknown): FoundRequests | string {
  const wrong = fields({ requests: list(REQUEST), unanswered: list(text) })(value);
  return wrong === null ? (value as FoundRequests) : `invalid response:${wrong}`;
}

/** Parses the response of `/api/info`. */
export function parseInfo(value: unknown): Info | string {
  const wrong = INFO(value);
  return wrong === null ? (value as Info) : `invalid response of api/info:${wrong}`;
}
