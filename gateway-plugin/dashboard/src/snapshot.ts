// Parses and validates the gateway's JSON responses, most importantly the mesh snapshot.
//
// The snapshot types are generated from `gateway-plugin/status`, which documents the fields. Unknown values are `null`.
// Recordings from older gateways lack the fields that are checked as `optional`, so their readers need a fallback.
import { SCHEMA, VERSION, type FoundWorkers, type MeshSnapshot as GeneratedSnapshot } from './snapshot.generated';
import {
  nonNegative,
  anyNumber,
  record,
  fields,
  optional,
  list,
  nullable,
  tuple,
  text,
  safeInteger,
  boolean,
  isObject,
  type Check,
} from './check';
import { VERSION_MIN, upgrade } from './upgrade';

export type * from './snapshot.generated';

export interface MeshSnapshot extends GeneratedSnapshot {
  /** How many snapshots the gateway dropped from its history just before this one, which inherited their events. */
  merged?: number;
}

export type Level = 'info' | 'warn' | 'bad';

/** The field positions in a `LinkView` tuple. */
export const LINK = {
  linked: 0,
  last_seen_ms: 1,
  lag_ops: 2,
  lag_ms: 3,
  rtt_us: 4,
  offset_ms: 5,
  loss_permille: 6,
  works: 7,
} as const;
/** The field positions in a `CoverageView` tuple. */
export const COVERAGE = { incarnation: 0, blocks: 1, digest: 2, watermark_ms: 3, newest_ms: 4, age_ms: 5 } as const;

/** The response from `/api/info`. */
export interface Info {
  mode: 'live' | 'playback';
  label: string;
  package_version: string;
}

/** Applies the same check to several fields. */
const sameType = (names: string[], check: Check): Record<string, Check> =>
  Object.fromEntries(names.map((name) => [name, check]));

const LINK_ROW = tuple(
  boolean,
  nullable(nonNegative),
  nullable(nonNegative),
  nullable(nonNegative),
  nullable(nonNegative),
  nullable(anyNumber),
  nullable(nonNegative),
  nullable(boolean),
);
const COVERAGE_ROW = tuple(nonNegative, nonNegative, text, nullable(nonNegative), nullable(nonNegative), nonNegative);

const GATEWAY = fields({
  name: text,
  zone: optional(text),
  replica_id: text,
  me: boolean,
  left: boolean,
  dropped_from_dns: optional(boolean),
  health: fields({
    condition: text,
    ...sameType(['lag_ops', 'lag_ms', 'connected_peers', 'silent_ms'], nullable(nonNegative)),
  }),
  ...sameType(['propagation_p99_ms', 'sent_bytes_per_s'], nullable(nonNegative)),
  age_ms: nullable(nonNegative),
  phase: nullable(text),
  digest: nullable(text),
  vector: nullable(text),
  group: nullable(safeInteger),
  clock_ahead_ms: nullable(anyNumber),
  traffic: nullable(fields(sameType(['sent_bytes', 'repair_bytes'], nonNegative))),
  repair: nullable(fields(sameType(['aborted', 'segments_new', 'mismatches'], nonNegative))),
  propagation: nullable(list(nonNegative)),
  routing: nullable(
    fields({
      ...sameType(['measured', 'prompt_tokens', 'predicted_tokens', 'cached_tokens'], nonNegative),
      outcomes: record(nonNegative),
    }),
  ),
  links: list(nullable(LINK_ROW)),
});

const FEED = fields({
  publishers: list(text),
  standbys: list(text),
  state: text,
  ...sameType(['for_ms', 'lag_ms', 'position', 'stored_blocks', 'age_ms'], nullable(nonNegative)),
  is_complete: nullable(boolean),
});

const RESULTS = fields({
  ...sameType(['requests_per_s', 'concurrency', 'computed_tokens_per_s', 'output_tokens_per_s'], nonNegative),
  ...sameType(
    ['failed_ratio', 'abandoned_ratio', 'rate_limited_ratio', 'goodput_ratio', 'cache_hit_ratio'],
    nullable(nonNegative),
  ),
  ...sameType(['ttft_p50_ms', 'ttft_p99_ms', 'tpot_ms'], nullable(nonNegative)),
  ...sameType(['shadow_selected_hit_ratio', 'shadow_covey_hit_ratio'], nullable(nonNegative)),
  miss_causes: nullable(fields(sameType(['new', 'evicted', 'elsewhere', 'lost', 'unexpected'], nonNegative))),
  is_rate_unknown: optional(boolean),
  outcomes_per_s: optional(record(nonNegative)),
  top_error: optional(nullable(text)),
  cache_hits_from_engines: optional(boolean),
  time_ms: nullable(fields({ queue: nonNegative, first_token: nullable(nonNegative), decoding: nonNegative })),
  unstable_prefix: nullable(fields({ ratio: nonNegative, position_tokens: nonNegative })),
});

const WORKER = fields({
  id: text,
  zone: optional(text),
  url: nullable(text),
  pool: optional(nullable(text)),
  up: nullable(boolean),
  capacity_tokens: nullable(nonNegative),
  capacity_source: nullable(text),
  requests: nonNegative,
  queued_tokens: nonNegative,
  differs: boolean,
  state: optional(nullable(text)),
  feed: optional(nullable(FEED)),
  coverage: list(nullable(COVERAGE_ROW)),
  results: nullable(RESULTS),
  uptime_ms: optional(nullable(nonNegative)),
  restarts: optional(nonNegative),
  external_requests: optional(nonNegative),
  ...sameType(['concurrency_limit', 'kv_usage_percent', 'kv_budget_percent'], optional(nullable(nonNegative))),
  slowness: nullable(nonNegative),
});

const INCIDENT = fields({
  ...sameType(['kind', 'severity', 'what', 'where', 'effect', 'action'], text),
  is_about_mesh: optional(boolean),
  changes: optional(list(fields({ t_ms: safeInteger, text }))),
  since_ms: safeInteger,
});

const HEADROOM = fields({
  compute_utilization: nonNegative,
  cache_utilization: nullable(nonNegative),
  needed_workers: nonNegative,
  is_held: optional(boolean),
  limit: text,
  cheapest_worker: nullable(text),
});

const MODEL = fields({
  name: text,
  workers: nonNegative,
  eligible_workers: nonNegative,
  routing_mode: text,
  results: RESULTS,
  curve: nullable(fields({ capacity_tokens: nonNegative, points: list(tuple(nonNegative, nonNegative)) })),
  cache_advice: optional(nullable(text)),
  slo: fields(sameType(['ttft_ms', 'ttft_per_1000_tokens_ms', 'tpot_ms', 'target'], nonNegative)),
  queue: fields(sameType(['gateways', 'for_kv_cache', 'overdue', 'engines'], nonNegative)),
  headroom: nullable(HEADROOM),
  zones: optional(list(fields({ zone: text, headroom: nullable(HEADROOM) }))),
});

const ZONE = fields({
  name: text,
  ...sameType(['gateways', 'reachable_gateways', 'workers', 'eligible_workers'], nonNegative),
  ...sameType(['requests_per_s', 'spillover_ratio'], nullable(nonNegative)),
});

const SNAPSHOT = fields({
  seq: safeInteger,
  merged: optional(safeInteger),
  t_ms: safeInteger,
  source: fields({
    kind: text,
    viewer: nullable(text),
    cluster: text,
    package_version: text,
    seed: nullable(anyNumber),
  }),
  verdict: fields({
    word: text,
    why: text,
    since_ms: safeInteger,
    converged_ms: nullable(safeInteger),
    seen: nonNegative,
    missing: nonNegative,
  }),
  network: fields({
    ...sameType(['reporting_gateways', 'expected_gateways'], nonNegative),
    ...sameType(['propagation_p50_ms', 'propagation_p99_ms', 'disrupted_ms'], nullable(nonNegative)),
    ...sameType(['sent_bytes_per_s', 'repair_bytes_per_s'], nullable(nonNegative)),
    last_recovery: nullable(fields(sameType(['duration_ms', 'disrupted_ms', 'age_ms'], nonNegative))),
  }),
  serving: fields({ word: text, why: text, since_ms: safeInteger }),
  incidents: list(INCIDENT),
  results: RESULTS,
  models: list(MODEL),
  zones: optional(list(ZONE)),
  spillover_ratio: optional(nonNegative),
  gateways: list(GATEWAY),
  workers: list(WORKER),
  workers_hidden: nonNegative,
  tenants: list(fields({ name: text, model: text, results: RESULTS })),
  tenants_hidden: nonNegative,
  events: list(fields({ t_ms: safeInteger, gateway: nullable(text), kind: text, level: text, text })),
  faults: list(fields({ kind: text, gateways: list(text), text, since_ms: safeInteger })),
  propagation_bounds_ms: list(nonNegative),
});

const INFO = fields({ mode: text, label: text, package_version: text });

const NOT_JSON = 'not JSON';

/** Parses and validates a snapshot of any supported version. Returns an error message if it is invalid. */
export function parseSnapshot(line: string): MeshSnapshot | string {
  let value: unknown;
  try {
    value = JSON.parse(line);
  } catch {
    return NOT_JSON;
  }
  if (!isObject(value)) return 'not an object';

  const { schema, version } = value;
  if (schema !== SCHEMA) return `not a mesh snapshot (schema ${String(schema)})`;
  if (typeof version !== 'number') return 'the snapshot has no version';
  if (version > VERSION)
    return `snapshot version ${version} is from a later release, and this one reads up to version ${VERSION}; upgrade Covey`;
  if (version < VERSION_MIN)
    return `snapshot version ${version} is too old, because Covey reads version ${VERSION_MIN} and later`;
  upgrade(value);

  // The error starts with a path such as `.gateways[0]`, whose leading dot is dropped.
  const error = SNAPSHOT(value);
  return error === null ? (value as unknown as MeshSnapshot) : `invalid mesh snapshot: ${error.slice(1)}`;
}

/** Parses a recording with one snapshot per line. Returns an error message for the first invalid line. */
export function parseRecording(content: string): MeshSnapshot[] | string {
  const snapshots: MeshSnapshot[] = [];
  const lines = content.split('\n');
  for (const [index, line] of lines.entries()) {
    if (line.trim() === '') continue;
    const snapshot = parseSnapshot(line);
    if (typeof snapshot !== 'string') {
      snapshots.push(snapshot);
      continue;
    }

    // The last line is incomplete if the recording is still being written.
    if (snapshot === NOT_JSON && snapshots.length > 0 && index === lines.length - 1) break;
    return `line ${index + 1}: ${snapshot}`;
  }
  return snapshots.length > 0 ? snapshots : 'it has no snapshots';
}

const FOUND_WORKERS = fields({ gateways: list(text), workers: list(WORKER), matches: safeInteger });

/** Validates the response from `/api/workers`. Returns `null` if it is invalid. */
export function parseFoundWorkers(value: unknown): FoundWorkers | null {
  return FOUND_WORKERS(value) === null ? (value as FoundWorkers) : null;
}

/** One request and its routing decision. A request that never reached a worker has no decision. */
export interface RequestView {
  gateway: string;
  id: string;
  unix_ms: number;
  model: string | null;
  tenant: string | null;
  worker: string | null;
  /** How the request ended, or `null` while it is queued or in flight. */
  ending: string | null;
  /** The HTTP status, or `null` while the request is in flight or if its worker never responded. */
  status?: number | null;
  error?: string | null;
  prompt_tokens: number | null;
  cached_tokens: number | null;
  queue_ms: number;
  /** The time to first token, including `queue_ms`. */
  ttft_ms: number | null;
  reason: string | null;
}

/** The response from `/api/requests`. */
export interface FoundRequests {
  requests: RequestView[];
  /** Names of the gateways that did not respond. */
  unanswered: string[];
}

const REQUEST = fields({
  ...sameType(['gateway', 'id'], text),
  ...sameType(['model', 'tenant', 'worker', 'reason', 'ending'], nullable(text)),
  ...sameType(['unix_ms', 'queue_ms'], nonNegative),
  ...sameType(['prompt_tokens', 'cached_tokens', 'ttft_ms'], nullable(nonNegative)),
  status: optional(nullable(nonNegative)),
  error: optional(nullable(text)),
});

/** Validates the response from `/api/requests`. Returns an error message if it is invalid. */
export function parseFoundRequests(value: unknown): FoundRequests | string {
  const error = fields({ requests: list(REQUEST), unanswered: list(text) })(value);
  return error === null ? (value as FoundRequests) : `invalid response:${error}`;
}

/** Validates the response from `/api/info`. Returns an error message if it is invalid. */
export function parseInfo(value: unknown): Info | string {
  const error = INFO(value);
  return error === null ? (value as Info) : `invalid response from api/info:${error}`;
}
