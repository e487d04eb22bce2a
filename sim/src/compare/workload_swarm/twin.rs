//! [`Twin`]: a second run of a scenario, with a single difference, against which Covey's results are judged.
//!
//! Both runs get the same seed, and therefore the same clients. A twin needs no model of what the router should do.

use std::str::FromStr;

use clap::ValueEnum as _;
use serde::{Serialize, Serializer};

use crate::scenario::file::{START_MS, Scenario};
use crate::scenario::{Checks, Fault, Method, NetworkPlan, Plan, Serving};

/// How long clients may still notice a fault after it has ended, while queues drain and caches fill again. Rate limits
/// also remember a minute.
const RECOVERY_MS: u64 = 60_000;
/// The shortest period after the recovery that is compared.
const HEALED_MS_MIN: u64 = 60_000;
/// The shortest period that is compared in a protocol test, which may last only seconds.
const MEASURED_MS_MIN: u64 = 20_000;

/// How a twin run differs from Covey's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Twin {
    /// A single gateway serves all clients (I16). Both runs keep the workers' faults, and Covey's keeps its wrong clocks.
    OneGateway,
    /// No fault happens (I19). Only the time after Covey has recovered from its last fault is compared. A loss counts
    /// only if least connections, with the same faults, does better in that time too.
    NoFault,
    /// Each zone's gateways list only their own workers (I21). Only workloads that then meet their SLO are compared.
    SeparateZones,
    /// Another method routes the requests (I17, I20).
    #[strum(transparent)]
    Method(Method),
    /// The routers make other random choices. The differences show how large the tolerances must be.
    Chance,
}

impl Twin {
    /// The twins that the workload search uses by default.
    pub const DEFAULTS: [Self; 4] = [
        Self::OneGateway,
        Self::Method(Method::LeastConnections),
        Self::NoFault,
        Self::SeparateZones,
    ];

    /// Returns the scenarios for Covey's run and for the twin run, or `None` if the scenario has no such twin.
    pub(super) fn pair(self, scenario: &Scenario) -> Option<[Scenario; 2]> {
        let mut covey = as_benchmark(scenario)?;
        let mut twin;

        match self {
            Self::OneGateway => {
                if covey.plan.nodes == 1 || covey.plan.has_zoned_requests() {
                    return None;
                }
                covey.plan.events.retain(|event| {
                    event.fault.spares_gateways()
                        || matches!(event.fault, Fault::Step { .. } | Fault::Freeze { .. })
                });
                twin = covey.clone();
                serving(&mut twin).zones.clear();
                twin.plan = with_one_gateway(twin.plan);
            }
            Self::NoFault => {
                let events = covey.plan.events.iter();
                let ends_ms = events.map(|event| event.at_ms + event.fault.duration_ms());
                let from_ms = covey.measured_ms.start.max(ends_ms.max()? + RECOVERY_MS);

                covey.measured_ms = from_ms..covey.measured_ms.end.max(from_ms + HEALED_MS_MIN);
                covey.plan.faults_ms = covey.measured_ms.end;
                twin = covey.clone();
                twin.plan.events.clear();
            }
            Self::SeparateZones => {
                if !covey.plan.has_zoned_requests() {
                    return None;
                }
                twin = covey.clone();
                for zone in &mut serving(&mut twin).zones {
                    zone.lists = Some(vec![zone.name.clone()]);
                }
            }
            Self::Method(method) => {
                remove_limits(serving(&mut covey));
                twin = covey.clone();
                serving(&mut twin).method = method;
            }
            Self::Chance => {
                twin = covey.clone();
                serving(&mut twin).router_seed += 1;
            }
        }
        Some([covey, twin])
    }
}

impl FromStr for Twin {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let mut twins = vec![
            Self::OneGateway,
            Self::NoFault,
            Self::SeparateZones,
            Self::Chance,
        ];
        let methods = Method::value_variants().iter().copied();
        let rivals = methods.filter(|method| *method != Method::Covey);
        twins.extend(rivals.map(Self::Method));

        let names: Vec<_> = twins.iter().map(Self::to_string).collect();
        match names.iter().position(|known| known == name) {
            Some(index) => Ok(twins[index]),
            None => Err(format!("Covey can be compared with {}", names.join(", "))),
        }
    }
}

impl Serialize for Twin {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Returns a scenario that only measures its clients, even if it was a protocol test. Returns `None` if it has none.
fn as_benchmark(scenario: &Scenario) -> Option<Scenario> {
    let mut benchmark = scenario.clone();
    benchmark.checks = Checks::Off;
    benchmark.faults.clear();

    let serving = benchmark.plan.serving.as_mut()?;
    // The size of the queue is a limit per gateway, which neither a single gateway nor another method would share.
    serving.gateway_waiting_max = None;
    if serving.method != Method::CoveyEvents {
        serving.method = Method::Covey;
    }

    if scenario.is_protocol_test {
        let plan = &mut benchmark.plan;
        plan.end_us = None;
        plan.faults_ms = plan.faults_ms.max(START_MS + MEASURED_MS_MIN);
        benchmark.measured_ms = START_MS..plan.faults_ms;
        benchmark.is_protocol_test = false;
    }
    Some(benchmark)
}

const fn serving(benchmark: &mut Scenario) -> &mut Serving {
    let serving = benchmark.plan.serving.as_mut();
    serving.expect("a benchmark should have clients")
}

/// Removes the limits that only Covey knows. Otherwise, it would reject requests at rate limits that another method
/// ignores, and serve long prompts that another method sheds by sending them to a worker with a short context.
fn remove_limits(serving: &mut Serving) {
    for client in serving.workload.clients_mut() {
        client.limits = None;
    }

    let engines = serving.groups.iter_mut().map(|group| &mut group.engine);
    for description in engines.filter_map(|engine| engine.description.as_mut()) {
        description.context_tokens = None;
    }
}

/// Replaces a plan's gateways by one that is free of faults.
fn with_one_gateway(mut plan: Plan) -> Plan {
    plan.events.retain(|event| event.fault.spares_gateways());
    Plan {
        nodes: 1,
        starts_ms: Vec::new(),
        offsets_ms: Vec::new(),
        drifts_ppm: Vec::new(),
        slow: Vec::new(),
        broken: Vec::new(),
        network: NetworkPlan::default(),
        ..plan
    }
}
