//! Adds what stresses the scheduler to a random plan: overload, tenants with rate limits and unusual requests, workers
//! that differ, and faults between gateways and workers.
//!
//! Most scheduling invariants only apply after the mesh has been connected for a while, and the timers involved run for
//! up to minutes. *Scheduling plans* are therefore long and have few mesh faults. Their engines are slow, so a few
//! requests per second overload them and the run stays cheap. The other plans with clients draw the same features, and
//! combine them with every mesh fault.
//!
//! Fair shares can only be judged after tenants have competed for a while in a healthy fleet. A quarter of the
//! scheduling plans therefore have several backlogged tenants, and only clock faults.

use std::num::{NonZeroU32, NonZeroU64, NonZeroUsize};

use super::seeds::is_zoned_seed;
use super::serving::{self, EAGER_ADMISSION_CONTROL, plain_serving};
use super::{links, maybe_log_uniform, nodes, zones};
use crate::kernel::Random;
use crate::scenario::{
    Cut, DescriptionPlan, EnginePlan, Fault, PathFault, Plan, Serving, WorkerGroup,
};
use crate::workload::{
    Arrivals, ClientPlan, LoadPoint, RequestForm, Sessions, Source, TenantLimits, Traffic,
};

/// The LoRA adapter that some workers have.
const ADAPTER: &str = "tuned";
/// The fault-free time at the end of a scheduling plan, in which the gateways must come to agree again.
const HEALED_MS: u64 = 13_000;

/// Generates a scheduling plan.
pub(crate) fn draw_scheduling(seed: u64) -> Plan {
    let mut random = Random::new(seed, "scheduling");
    let is_long = random.chance(0.12);
    let mut plan = Plan {
        seed,
        nodes: [1, 1, 2, 2, 3, 3, 4][random.index(7)],
        workers: random.between(2, 3) as usize,
        capacity_tokens: random.between(800, 1_600),
        faults_ms: if is_long {
            random.between(150_000, 240_000)
        } else {
            random.between(35_000, 50_000)
        },
        quiet_ms: 2_000,
        ..Plan::default()
    };
    zones::draw_zoned_fleet_size(&mut plan);
    plan.network.delay_ms = random.log_uniform_int(1, 10);

    let engine = EnginePlan {
        decode_step_us: random.between(250_000, 400_000) * if is_long { 2 } else { 1 },
        running_max: random.between(2, 4) as usize,
        ..EnginePlan::default()
    };
    plan.serving = Some(Serving {
        groups: draw_described_workers(&plan, &engine),
        admission_control: serving::draw_admission_control(&plan),
        gateway_waiting_max: random.chance(0.3).then(|| random.between(3, 16) as usize),
        tuning: random.chance(0.4).then_some(EAGER_ADMISSION_CONTROL),
        worker_delay_ms: draw_worker_delay_ms(&plan),
        ..plain_serving(Source::Traffic(draw_tenants(&plan, &engine)), engine)
    });

    let healed_at_ms = plan.faults_ms - HEALED_MS;
    if seed % 24 == 11 || (is_zoned_seed(seed) && seed % 6 == 1) {
        draw_competing_tenants(&mut plan);
    } else {
        if random.chance(0.4) {
            nodes::draw_clocks(&mut plan);
        }
        draw_path_faults(&mut plan, healed_at_ms);
        draw_gateway_interruptions(&mut plan, healed_at_ms);
        serving::draw_missing_start_times(&mut plan);
    }
    zones::draw_worker_zones(&mut plan, healed_at_ms);

    plan.events.sort_by_key(|event| event.at_ms);
    plan
}

/// Replaces the traffic by tenants with different weights and priorities that stay backlogged, and often adds clock faults.
fn draw_competing_tenants(plan: &mut Plan) {
    let mut random = plan.random_stream("competing tenants");
    plan.faults_ms = random.between(70_000, 90_000);
    let serving = plan
        .serving
        .as_mut()
        .expect("a scheduling plan should serve requests");
    let slots = plan.workers * serving.engine.running_max;

    let mut workloads = Vec::new();
    for tenant in 1..=random.between(2, 3) {
        let clients = slots * random.between(2, 4) as usize;
        let mut flood = sudden_flood(clients, random.below(20_000));
        let priority = -i32::from(random.chance(0.15));
        flood.client = ClientPlan {
            key: Some(tenant),
            priority,
            priority_min: Some(priority),
            weight: random.chance(0.4).then(|| random.between(2, 6) as f64),
            gateways: random.chance(0.4).then_some(1),
            bytes_per_token: random.chance(0.7).then_some(4.0),
            streaming: [0.0, 0.5, 1.0, 1.0][random.index(4)],
            ..ClientPlan::default()
        };
        workloads.push(flood);
    }

    serving.workload = Source::Traffic(workloads);
    serving.gateway_waiting_max = None;
    for group in &mut serving.groups {
        if let Some(description) = &mut group.engine.description {
            description.context_tokens = None;
        }
    }

    if random.chance(0.7) {
        nodes::draw_clocks(plan);
    }
}

/// Adds the scheduler's features and faults to half of the plans that were drawn for their mesh faults.
pub(super) fn draw_scheduling_features(plan: &mut Plan) {
    let Some(mut random) = plan.enable_with_chance("scheduling features", 0.5) else {
        return;
    };
    let worker_delay_ms = draw_worker_delay_ms(plan);
    let Some(serving) = &mut plan.serving else {
        return;
    };
    serving.worker_delay_ms = worker_delay_ms;

    let group_engines = serving.groups.iter_mut().map(|group| &mut group.engine);
    for engine in group_engines.chain([&mut serving.engine]) {
        engine.description = Some(DescriptionPlan {
            states_slots: random.chance(0.7),
            ..DescriptionPlan::default()
        });
    }
    if let Source::Short { per_s, clients } = &mut serving.workload {
        for (client, rate) in clients.iter_mut().zip(per_s) {
            client.limits = draw_limits(&mut random, *rate as f64);
            client.form = draw_honest_form(&mut random);
        }
        if random.chance(0.4) {
            clients[0].named_tenants = NonZeroUsize::new(3);
        }
    }

    draw_path_faults(plan, plan.faults_ms);
}

fn draw_worker_delay_ms(plan: &Plan) -> u64 {
    plan.enable_with_chance("worker delay", 0.6)
        .map_or(0, |mut random| random.between(20, 150))
}

/// Draws one group per worker. The first worker can serve every request, while the others may lack the adapter or
/// have a short context.
fn draw_described_workers(plan: &Plan, engine: &EnginePlan) -> Vec<WorkerGroup> {
    let mut random = plan.random_stream("descriptions");
    let states_slots = random.chance(0.8);

    let mut groups = Vec::new();
    for worker in 0..plan.workers {
        let has_adapter = worker == 0 || random.chance(0.5);
        let has_short_context = worker > 0 && random.chance(0.15);
        let mut group = WorkerGroup::new(1, plan.capacity_tokens, engine.clone());
        group.engine.description = Some(DescriptionPlan {
            adapters: Vec::from_iter(has_adapter.then(|| ADAPTER.to_owned())),
            context_tokens: has_short_context.then(|| random.between(8, 40)),
            states_slots,
        });
        groups.push(group);
    }
    groups
}

/// Draws one workload per tenant: a few light tenants, often some that flood, and sometimes a misleading one.
fn draw_tenants(plan: &Plan, engine: &EnginePlan) -> Vec<Traffic> {
    let mut random = plan.random_stream("tenants");
    let slots = (plan.workers * engine.running_max) as u64;
    // A request generates 3.5 tokens on average.
    let capacity_per_s = slots as f64 * 1e6 / (3.5 * engine.decode_step_us as f64);

    let mut workloads = Vec::new();
    for _ in 0..random.between(1, 3) {
        let per_s = (capacity_per_s * random.between(5, 20) as f64).round() / 100.0;
        let mut light = Traffic::new(Sessions::Short, Arrivals::Rate { per_s });
        light.client = draw_client(&mut random, per_s);
        light.client.priority = -i32::from(random.chance(0.4));
        workloads.push(light);
    }

    let floods = [0, 1, 1, 1, 2, 3][random.index(6)];
    let flooded_gateways = random.chance(0.5).then_some(1);
    for _ in 0..floods {
        let clients = (slots * random.between(3, 8) / floods) as usize;
        let mut flood = sudden_flood(clients, random.below(8_000));
        flood.client = draw_client(&mut random, capacity_per_s);
        flood.client.gateways = flooded_gateways;
        workloads.push(flood);
    }

    workloads.extend(draw_misleading_tenant(plan, engine));
    workloads.extend(draw_crashing_tenant(plan));
    for (tenant, workload) in (1..).zip(&mut workloads) {
        workload.client.key = Some(tenant);
        workload.client.priority_min = Some(workload.client.priority);
    }
    // This needs no random number, so that the seed's other draws stay the same.
    if workloads.len() % 2 == 0 {
        workloads[0].client.named_tenants = NonZeroUsize::new(3);
    }
    workloads
}

/// Sometimes draws a tenant with a few long requests, each of which seems to fill a whole worker.
fn draw_misleading_tenant(plan: &Plan, engine: &EnginePlan) -> Option<Traffic> {
    let mut random = plan.enable_with_chance("misleading sizes", 0.3)?;
    let clients = 1 + random.index(plan.workers);
    let duration_us = random.between(25_000_000, 35_000_000);

    let mut workload = closed_loop(clients, Some(clients));
    workload.client = ClientPlan {
        form: if random.chance(0.5) {
            RequestForm::IgnoredSequences(random.log_uniform_int(16, 1_024) as u16)
        } else {
            RequestForm::IgnoredText((plan.capacity_tokens * random.between(4, 12)) as u16)
        },
        output_tokens: NonZeroU32::new((duration_us / engine.decode_step_us) as u32),
        bytes_per_token: Some(4.0),
        streaming: if random.chance(0.7) { 1.0 } else { 0.0 },
        ..ClientPlan::default()
    };
    Some(workload)
}

/// Sometimes draws a tenant that keeps sending a request that crashes engines.
fn draw_crashing_tenant(plan: &Plan) -> Option<Traffic> {
    let mut random = plan.enable_with_chance("crashing request", 0.06)?;
    let per_s = random.between(3, 10) as f64 / 10.0;

    let mut workload = Traffic::new(Sessions::Short, Arrivals::Rate { per_s });
    workload.client.form = RequestForm::Crashing;
    Some(workload)
}

/// Draws faults between gateways and workers. All of them end by `until_ms`.
fn draw_path_faults(plan: &mut Plan, until_ms: u64) {
    let all_nodes = (1 << plan.nodes) - 1;

    // One gateway has trouble with one worker, or with all. Gateway 0 is the most likely to have a backlog.
    if let Some(mut random) = plan.enable_with_chance("local faults", 0.5) {
        let node = if random.chance(0.5) {
            0
        } else {
            random.index(plan.nodes)
        };
        let count = if random.chance(0.2) { plan.workers } else { 1 };
        let effects = [
            PathFault::Refused,
            PathFault::Reset,
            PathFault::Dropped,
            PathFault::Dropped,
            PathFault::Forbidden,
        ];
        let (at_ms, for_ms) = draw_long_period(&mut random, until_ms);
        let fault = Fault::WorkerPath {
            nodes: 1 << node,
            worker: random.index(plan.workers - count + 1),
            count,
            effect: effects[random.index(effects.len())],
            for_ms,
        };
        plan.schedule(at_ms, fault);
    }

    if let Some(mut random) = plan.enable_with_chance("failing worker", 0.25) {
        let (at_ms, for_ms) = draw_long_period(&mut random, until_ms);
        let fault = Fault::WorkerPath {
            nodes: all_nodes,
            worker: random.index(plan.workers),
            count: 1,
            effect: PathFault::Status(if random.chance(0.5) { 500 } else { 429 }),
            for_ms,
        };
        plan.schedule(at_ms, fault);
    }

    if let Some(mut random) = plan.enable_with_chance("total outage", 0.25) {
        let count = plan.workers;
        let for_ms = random.between(300, 3_000);
        let fault = if random.chance(0.5) {
            Fault::WorkersDown {
                worker: 0,
                count,
                for_ms,
            }
        } else {
            Fault::WorkerPath {
                nodes: all_nodes,
                worker: 0,
                count,
                effect: PathFault::Reset,
                for_ms,
            }
        };
        plan.schedule(random.between(until_ms / 2, until_ms - for_ms), fault);
    }
}

/// Draws a long partition, brief suspensions and a restart. All of them end by `until_ms`.
fn draw_gateway_interruptions(plan: &mut Plan, until_ms: u64) {
    if plan.nodes == 1 {
        return;
    }

    if let Some(mut random) = plan.enable_with_chance("long partition", 0.35) {
        let one = random.index(plan.nodes);
        let cut = if random.chance(0.6) {
            Cut::Pair {
                one,
                other: (one + 1) % plan.nodes,
            }
        } else {
            links::draw_cut(plan.nodes, &mut random)
        };
        let (at_ms, for_ms) = draw_long_period(&mut random, until_ms);
        plan.schedule(at_ms, Fault::Cut { cut, for_ms });
    }

    if let Some(mut random) = plan.enable_with_chance("suspensions", 0.15) {
        let node = random.index(plan.nodes);
        for _ in 0..random.between(1, 6) {
            let for_ms = random.between(500, 4_000);
            let at_ms = random.below(until_ms - for_ms);
            plan.schedule(at_ms, Fault::Pause { node, for_ms });
        }
    }

    if let Some(mut random) = plan.enable_with_chance("gateway restart", 0.15) {
        let node = random.index(plan.nodes);
        let (at_ms, for_ms) = draw_long_period(&mut random, until_ms);
        let is_graceful = !random.chance(0.5);
        plan.schedule(at_ms, Fault::stop(node, is_graceful));
        plan.schedule(at_ms + random.below(for_ms) + 1, Fault::Restart { node });
    }
}

/// Returns a closed loop that starts at `start_ms`. It keeps a standing queue of bounded length.
pub(super) fn sudden_flood(clients: usize, start_ms: u64) -> Traffic {
    Traffic {
        load: load_step(0.0, start_ms),
        ..closed_loop(clients, None)
    }
}

/// Returns clients that each send one short request after the other, until they have sent `total`.
fn closed_loop(clients: usize, total: Option<usize>) -> Traffic {
    Traffic::new(Sessions::Short, Arrivals::Clients { clients, total })
}

/// Returns a load profile that jumps from `factor` to the full load at `at_ms`.
pub(super) fn load_step(factor: f64, at_ms: u64) -> Vec<LoadPoint> {
    let full_load = LoadPoint {
        at_ms: at_ms + 1,
        factor: 1.0,
    };
    vec![LoadPoint { at_ms, factor }, full_load]
}

/// Draws the start and the duration of a fault that covers much of the time before `until_ms`, in milliseconds.
fn draw_long_period(random: &mut Random, until_ms: u64) -> (u64, u64) {
    let at_ms = random.below(until_ms / 3);
    let remaining_ms = until_ms - at_ms;
    (at_ms, random.between(remaining_ms / 2, remaining_ms))
}

/// Draws the behaviour of a tenant that sends about `per_s` requests per second.
fn draw_client(random: &mut Random, per_s: f64) -> ClientPlan {
    ClientPlan {
        adapter: random.chance(0.15).then(|| ADAPTER.to_owned()),
        form: draw_honest_form(random),
        limits: draw_limits(random, per_s),
        bytes_per_token: random.chance(0.7).then_some(4.0),
        streaming: [0.0, 0.5, 1.0, 1.0][random.index(4)],
        has_session_ids: random.chance(0.5),
        timeout_ms: maybe_log_uniform(random, 0.15, 1_000, 20_000),
        retries: random.chance(0.2).into(),
        ..ClientPlan::default()
    }
}

fn draw_honest_form(random: &mut Random) -> RequestForm {
    match random.below(8) {
        0 => RequestForm::Sequences(random.between(2, 4) as u8),
        1 => RequestForm::Computation,
        _ => RequestForm::Plain,
    }
}

/// Sometimes draws rate limits that a tenant with `per_s` requests per second reaches within a run.
fn draw_limits(random: &mut Random, per_s: f64) -> Option<TenantLimits> {
    /// The mean prompt and output tokens of a request.
    const REQUEST_TOKENS: u64 = 28;

    let per_minute = (per_s * random.between(5, 40) as f64).ceil() as u64;
    let mut limits = TenantLimits::default();
    if random.chance(0.25) {
        limits.requests_per_minute = NonZeroU64::new(per_minute);
    }
    if random.chance(0.15) {
        limits.tokens_per_minute = NonZeroU64::new(1_000 + per_minute * REQUEST_TOKENS);
    }
    if random.chance(0.1) {
        limits.requests_max = NonZeroU64::new(random.log_uniform_int(1, 20));
    }

    (limits != TenantLimits::default()).then_some(limits)
}
