// Constructs snapshots for tests. Fields without a value are unknown.
import type {
  LinkView,
  CoverageView,
  EventView,
  FaultView,
  GatewayView,
  MeshSnapshot,
  ModelView,
  ResultsView,
  ListedWorker,
} from '../src/snapshot';

export function gateway(name: string, overrides: Partial<GatewayView> = {}): GatewayView {
  return {
    name,
    replica_id: `replica ID of ${name}`,
    me: false,
    left: false,
    dropped_from_dns: false,
    health: { condition: 'in_sync', lag_ops: null, lag_ms: null, connected_peers: null, silent_ms: null },
    propagation_p99_ms: null,
    sent_bytes_per_s: null,
    age_ms: 0,
    phase: 'clean',
    digest: null,
    vector: null,
    group: 0,
    clock_ahead_ms: null,
    traffic: null,
    repair: null,
    propagation: null,
    routing: null,
    links: [],
    ...overrides,
  };
}

export function worker(
  id: string,
  coverage: (CoverageView | null)[],
  overrides: Partial<ListedWorker> = {},
): ListedWorker {
  return {
    pool: null,
    role: 'both',
    incarnation: 0,
    state: null,
    ineligible: null,
    has_events: false,
    feed: null,
    uptime_ms: null,
    restarts: 0,
    id,
    url: null,
    up: null,
    capacity_tokens: null,
    capacity_source: null,
    requests: 0,
    queued_tokens: 0,
    external_requests: 0,
    concurrency_limit: null,
    kv_usage_percent: null,
    kv_budget_percent: null,
    differs: false,
    results: null,
    slowness: null,
    coverage,
    ...overrides,
  };
}

export function coverage({
  incarnation = 1,
  blocks = 10,
  digest = 'd',
  watermark = null,
  newest = null,
  age = 0,
}: {
  incarnation?: number;
  blocks?: number;
  digest?: string;
  watermark?: number | null;
  newest?: number | null;
  age?: number;
} = {}): CoverageView {
  return [incarnation, blocks, digest, watermark, newest, age];
}

export function cell(linked: boolean, lag: number | null = 0): LinkView {
  return [linked, 100, lag, lag === null ? null : 0, 400, 0, 0, linked];
}

export function results(overrides: Partial<ResultsView> = {}): ResultsView {
  return {
    requests_per_s: 0,
    failed_ratio: null,
    ttft_p50_ms: null,
    ttft_p99_ms: null,
    cache_hit_ratio: null,
    outcomes_per_s: {},
    top_error: null,
    cache_hits_from_engines: false,
    abandoned_ratio: null,
    rate_limited_ratio: null,
    goodput_ratio: null,
    tpot_ms: null,
    concurrency: 0,
    computed_tokens_per_s: 0,
    output_tokens_per_s: 0,
    miss_causes: null,
    time_ms: null,
    unstable_prefix: null,
    shadow_selected_hit_ratio: null,
    shadow_covey_hit_ratio: null,
    ...overrides,
  };
}

export function model(overrides: Partial<ModelView> = {}): ModelView {
  return {
    name: 'm',
    workers: 4,
    eligible_workers: 4,
    routing_mode: 'on',
    results: results(),
    headroom: null,
    curve: null,
    cache_advice: null,
    slo: { ttft_ms: 10_000, ttft_per_1000_tokens_ms: 500, tpot_ms: 500, target: 0.9 },
    queue: { gateways: 0, for_kv_cache: 0, overdue: 0, engines: 0 },
    ...overrides,
  };
}

export function snapshot(
  seq: number,
  t_ms: number,
  gateways: GatewayView[] = [gateway('a')],
  workers: ListedWorker[] = [],
  more: { events?: EventView[]; faults?: FaultView[]; kind?: string } = {},
): MeshSnapshot {
  return {
    schema: 'covey-mesh-snapshot',
    version: 7,
    seq,
    t_ms,
    source: { kind: more.kind ?? 'live', viewer: 'a', cluster: 'c', package_version: '0', seed: null },
    serving: { word: 'served', why: '', since_ms: 0 },
    incidents: [],
    results: results(),
    models: [],
    tenants: [],
    tenants_hidden: 0,
    verdict: {
      word: 'converged',
      why: '',
      since_ms: 0,
      converged_ms: t_ms,
      seen: gateways.length,
      missing: 0,
    },
    network: {
      reporting_gateways: gateways.length,
      expected_gateways: gateways.length,
      propagation_p50_ms: null,
      propagation_p99_ms: null,
      sent_bytes_per_s: null,
      repair_bytes_per_s: null,
      disrupted_ms: null,
      last_recovery: null,
    },
    feeds: { exact: 0, gap: 0, bootstrapping: 0, stale: 0, unread: 0 },
    gateways,
    workers,
    workers_hidden: 0,
    events: more.events ?? [],
    faults: more.faults ?? [],
    propagation_bounds_ms: [1, 10, 100],
  };
}

export function event(text: string, overrides: Partial<EventView> = {}): EventView {
  return { t_ms: 0, gateway: null, kind: 'other', level: 'info', text, ...overrides };
}
