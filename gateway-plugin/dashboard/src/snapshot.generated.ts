// Generated from the Rust types in gateway-plugin/status, which also document the fields. Do not edit.
// To update: COVEY_WRITE_GOLDEN=1 cargo test -p covey-status --lib reference::

export const SCHEMA = "covey-mesh-snapshot";
export const VERSION = 7;

export type Change = {
  t_ms: number,
  text: string,
};

export type Condition = "differs" | "isolated" | "unreachable" | "syncing" | "lagging" | "link_down" | "in_sync" | "dropped" | "left" | "unknown";

export type CoverageView = [number, number, string, number | null, number | null, number];

export type CurveView = {
  capacity_tokens: number,
  points: Array<[number, number]>,
};

export type EventView = {
  t_ms: number,
  gateway: string | null,
  kind: string,
  level: string,
  text: string,
};

export type FaultView = {
  kind: string,
  gateways: Array<string>,
  text: string,
  since_ms: number,
};

export type FeedCounts = {
  exact: number,
  gap: number,
  bootstrapping: number,
  stale: number,
  unread: number,
};

export type FeedHealth = "stale" | "bootstrapping" | "gap" | "exact";

export type FeedView = {
  publishers: Array<string>,
  standbys: Array<string>,
  state: FeedHealth,
  for_ms: number | null,
  lag_ms: number | null,
  position: number | null,
  stored_blocks: number | null,
  is_complete: boolean | null,
  age_ms: number | null,
};

export type FoundWorkers = {
  gateways: Array<string>,
  workers: Array<ListedWorker>,
  matches: number,
};

export type GatewayView = {
  name: string,
  zone?: string,
  replica_id: string,
  me: boolean,
  left: boolean,
  dropped_from_dns: boolean,
  health: HealthView,
  age_ms: number | null,
  phase: Phase | null,
  digest: string | null,
  vector: string | null,
  group: number | null,
  clock_ahead_ms: number | null,
  traffic: TrafficView | null,
  repair: RepairView | null,
  propagation: Array<number> | null,
  propagation_p99_ms: number | null,
  sent_bytes_per_s: number | null,
  routing: RoutingView | null,
  links: Array<LinkView | null>,
};

export type Headroom = {
  compute_utilization: number,
  cache_utilization: number | null,
  needed_workers: number,
  limit: string,
  cheapest_worker: string | null,
  is_held: boolean,
  is_slo_unreachable: boolean,
};

export type HealthView = {
  condition: Condition,
  lag_ops: number | null,
  lag_ms: number | null,
  connected_peers: number | null,
  silent_ms: number | null,
};

export type Incident = {
  kind: string,
  severity: Severity,
  is_about_mesh: boolean,
  what: string,
  where: string,
  since_ms: number,
  effect: string,
  action: string,
  changes: Array<Change>,
};

export type LinkView = [boolean, number | null, number | null, number | null, number | null, number | null, number | null, boolean | null];

export type ListedWorker = {
  results: ResultsView | null,
  slowness: number | null,
  uptime_ms: number | null,
  restarts: number,
  differs: boolean,
  feed: FeedView | null,
  coverage: Array<CoverageView | null>,
  id: string,
  url: string | null,
  zone?: string,
  pool: string | null,
  role: string,
  incarnation: number,
  up: boolean | null,
  state: WorkerState | null,
  ineligible: string | null,
  has_events: boolean,
  capacity_tokens: number | null,
  capacity_source: string | null,
  requests: number,
  queued_tokens: number,
  external_requests: number,
  concurrency_limit: number | null,
  kv_usage_percent: number | null,
  kv_budget_percent: number | null,
};

export type MeshSnapshot = {
  schema: string,
  version: number,
  seq: number,
  t_ms: number,
  source: Source,
  serving: ServingView,
  verdict: VerdictView,
  network: NetworkView,
  incidents: Array<Incident>,
  results: ResultsView,
  models: Array<ModelView>,
  tenants: Array<TenantView>,
  tenants_hidden: number,
  zones?: Array<ZoneView>,
  spillover_ratio?: number,
  gateways: Array<GatewayView>,
  workers: Array<ListedWorker>,
  workers_hidden: number,
  feeds: FeedCounts,
  events: Array<EventView>,
  faults: Array<FaultView>,
  propagation_bounds_ms: Array<number>,
};

export type MissCauses = {
  new: number,
  evicted: number,
  elsewhere: number,
  lost: number,
  unexpected: number,
};

export type ModelView = {
  name: string,
  workers: number,
  eligible_workers: number,
  routing_mode: string,
  results: ResultsView,
  slo: Slo,
  queue: QueueView,
  headroom: Headroom | null,
  zones?: Array<ZoneDemand>,
  curve: CurveView | null,
  cache_advice: string | null,
};

export type NetworkView = {
  reporting_gateways: number,
  expected_gateways: number,
  propagation_p50_ms: number | null,
  propagation_p99_ms: number | null,
  sent_bytes_per_s: number | null,
  repair_bytes_per_s: number | null,
  disrupted_ms: number | null,
  last_recovery: RecoveryView | null,
};

export type Phase = "joining" | "clean" | "dirty";

export type PhasesView = {
  queue: number,
  first_token: number | null,
  decoding: number,
};

export type QueueView = {
  gateways: number,
  for_kv_cache: number,
  overdue: number,
  engines: number,
};

export type RecoveryView = {
  duration_ms: number,
  disrupted_ms: number,
  age_ms: number,
};

export type RepairView = {
  aborted: number,
  segments_new: number,
  mismatches: number,
};

export type ResultsView = {
  requests_per_s: number,
  is_rate_unknown?: boolean,
  outcomes_per_s: { [key in string]: number },
  top_error: string | null,
  failed_ratio: number | null,
  abandoned_ratio: number | null,
  rate_limited_ratio: number | null,
  goodput_ratio: number | null,
  ttft_p50_ms: number | null,
  ttft_p99_ms: number | null,
  tpot_ms: number | null,
  cache_hit_ratio: number | null,
  cache_hits_from_engines: boolean,
  concurrency: number,
  computed_tokens_per_s: number,
  output_tokens_per_s: number,
  miss_causes: MissCauses | null,
  time_ms: PhasesView | null,
  unstable_prefix: UnstablePrefix | null,
  shadow_selected_hit_ratio: number | null,
  shadow_covey_hit_ratio: number | null,
};

export type RoutingView = {
  measured: number,
  prompt_tokens: number,
  predicted_tokens: number,
  cached_tokens: number,
  outcomes: { [key in string]: number },
};

export type Serving = "served" | "waiting" | "slow" | "failing" | "outage" | "unknown";

export type ServingView = {
  word: Serving,
  why: string,
  since_ms: number,
};

export type Severity = "critical" | "warning";

export type Slo = {
  target: number,
  tpot_ms: number,
  ttft_ms: number,
  ttft_per_1000_tokens_ms: number,
};

export type Source = {
  kind: string,
  viewer: string | null,
  cluster: string,
  package_version: string,
  seed: number | null,
};

export type TenantView = {
  name: string,
  model: string,
  results: ResultsView,
};

export type TrafficView = {
  sent_bytes: number,
  repair_bytes: number,
};

export type UnstablePrefix = {
  ratio: number,
  position_tokens: number,
};

export type Verdict = "converged" | "converging" | "degraded" | "partitioned" | "diverged" | "unknown";

export type VerdictView = {
  word: Verdict,
  why: string,
  since_ms: number,
  converged_ms: number | null,
  seen: number,
  missing: number,
};

export type WorkerState = "up" | "starting" | "drained" | "disabled" | "asleep" | "down" | "stalled" | "ejected";

export type ZoneDemand = {
  zone: string,
  eligible_workers: number,
  requests_per_s: number,
  waiting_requests: number,
  headroom: Headroom | null,
};

export type ZoneView = {
  name: string,
  gateways: number,
  reachable_gateways: number,
  workers: number,
  eligible_workers: number,
  requests_per_s: number | null,
  spillover_ratio: number | null,
};
