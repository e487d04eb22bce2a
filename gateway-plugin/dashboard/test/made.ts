// Constructs snapshots for tests. Fields without a value are unknown.
import type { LinkView, CoverageView, EventView, FaultView, GatewayView, MeshSnapshot, ModelView, ResultsView, WorkerView } from '../src/snapshot';

export function gateway(name: string, of: Partial<GatewayView> = {}): GatewayView {
  return {
    name, replica_id: `replica ID of ${name}`, me: false, left: false, age_ms: 0, phase: 'clean', digest: null, vector: null, group: 0, clock: null, clock_ahead_ms: null,
    replica: null, traffic: null, repair: null, propagation: null, effect: null, sees: [], ...of,
  };
}

export function worker(id: string, by: (CoverageView | null)[], of: Partial<WorkerView> = {}): WorkerView {
  return { id, url: null, up: null, capacity_tokens: null, capacity_source: null, requests: 0, queued_tokens: 0, differs: false, results: null, slowness: null, by, ...of };
}

export function coverage({ incarnation = 1, blocks = 10, digest = 'd', watermark = null, newest = null, age = 0 }: { incarnation?: number; blocks?: number; digest?: string; watermark?: number | null; newest?: number | null; age?: number } = {}): CoverageView {
  return [incarnation, blocks, digest, watermark, newest, age];
}

export function cell(linked: boolean, lag: number | null = 0): LinkView {
  return [linked, 100, lag, lag === null ? null : 0, 400, 0];
}

export function results(of: Partial<ResultsView> = {}): ResultsView {
  return {
    requests_per_s: 0, failed_share: null, first_token_p50_ms: null, first_token_p99_ms: null, cached_share: null,
    abandoned_share: null, limited_share: null, goodput_share: null, output_token_ms: null, concurrency: 0, computed_tokens_per_s: 0, output_tokens_per_s: 0,
    computed: null, time_ms: null, changed_start: null, shadow_selected_share: null, shadow_mesh_share: null, ...of,
  };
}

export function model(of: Partial<ModelView> = {}): ModelView {
  return {
    name: 'm', workers: 4, eligible_workers: 4, routing_mode: 'on', results: results(), headroom: null, curve: null,
    slo: { ttft_ms: 10_000, ttft_per_1000_tokens_ms: 500, time_per_output_token_ms: 500, share: 0.9 },
    queue: { gateways: 0, for_room: 0, overdue: 0, engines: 0 }, ...of,
  };
}

export function snapshot(seq: number, t_ms: number, gateways: GatewayView[] = [gateway('a')], workers: WorkerView[] = [], more: { events?: EventView[]; faults?: FaultView[]; kind?: string } = {}): MeshSnapshot {
  return {
    schema: 'covey-mesh-snapshot', version: 4, seq, t_ms,
    source: { kind: more.kind ?? 'live', viewer: 'a', cluster: 'c', package_version: '0', seed: null },
    serving: { word: 'served', why: '', since_ms: 0 }, incidents: [], results: results(), models: [], keys: [], keys_hidden: 0,
    verdict: { word: 'converged', why: '', since_ms: 0, converged_ms: t_ms, worst_lag_ops: 0, worst_lag_ms: 0, eta_ms: null, seen: gateways.length, missing: 0 },
    gateways, workers, workers_hidden: 0, events: more.events ?? [], faults: more.faults ?? [], propagation_bounds_ms: [1, 10, 100],
  };
}

export function event(text: string, of: Partial<EventView> = {}): EventView {
  return { t_ms: 0, gateway: null, kind: 'other', level: 'info', text, ...of };
}
