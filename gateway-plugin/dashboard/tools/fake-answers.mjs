// Generates a snapshot's serving data (verdict, incidents, results, models and tenants), and individual requests.

const NAMES = ['qwen3-32b', 'meta-llama/Llama-3.3-70B-Instruct', 'gpt-oss-120b'];
const MULTIPLES = [0.25, 0.5, 1, 2, 4];
/** Hit rate curves for a pool that is limited by its cache size, and for one that is not. */
const CURVES = [
  [0.41, 0.6, 0.76, 0.87, 0.9],
  [0.7, 0.86, 0.91, 0.91, 0.92],
];
const KEYS = ['agents', 'support-bot', 'search'];
const ROWS_MAX = 64;
const REJECTED = {
  ending: 'rejected',
  status: 404,
  error: 'model_not_found <img src=x>',
  model: null,
  worker: null,
  reason: null,
  prompt_tokens: null,
  cached_tokens: null,
  ttft_ms: null,
};
const SEPARATE = 'No requests fail. A conversation that moves between these gateways may miss the cache.';

/** Returns the serving data for the current state of a `FakeMesh`. */
export function answers(mesh) {
  const { models, tenants, outage } = mesh.story;
  const serving = outage
    ? { word: 'outage', why: 'every request fails: no worker is left' }
    : { word: 'served', why: `${mesh.workers.length} workers are available` };
  const pools = Array.from({ length: models }, (_, at) => model(mesh, at));
  const requests_per_s = pools.reduce((sum, { results: of }) => sum + of.requests_per_s, 0);
  return {
    serving: { ...serving, since_ms: mesh.start_ms },
    incidents: incidents(mesh).map((incident) => ({ changes: [], ...incident })),
    results: { ...results(mesh, 0), requests_per_s },
    models: pools,
    tenants: Array.from({ length: Math.min(tenants, ROWS_MAX) }, (_, at) => tenant(mesh, at)),
    tenants_hidden: Math.max(0, tenants - ROWS_MAX),
  };
}

/** Returns results that change with each snapshot. A higher `at` has fewer and slower requests. */
export function results({ t, story: { shadow, outage } }, at) {
  const wave = Math.sin(t / 9000 + at);
  const requests_per_s = (42 + 5 * wave) / (at + 1);
  return {
    requests_per_s,
    concurrency: 3 * requests_per_s,
    computed_tokens_per_s: 410 * requests_per_s,
    output_tokens_per_s: 120 * requests_per_s,
    outcomes_per_s: outage
      ? { server_error: 0.8 * requests_per_s, timed_out: 0.2 * requests_per_s }
      : { completed: 0.95 * requests_per_s, cancelled: 0.05 * requests_per_s },
    top_error: outage ? '503 no_worker' : null,
    cache_hits_from_engines: shadow,
    failed_ratio: outage ? 1 : 0,
    abandoned_ratio: 0,
    rate_limited_ratio: 0,
    goodput_ratio: outage ? 0 : at === 4 ? 0.62 : 0.98 + 0.01 * wave,
    ttft_p50_ms: 184 + 20 * wave + 50 * at,
    ttft_p99_ms: 820 + 90 * wave + 90 * at,
    tpot_ms: 22 + 2 * wave,
    cache_hit_ratio: CURVES[at % CURVES.length][2] + 0.02 * wave,
    miss_causes: { new: 0.7 + 0.05 * wave, evicted: 0.24 - 0.05 * wave, elsewhere: 0.06, lost: 0, unexpected: 0 },
    time_ms: { queue: 40 + 30 * wave, first_token: 210 + 20 * wave, decoding: 2600 + 100 * wave },
    unstable_prefix: null,
    shadow_selected_hit_ratio: shadow ? 0.31 : null,
    shadow_covey_hit_ratio: shadow ? 0.78 : null,
  };
}

export const modelName = (mesh, at) => mesh.naming.model?.(at) ?? NAMES[at] ?? `model-${at + 1}`;

function model(mesh, at) {
  const workers = Math.ceil(mesh.workers.length / mesh.story.models);
  const waiting = Math.max(0, Math.round(6 * Math.sin(mesh.t / 7000)));
  return {
    name: modelName(mesh, at),
    workers,
    eligible_workers: mesh.story.outage ? 0 : workers,
    routing_mode: mesh.story.shadow ? 'shadow' : 'on',
    results: results(mesh, at),
    slo: { ttft_ms: 10_000, ttft_per_1000_tokens_ms: 500, tpot_ms: 500, target: 0.9 },
    queue: { gateways: waiting, for_kv_cache: 0, overdue: 0, engines: Math.min(2, waiting) },
    headroom: {
      compute_utilization: 0.52,
      cache_utilization: 0.7,
      needed_workers: 0.7 * workers,
      is_held: mesh.story.outage,
      limit: 'cache',
      cheapest_worker: mesh.naming.worker(3),
    },
    cache_advice: 'More cache memory would let fewer workers serve this load.',
    curve: {
      capacity_tokens: 180_000 * workers,
      points: MULTIPLES.map((multiple, nth) => [multiple, CURVES[at % CURVES.length][nth]]),
    },
  };
}

function tenant(mesh, at) {
  const timestamp = at === 1 ? { cache_hit_ratio: 0.002, unstable_prefix: { ratio: 0.81, position_tokens: 64 } } : {};
  return {
    name: mesh.naming.tenant?.(at) ?? KEYS[at] ?? `team-${at + 1}`,
    model: modelName(mesh, at % mesh.story.models),
    results: { ...results(mesh, 2 * at + 1), ...timestamp },
  };
}

/** Returns the response of `/api/requests`. The second ID has characters that are special in URLs and in HTML. */
export function requests(mesh, order) {
  const request = (_, at) => ({
    gateway: mesh.pieces[at % mesh.n].name,
    id: at === 1 ? '<img src=x>/?#' : `${order}-${mesh.seq}-${at}`,
    unix_ms: mesh.start_ms + mesh.t - 130 * at,
    model: mesh.naming.model?.(at % 2) ?? NAMES[0],
    tenant: mesh.naming.tenant?.(at % 4) ?? KEYS[at % 4] ?? null,
    worker: mesh.workers[at % mesh.workers.length].id,
    reason: 'cache',
    ending: at === 0 ? null : 'completed',
    status: at === 0 ? null : 200,
    error: null,
    prompt_tokens: 2000 + 90 * at,
    cached_tokens: at === 0 ? null : 1600,
    queue_ms: order === 'slow' ? 9000 - 100 * at : 0,
    ttft_ms: at === 0 ? null : 180 + at,
    ...(order === 'failed' || at === 5 ? REJECTED : {}),
  });
  return {
    requests: Array.from({ length: 50 }, request),
    unanswered: mesh.isCut(mesh.lonely) ? [mesh.pieces[mesh.lonely].name] : [],
  };
}

export const describePartition = (mesh) => `The mesh is partitioned: 1 of ${mesh.n} gateways cannot be reached`;

function incidents(mesh) {
  const lonely = mesh.pieces[mesh.lonely].name;
  const partition = {
    kind: 'partition',
    is_about_mesh: true,
    severity: 'critical',
    what: describePartition(mesh),
    where: `${lonely} on one side; ${mesh.pieces[0].name} and others on the other`,
    since_ms: mesh.start_ms + 20_000,
    effect: SEPARATE,
    action: 'Check firewalls and routes between their mesh addresses (UDP).',
  };
  const cut = mesh.isCut(mesh.lonely) ? [partition] : [];
  if (!mesh.story.outage) return cut;
  const since_ms = mesh.start_ms;
  return [
    {
      kind: 'no_worker',
      severity: 'critical',
      what: `No worker is left for model ${NAMES[0]}: 6 are down or stalled`,
      where: `w0, w1, w2 and 3 more, seen from all ${mesh.n} gateways`,
      since_ms,
      changes: [
        { t_ms: since_ms, text: 'gw-1 reloaded its configuration' },
        { t_ms: since_ms, text: 'w0 restarted' },
      ],
      effect: `Every request for model ${NAMES[0]} fails.`,
      action:
        'Start the engines again, and read their logs. If they run, check the network between gateways and workers.',
    },
    ...cut,
    {
      kind: 'discovery_failed',
      severity: 'warning',
      what: 'Discovery of the workers of engines.inference-production-europe-west4.svc.cluster.local has failed: no such name',
      where: 'gw-2',
      since_ms,
      effect: 'The last known workers serve the requests. New workers receive no traffic.',
      action:
        'Check the name of the service, the DNS or Kubernetes API server, and the permissions (RBAC) of the gateway.',
    },
    {
      kind: 'settings_differ',
      is_about_mesh: true,
      severity: 'warning',
      what: 'The setting `block_bytes` differs between gateways: gw-2 has 128; the others have 256',
      where: 'gw-2',
      since_ms,
      effect: SEPARATE,
      action: 'Set the same `block_bytes` on all gateways, and reload or restart the changed ones.',
    },
  ];
}
