//! Adds random clients, engines and engine outages to a plan, so that the run exercises the real router.
//!
//! The engines are deliberately tiny. They start rejecting requests within seconds, which forces the gateways to queue.

use covey_router::Tuning;

use super::workers::{drain_label, draw_cache, worker_down};
use super::{maybe_log_uniform, zones};
use crate::kernel::Random;
use crate::scenario::{
    AGREEMENT_US, CachePlan, EnginePlan, Fault, Method, Plan, Serving, WorkerGroup, WorkerRole,
};
use crate::workload::{ClientPlan, MODEL, Source};

/// When the traffic starts by default. By then, the gateways have found each other.
const TRAFFIC_FROM_MS: u64 = 3_000;

/// Makes requests wait for KV cache headroom even if they gain nothing from it.
pub(super) const EAGER_ADMISSION_CONTROL: Tuning = Tuning {
    gain_min: -1e6,
    ..Tuning::DEFAULT
};

/// Returns the settings that all random plans with clients start from.
pub(super) fn plain_serving(workload: Source, engine: EnginePlan) -> Serving {
    Serving {
        workload,
        from_ms: TRAFFIC_FROM_MS,
        groups: Vec::new(),
        engine,
        block_tokens: None,
        runs_to_end: false,
        method: Method::Covey,
        admission_control: false,
        gateway_waiting_max: None,
        queue_timeout_ms: None,
        assumed_cache_tokens: None,
        tuning: None,
        slo: None,
        worker_delay_ms: 0,
        has_local_clocks: true,
        autoscaler: None,
        zones: Vec::new(),
        ignores_zones: false,
        router_seed: 0,
    }
}

/// Gives every third seed clients and engines instead of generated operations. This resizes the fleet, so it must
/// run before any fault is drawn.
pub(super) fn draw_serving(plan: &mut Plan) {
    if plan.seed % 3 != 2 {
        return;
    }

    let mut random = plan.random_stream("serving");
    plan.nodes = plan.nodes.min(5);
    plan.workers = random.log_uniform_int(1, 6) as usize;
    zones::draw_zoned_fleet_size(plan);
    plan.capacity_tokens = random.log_uniform_int(64, 800);
    // Allow enough time for queueing to start, which takes three reports that an engine is full.
    plan.faults_ms = random.between(6_000, 12_000);

    let tenants = random.between(1, 4);
    let mut tenant_rates: Vec<_> = (0..tenants)
        .map(|_| random.log_uniform_int(2, 60))
        .collect();
    let mut engine = draw_engine(&mut random);

    // Add a tenant that floods the fleet. The flood should hit the engines' concurrency limit rather than their
    // cache size.
    if random.chance(0.5) {
        tenant_rates.push(random.log_uniform_int(100, 400));
        plan.workers = plan.workers.min(3);
        plan.capacity_tokens = plan.capacity_tokens.max(200) * engine.cache.groups.len() as u64;
        engine.running_max = random.between(2, 4) as usize;
        engine.decode_step_us = random.between(20_000, 50_000);
    }

    // Such short requests gain nothing from waiting for KV cache headroom. Some plans make them wait anyway, so
    // that admission control is tested under faults.
    let forces_admission_control = plan.random_stream("admission").chance(0.6);
    let tuning = forces_admission_control.then_some(EAGER_ADMISSION_CONTROL);

    let groups = draw_groups(plan, &engine);
    let clients = draw_clients(plan, tenant_rates.len(), &groups);
    let workload = Source::Short {
        per_s: tenant_rates,
        clients,
    };
    plan.serving = Some(Serving {
        groups,
        from_ms: random.below(1_000),
        admission_control: draw_admission_control(plan),
        tuning,
        gateway_waiting_max: Some(random.log_uniform_int(1, 24) as usize),
        ..plain_serving(workload, engine)
    });
}

/// Turns admission control on in half of the plans.
pub(super) fn draw_admission_control(plan: &Plan) -> bool {
    plan.random_stream("admission control").chance(0.5)
}

/// Sometimes assigns workers to a second model, and sometimes splits the rest into prefill and decode workers.
/// Workers outside the returned groups serve the default model.
fn draw_groups(plan: &Plan, engine: &EnginePlan) -> Vec<WorkerGroup> {
    let mut random = plan.random_stream("groups");
    let new_group = |workers, role| WorkerGroup {
        role,
        ..WorkerGroup::new(workers, plan.capacity_tokens, engine.clone())
    };

    let mut groups = Vec::new();
    let mut unassigned = plan.workers;
    if unassigned > 1 && random.chance(0.4) {
        let workers = 1 + random.index(unassigned - 1);
        groups.push(WorkerGroup {
            model: "small".to_owned(),
            engine: draw_engine(&mut random),
            ..new_group(workers, WorkerRole::Both)
        });
        unassigned -= workers;
    }

    if unassigned > 1 && random.chance(0.4) {
        let prefill_workers = 1 + random.index(unassigned - 1);
        groups.push(new_group(prefill_workers, WorkerRole::Prefill));
        groups.push(new_group(unassigned - prefill_workers, WorkerRole::Decode));
    }
    groups
}

/// Draws each tenant's client behaviour, including which model it requests.
fn draw_clients(plan: &Plan, tenants: usize, groups: &[WorkerGroup]) -> Vec<ClientPlan> {
    let mut random = plan.random_stream("clients");
    let bytes_per_token = random.between(20, 60) as f64 / 10.0;

    let mut clients = Vec::new();
    for _ in 0..tenants {
        // If the fleet has a second model, the first group serves it.
        let model = match groups.first() {
            Some(group) if random.chance(0.5) => &group.model,
            _ => MODEL,
        };
        clients.push(ClientPlan {
            model: model.to_owned(),
            bytes_per_token: random.chance(0.75).then_some(bytes_per_token),
            streaming: [0.0, 0.5, 1.0, 1.0][random.index(4)],
            has_session_ids: random.chance(0.5),
            timeout_ms: maybe_log_uniform(&mut random, 0.2, 20, 2_000),
            retries: random.chance(0.2).into(),
            ..ClientPlan::default()
        });
    }
    clients
}

/// Adapts the features drawn so far to a plan with real routers, and adds the faults that only such plans support.
pub(super) fn draw_serving_faults(plan: &mut Plan) {
    let Some(serving) = &mut plan.serving else {
        return;
    };
    if plan.feeds.is_some() {
        serving.method = Method::CoveyEvents;
    }

    // KV events and pending prompts come from the engines and routers, so turn off their synthetic generators.
    plan.caches.clear();
    plan.pending_hashes_max = 0;

    draw_engine_outages(plan);
    draw_health_check_faults(plan);
}

/// Sometimes removes the start time from all engines' metrics.
pub(super) fn draw_missing_start_times(plan: &mut Plan) {
    let omits_start_time = plan.random_stream("start times").chance(0.4);
    let Some(serving) = &mut plan.serving else {
        return;
    };

    serving.engine.omits_start_time = omits_start_time;
    for group in &mut serving.groups {
        group.engine.omits_start_time = omits_start_time;
    }
}

/// Drains and restarts an engine that has no start time. An operator may also forget its cache at any moment.
pub(super) fn draw_maintenance(plan: &mut Plan) {
    let serving = plan.serving.as_ref();
    if !serving.is_some_and(|serving| serving.engine.omits_start_time) {
        return;
    }

    let mut random = plan.random_stream("maintenance");
    let node = random.index(plan.nodes);
    let worker = random.index(plan.workers);

    // By this time, the owners have usually scraped counters that can fall.
    let at_ms = random.between(4_500, plan.faults_ms - 1_000);
    let for_ms = random.between(500, 3_000);
    plan.schedule(at_ms - 500, drain_label(node, worker));
    plan.schedule(at_ms, worker_down(worker, for_ms));

    if random.chance(0.5) {
        let at_ms = plan.draw_time_ms(&mut random);
        plan.schedule(at_ms, Fault::Raise { node, worker });
    }
}

/// Draws outages that each kill a range of consecutive workers.
fn draw_engine_outages(plan: &mut Plan) {
    plan.maybe_add_some("outages", 0.5, 1..=3, |plan, random| {
        let worker = random.index(plan.workers);
        Fault::WorkersDown {
            worker,
            count: random.between(1, (plan.workers - worker) as u64) as usize,
            for_ms: random.log_uniform_int(50, 6_000),
        }
    });
}

/// Disrupts a worker's *owners*, the two gateways that run its health checks on behalf of the mesh. Either one
/// owner cannot reach the worker, or both freeze just as the worker restarts or dies.
fn draw_health_check_faults(plan: &mut Plan) {
    let Some(mut random) = plan.enable_with_chance("owners", 0.3) else {
        return;
    };

    // The fault must outlast the time within which every gateway has to know the worker's state (I19).
    let at_ms = random.between(1_500, 3_000);
    plan.faults_ms = plan.faults_ms.max(at_ms + AGREEMENT_US / 1_000 + 500);
    let worker = random.index(plan.workers);
    let for_ms = plan.faults_ms - at_ms;

    match random.index(3) {
        0 => plan.schedule(at_ms, Fault::BlockOwner { worker, for_ms }),
        1 => {
            plan.schedule(at_ms, Fault::WorkerRestart { worker });
            plan.schedule(at_ms, Fault::FreezeOwners { worker, for_ms });
        }
        _ => {
            plan.schedule(at_ms, worker_down(worker, for_ms));
            plan.schedule(at_ms, Fault::FreezeOwners { worker, for_ms });
        }
    }
}

/// Draws a parameter for the engine's cost model. Sometimes returns 0, which disables that cost.
fn draw_optional_cost(random: &mut Random, min: u64, max: u64) -> u64 {
    let is_enabled = random.chance(0.7);
    let value = random.log_uniform_int(min, max);
    if is_enabled { value } else { 0 }
}

/// Draws a small engine's speeds, request limits and cache layout.
fn draw_engine(random: &mut Random) -> EnginePlan {
    let attention_tokens = draw_optional_cost(random, 30, 1_000) as u32;
    let decode_step_us = draw_optional_cost(random, 5_000, 50_000);
    let decode_read_tokens_per_s = draw_optional_cost(random, 20_000, 1_000_000);

    EnginePlan {
        prefill_tokens_per_s: random.log_uniform_int(1_000, 20_000) as u32,
        attention_tokens,
        chunk_tokens: random.log_uniform_int(16, 128) as u32,
        decode_step_us,
        decode_read_tokens_per_s,
        running_max: random.log_uniform_int(1, 16) as usize,
        waiting_max: random.log_uniform_int(1, 64) as usize,
        cache: if random.chance(0.5) {
            draw_cache(random)
        } else {
            CachePlan::default()
        },
        // A KV transfer takes about as long as an engine step, so that faults can interrupt it.
        transfer_tokens_per_s: 2_000,
        ..EnginePlan::default()
    }
}
