// Generates the parts of a snapshot that the first screen shows: the verdict about requests, incidents, results and models.

const NAMES = ['qwen3-32b', 'meta-llama/Llama-3.3-70B-Instruct', 'gpt-oss-120b'];
const MULTIPLES = [0.25, 0.5, 1, 2, 4];
/** Hit ratios and the actual one, of pools that are limited by capacity, by routing, and by neither. */
const CURVES = [[[0.41, 0.6, 0.76, 0.87, 0.9], 0.74], [[0.55, 0.72, 0.84, 0.85, 0.85], 0.66], [[0.7, 0.86, 0.91, 0.91, 0.92], 0.9]];
const SEPARATE = 'This fails no request. A conversation that moves between these gateways can miss its cache.';

/** Returns these parts for the present state of a `FakeMesh`. */
export function answers(mesh) {
  const { models, outage } = mesh.story;
  const serving = outage ? { word: 'outage', why: 'every request fails: no worker is left' } : { word: 'served', why: `${mesh.workers.length} workers are available` };
  const pools = Array.from({ length: models }, (_, at) => model(mesh, at));
  const requests_per_s = pools.reduce((sum, { results: of }) => sum + of.requests_per_s, 0);
  return { serving: { ...serving, since_ms: mesh.start_ms }, incidents: incidents(mesh), results: { ...results(mesh, 0), requests_per_s }, models: pools };
}

function results({ t, story: { shadow, outage } }, at) {
  const wave = Math.sin(t / 9000 + at);
  const cached_share = CURVES[at % CURVES.length][1] + 0.02 * wave;
  return {
    requests_per_s: (42 + 5 * wave) / (at + 1), failed_share: outage ? 1 : 0, first_token_p50_ms: 184 + 20 * wave, first_token_p99_ms: 1420, cached_share,
    through_mesh_share: shadow ? 0 : 0.7 * cached_share, through_mesh_tokens_per_s: shadow ? 0 : 61_000,
    shadow_selected_share: shadow ? 0.31 : null, shadow_mesh_share: shadow ? 0.78 : null,
  };
}

function model(mesh, at) {
  const [ratios, actual] = CURVES[at % CURVES.length];
  const workers = Math.ceil(mesh.workers.length / mesh.story.models);
  return {
    name: NAMES[at] ?? `model-${at + 1}`, workers, eligible_workers: mesh.story.outage ? 0 : workers, routing_mode: mesh.story.shadow ? 'shadow' : 'on', results: results(mesh, at),
    curve: { capacity_tokens: 180_000 * workers, points: MULTIPLES.map((multiple, nth) => [multiple, ratios[nth]]), actual },
  };
}

function incidents(mesh) {
  const lonely = mesh.pieces[mesh.lonely].name;
  const partition = {
    kind: 'partition', severity: 'critical', what: `The mesh is partitioned: 1 of ${mesh.n} gateways cannot be reached`, where: `${lonely} on one side; gw-1 and others on the other`,
    since_ms: mesh.start_ms + 20_000, effect: SEPARATE, action: 'Check firewalls and routes between their mesh addresses (UDP).',
  };
  const cut = mesh.isCut(mesh.lonely) ? [partition] : [];
  if (!mesh.story.outage) return cut;
  const since_ms = mesh.start_ms;
  return [{
    kind: 'no_worker', severity: 'critical', what: `No worker is left for model ${NAMES[0]}: 6 are down or stalled`, where: `w0, w1, w2 and 3 more, seen from all ${mesh.n} gateways`, since_ms,
    effect: `Every request for model ${NAMES[0]} fails.`, action: 'Start the engines again, and read their logs. If they run, check the network between gateways and workers.',
  }, ...cut, {
    kind: 'discovery_failed', severity: 'warning', what: 'Discovery of the workers of engines.inference-production-europe-west4.svc.cluster.local has failed: no such name', where: 'gw-2', since_ms,
    effect: 'The last known workers serve the requests. New workers get none.', action: 'Check the name of the service, the DNS or Kubernetes API server, and the permissions (RBAC) of the gateway.',
  }, {
    kind: 'settings_differ', severity: 'warning', what: 'The setting `block_bytes` differs between gateways: gw-2 has 128; the others have 256', where: 'gw-2', since_ms,
    effect: SEPARATE, action: 'Set the same `block_bytes` on all gateways, and reload or restart the changed ones.',
  }];
}
