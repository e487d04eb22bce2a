//! Generates plans in which one tenant has the fleet to itself for a while, before others flood it (I14).
//!
//! The tenants are API keys or the named tenants of one key. They may use different gateways, and the prompts of one may
//! be 50 times as long as those of another. There are no faults, so nothing excuses a tenant's stall.

use std::num::NonZeroUsize;

use super::scheduling::{load_step, sudden_flood};
use super::serving::plain_serving;
use crate::kernel::Random;
use crate::scenario::{DescriptionPlan, EnginePlan, Plan, Serving, WorkerGroup};
use crate::workload::{ClientPlan, Distribution, Sessions, Shape, Source, Traffic};

const WORKERS: usize = 2;
/// The slots of each worker.
const SLOTS: usize = 2;
/// Large enough that requests wait only for slots.
const CACHE_TOKENS: u64 = 100_000;
const SHORT_PROMPT_TOKENS: u64 = 10;

/// Generates a plan with an incumbent and one or two newcomers.
pub(super) fn draw_newcomers(seed: u64) -> Plan {
    let mut random = Random::new(seed, "newcomers");
    let mut plan = Plan {
        seed,
        nodes: [1, 1, 2, 3][random.index(4)],
        workers: WORKERS,
        capacity_tokens: CACHE_TOKENS,
        quiet_ms: 2_000,
        ..Plan::default()
    };
    plan.network.delay_ms = random.log_uniform_int(1, 10);

    let flood_ms = random.between(40_000, 60_000);
    plan.faults_ms = flood_ms + 45_000;
    let workloads = draw_incumbent_and_newcomers(plan.nodes, &mut random, flood_ms);

    // A request takes about half a second.
    let engine = EnginePlan {
        prefill_tokens_per_s: 50_000,
        decode_step_us: random.between(80_000, 120_000),
        running_max: SLOTS,
        ..EnginePlan::default()
    };
    let mut group = WorkerGroup::new(WORKERS, CACHE_TOKENS, engine.clone());
    group.engine.description = Some(DescriptionPlan {
        states_slots: true,
        ..DescriptionPlan::default()
    });

    plan.serving = Some(Serving {
        groups: vec![group],
        ..plain_serving(Source::Traffic(workloads), engine)
    });
    plan
}

fn draw_incumbent_and_newcomers(nodes: usize, random: &mut Random, flood_ms: u64) -> Vec<Traffic> {
    let are_named = random.chance(0.5);
    let count = random.between(2, 3) as usize;
    let long_prompts = [None, None, Some(0), Some(0), Some(1)][random.index(5)];

    let mut workloads = Vec::new();
    for tenant in 0..count {
        let start_ms = flood_ms + tenant.saturating_sub(1) as u64 * random.below(10_000);
        let mut workload = sudden_flood(5 * WORKERS * SLOTS, start_ms);

        let factor = if long_prompts == Some(tenant) { 50 } else { 1 };
        workload.sessions = Sessions::Generated(Box::new(Shape {
            first_message: Distribution::constant(factor * SHORT_PROMPT_TOKENS),
            output: Distribution::uniform(3, 6),
            ..Shape::SINGLE
        }));
        workload.client = ClientPlan {
            key: Some(if are_named { 1 } else { tenant as u64 + 1 }),
            named_tenants: are_named.then_some(NonZeroUsize::MIN),
            first_named_tenant: tenant,
            weight: (!are_named && random.chance(0.3)).then_some(2.0),
            only_gateway: random.chance(0.8).then_some(tenant % nodes),
            streaming: [0.0, 1.0][random.index(2)],
            ..ClientPlan::default()
        };
        workloads.push(workload);
    }

    // The incumbent fills the slots, mostly without waiting. It gets its backlog just after the first newcomer.
    let factor = if random.chance(0.7) { 0.2 } else { 1.0 };
    workloads[0].load = load_step(factor, flood_ms + 500);
    workloads
}
