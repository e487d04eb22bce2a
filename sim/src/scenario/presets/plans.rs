//! The plans of the scenarios. Connections behave as with the real driver.
//!
//! Most scenarios have eight gateways, 120 workers, links of 50 ms and 500 placements per second. The fleet scenarios
//! have up to 64 gateways and 2,000 workers.

use super::Limits;
use crate::scenario::{Broken, Cut, Defect, Event, Fault, FeedPlan, LinkPlan, NetworkPlan, Plan};
use crate::world::Checks;

/// A scenario.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Its name.
    pub name: &'static str,
    /// Short description.
    pub description: &'static str,
    /// Its plan.
    pub plan: fn() -> Plan,
    /// Extent of the checks.
    pub checks: Checks,
    /// Limits of its results.
    pub limits: Limits,
}

const fn scenario(name: &'static str, description: &'static str, plan: fn() -> Plan) -> Scenario {
    Scenario {
        name,
        description,
        plan,
        checks: Checks::AtEnd,
        limits: Limits::DEFAULT,
    }
}

const fn fleet_scenario(
    name: &'static str,
    description: &'static str,
    plan: fn() -> Plan,
) -> Scenario {
    let limits = Limits {
        delay_p99_ms: Some(15),
        ..Limits::DEFAULT
    };
    Scenario {
        checks: Checks::Digests,
        limits,
        ..scenario(name, description, plan)
    }
}

/// The scenarios at full size.
pub const SCENARIOS: &[Scenario] = &[
    scenario(
        "partition",
        "half of the gateways are cut off for 20 s",
        || partition(FULL, 20_000),
    ),
    scenario(
        "rolling-restart",
        "every gateway restarts, one after the other",
        || rolling_restart(FULL),
    ),
    scenario("cold-gateway", "a gateway joins under load", || {
        cold_gateway(FULL)
    }),
    scenario(
        "killed-gateway",
        "a gateway is killed under load and does not return",
        || killed_gateway(FULL),
    ),
    scenario(
        "workers-removed",
        "20 of 120 workers are removed and return",
        || workers_removed(FULL),
    ),
    scenario(
        "long-partition",
        "half of the gateways are cut off for 5 minutes",
        || partition(FULL, 300_000),
    ),
    scenario(
        "month",
        "half of the gateways are cut off for 30 days under light load",
        || month(30),
    ),
    Scenario {
        checks: Checks::Digests,
        ..scenario(
            "restarts",
            "64 gateways restart four times, then 30 deployments replace 2,000 workers",
            || {
                let mut plan = restarts(
                    Fleet {
                        gateways: 64,
                        workers: 2_000,
                    },
                    4,
                    30,
                );
                // The retained ops of 64 gateways fill the memory of one machine.
                plan.sizes.log_age_ms = 20_000;
                plan
            },
        )
    },
    fleet_scenario(
        "fleet",
        "64 gateways and 2,000 workers with 5,000 placements per second",
        || {
            placements(
                Fleet {
                    gateways: 64,
                    workers: 2_000,
                },
                5_000,
            )
        },
    ),
    fleet_scenario(
        "fleet-events",
        "64 gateways and 2,000 workers with 5,000 batches of engine events per second",
        || {
            engine_events(
                Fleet {
                    gateways: 64,
                    workers: 2_000,
                },
                5_000,
            )
        },
    ),
];

/// The same scenarios at a reduced size, for tests.
pub const SMALL: &[Scenario] = &[
    scenario(
        "small-partition",
        "half of the gateways are cut off for 20 s",
        || partition(SMALL_LOAD, 20_000),
    ),
    scenario(
        "small-rolling-restart",
        "every gateway restarts, one after the other",
        || rolling_restart(SMALL_LOAD),
    ),
    scenario("small-cold-gateway", "a gateway joins under load", || {
        cold_gateway(SMALL_LOAD)
    }),
    scenario(
        "small-killed-gateway",
        "a gateway is killed under load",
        || killed_gateway(SMALL_LOAD),
    ),
    scenario(
        "small-workers-removed",
        "20 of 120 workers are removed and return",
        || workers_removed(SMALL_LOAD),
    ),
    scenario(
        "small-long-partition",
        "half of the gateways are cut off for longer than logs are retained",
        || {
            let mut plan = partition(SMALL_LOAD, 60_000);
            plan.sizes.log_age_ms = 20_000;
            plan
        },
    ),
    scenario(
        "small-month",
        "half of the gateways are cut off for 3 hours under light load",
        || {
            let mut plan = month(1);
            plan.faults_ms = WARM_MS + 3 * HOUR_MS;
            plan.events = vec![cut_half(plan.nodes, 3 * HOUR_MS)];
            plan
        },
    ),
    Scenario {
        checks: Checks::Digests,
        ..scenario(
            "small-restarts",
            "8 gateways restart twice, then 10 deployments replace 60 workers",
            || {
                let mut plan = restarts(
                    Fleet {
                        gateways: 8,
                        workers: 60,
                    },
                    2,
                    10,
                );
                plan.sizes.tombstones = 100;
                plan
            },
        )
    },
    fleet_scenario(
        "small-fleet",
        "12 gateways and 200 workers with 200 placements per second",
        || {
            placements(
                Fleet {
                    gateways: 12,
                    workers: 200,
                },
                200,
            )
        },
    ),
    fleet_scenario(
        "small-fleet-events",
        "12 gateways and 200 workers with 200 batches per second",
        || {
            engine_events(
                Fleet {
                    gateways: 12,
                    workers: 200,
                },
                200,
            )
        },
    ),
];

/// Amount of requests.
#[derive(Clone, Copy)]
struct Load {
    ops_per_s: u64,
    sessions: u64,
}

const FULL: Load = Load {
    ops_per_s: 500,
    sessions: 1_200,
};
const SMALL_LOAD: Load = Load {
    ops_per_s: 25,
    sessions: 60,
};

/// Numbers of gateways and workers.
#[derive(Clone, Copy)]
struct Fleet {
    gateways: usize,
    workers: usize,
}

const HOUR_MS: u64 = 3_600_000;
/// Time in which all gateways start and select the owners of feeds, in milliseconds.
pub(super) const WARM_MS: u64 = 10_000;
fn base(load: Load, faults_ms: u64, events: Vec<Event>) -> Plan {
    Plan {
        nodes: 8,
        workers: 120,
        capacity_tokens: 100_000,
        sessions: load.sessions,
        depth_max: 400,
        ops_per_min: load.ops_per_s * 60,
        faults_ms,
        network: NetworkPlan {
            delay_ms: 50,
            ..NetworkPlan::default()
        },
        events,
        links: LinkPlan {
            redial_ms: (500, 500),
            ..LinkPlan::default()
        },
        turn_blocks: 16,
        ..Plan::default()
    }
}

const fn event(at_ms: u64, fault: Fault) -> Event {
    Event { at_ms, fault }
}

const fn cut_half(nodes: usize, for_ms: u64) -> Event {
    event(
        WARM_MS,
        Fault::Cut {
            cut: Cut::Split {
                side: (1 << (nodes / 2)) - 1,
            },
            for_ms,
        },
    )
}

fn partition(load: Load, for_ms: u64) -> Plan {
    base(load, WARM_MS + for_ms, vec![cut_half(8, for_ms)])
}

fn rolling_restart(load: Load) -> Plan {
    let (gap_ms, down_ms) = (6_000, 2_000);
    let fault = Fault::RollingRestart {
        gap_ms,
        down_ms,
        leave: true,
    };
    base(
        load,
        WARM_MS + 7 * gap_ms + down_ms,
        vec![event(WARM_MS, fault)],
    )
}

fn cold_gateway(load: Load) -> Plan {
    let mut plan = base(load, WARM_MS, Vec::new());
    plan.starts_ms = vec![0, 40, 80, 120, 160, 200, 240, WARM_MS];
    plan
}

fn killed_gateway(load: Load) -> Plan {
    let mut plan = base(load, WARM_MS, Vec::new());
    plan.broken = vec![Broken {
        node: 7,
        defect: Defect::Dead,
    }];
    plan
}

fn workers_removed(load: Load) -> Plan {
    let for_ms = 10_000;
    let removals = (0..20).map(|worker| event(WARM_MS, Fault::Remove { worker, for_ms }));
    base(load, WARM_MS + for_ms, removals.collect())
}

/// One placement per minute, so that nothing expires and all coverage fits.
fn month(days: u64) -> Plan {
    let for_ms = days * 24 * HOUR_MS;
    let mut plan = base(
        Load {
            ops_per_s: 1,
            sessions: 40,
        },
        WARM_MS + for_ms,
        vec![cut_half(4, for_ms)],
    );
    (plan.nodes, plan.workers, plan.ops_per_min) = (4, 8, 1);
    plan.idle_ms = 60 * 24 * HOUR_MS;
    plan.capacity_tokens = 4_000_000;
    plan.depth_max = 40;
    plan.turn_blocks = 4;
    plan
}

fn fleet(fleet: Fleet, ops_per_s: u64, faults_ms: u64) -> Plan {
    let load = Load {
        ops_per_s,
        sessions: 2 * fleet.workers as u64,
    };
    let mut plan = base(load, faults_ms, Vec::new());
    (plan.nodes, plan.workers) = (fleet.gateways, fleet.workers);
    plan.network.delay_ms = 1;
    plan.depth_max = 40;
    plan.turn_blocks = 8;
    plan
}

fn with_feeds(mut plan: Plan, batches_per_s: u64) -> Plan {
    let batch_ms = plan.workers as u64 * 1_000 / batches_per_s;
    plan.feeds = Some(FeedPlan {
        batch_ms,
        copies: 100,
        ..FeedPlan::RELIABLE
    });
    plan
}

fn placements(size: Fleet, ops_per_s: u64) -> Plan {
    fleet(size, ops_per_s, WARM_MS + 10_000)
}

fn engine_events(size: Fleet, batches_per_s: u64) -> Plan {
    with_feeds(fleet(size, 10, WARM_MS + 10_000), batches_per_s)
}

fn restarts(size: Fleet, rounds: u64, deployments: u64) -> Plan {
    let (gap_ms, down_ms, deploy_ms) = (1_000, 300, 2_000);
    let round_ms = size.gateways as u64 * gap_ms + 2_000;
    let after_ms = WARM_MS + rounds * round_ms;
    let plan = fleet(size, 100, after_ms + deployments * deploy_ms);
    let mut plan = with_feeds(plan, size.workers as u64 / 4);
    let restart = Fault::RollingRestart {
        gap_ms,
        down_ms,
        leave: true,
    };
    plan.events = (0..rounds)
        .map(|round| event(WARM_MS + round * round_ms, restart))
        .collect();
    let deploy = Fault::Deploy {
        worker: 0,
        count: size.workers,
        is_reported: true,
    };
    plan.events
        .extend((0..deployments).map(|nth| event(after_ms + nth * deploy_ms, deploy)));
    plan
}
