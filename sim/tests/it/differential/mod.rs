//! A differential test for I20: Covey must not fail requests that a plain load balancer would serve. With default
//! settings and one tenant, it must not even hold them back, except for stated slots.
//!
//! Each seed runs the same requests and worker faults through Covey and through the *control*, which is least
//! connections without queues, retries or circuit breakers. If no engine crashes, the two are compared request by
//! request. Otherwise, only the totals count, because chance decides which requests are on an engine when it crashes.

mod draw;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use covey_simulator::compare::Method;
use covey_simulator::scenario::Plan;
use covey_simulator::workload::RequestForm;
use covey_simulator::world::{Checks, RunOptions, World};

/// The coverage counters that show that the seeds have exercised queues and every kind of fault.
const REQUIRED_COUNTERS: [&str; 9] = [
    "request-waited",
    WAITS_FOR_A_GUESS,
    "request-repeated",
    "workers-paused",
    "metrics-frozen",
    "hedge-won",
    "hedge-failed",
    "worker-killed",
    "worker-out-of-memory",
];

/// Counts the requests that wait at a gateway while a healthy worker without stated slots could take them.
const WAITS_FOR_A_GUESS: &str = "request-waited-without-stated-slots";

/// The results of a range of seeds.
#[derive(Default)]
struct Report {
    covey: ClientTotals,
    control: ClientTotals,
    /// The first unjustified rejection of each seed that has one.
    violations: BTreeMap<u64, String>,
    /// The number of unjustified rejections of each kind.
    unjustified_rejections: BTreeMap<String, usize>,
    justified_rejections: usize,
    coverage_counters: BTreeMap<&'static str, u64>,
}

impl Report {
    fn add_seed(&mut self, seed: u64) {
        let plan = draw::plan(seed);
        let covey = run(plan.clone(), Method::Covey);
        let control = run(plan.clone(), Method::LeastConnections);
        assert!(
            arrivals_us(&covey).eq(arrivals_us(&control)),
            "seed {seed}: both sides should receive the same requests"
        );

        let counters = &covey.outcome().coverage_counters;
        assert!(
            may_wait_for_a_guess(&plan) || !counters.contains_key(WAITS_FOR_A_GUESS),
            "seed {seed}: with default settings, a request should wait only for stated slots or a healthy worker"
        );

        if !counters.contains_key("worker-killed") {
            assert_no_request_is_lost(&covey, &control);
        }

        self.covey.add(&covey);
        self.control.add(&control);
        self.add_rejections(&covey);
        for (counter, count) in &covey.outcome().coverage_counters {
            *self.coverage_counters.entry(counter).or_default() += count;
        }

        // An operator who sets tight limits asks for failures, so this run is not compared with the control.
        if seed.is_multiple_of(4) {
            self.add_rejections(&run(draw::with_tight_limits(plan), Method::Covey));
        }
    }

    fn add_rejections(&mut self, world: &World) {
        for rejected in world.rejections() {
            let Some(violation) = rejected.check() else {
                self.justified_rejections += 1;
                continue;
            };

            let description = format!("{:?}", rejected.rejection);
            let kind = description
                .chars()
                .take_while(char::is_ascii_alphabetic)
                .collect();
            *self.unjustified_rejections.entry(kind).or_default() += 1;
            self.violations
                .entry(world.plan().seed)
                .or_insert(violation.message);
        }
    }

    fn assert_coverage(&self) {
        for counter in REQUIRED_COUNTERS {
            assert!(
                self.coverage_counters.contains_key(counter),
                "no seed has exercised {counter}"
            );
        }
        assert!(self.covey.cancelled > 0, "no client has cancelled");
        assert!(self.covey.retries > 0, "no client has retried");
        assert!(
            self.covey.unservable > 0,
            "no request has failed everywhere"
        );
        assert!(
            self.justified_rejections > 0,
            "no request has been rejected"
        );
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Covey:   {:?}", self.covey)?;
        writeln!(f, "control: {:?}", self.control)?;
        writeln!(f, "justified rejections: {}", self.justified_rejections)?;
        writeln!(
            f,
            "unjustified rejections in {} seeds: {:?}",
            self.violations.len(),
            self.unjustified_rejections
        )?;

        for (seed, message) in self.violations.iter().take(10) {
            writeln!(f, "seed {seed}: {message}")?;
        }
        Ok(())
    }
}

/// How the clients' requests ended, after any retries.
#[derive(Debug, Default)]
struct ClientTotals {
    completed: usize,
    cancelled: usize,
    /// Requests that ended with an error or never ended, although a healthy engine would serve them.
    final_failures: usize,
    /// Requests that every engine answers with status 500.
    unservable: usize,
    /// The clients' retries, except those of unservable requests.
    retries: u32,
}

impl ClientTotals {
    fn add(&mut self, world: &World) {
        let workloads = world.plan().traffic();
        for request in world.served() {
            let client = &workloads[request.workload].client;
            if client.form == RequestForm::Failing {
                assert_eq!(request.completed_us, None);
                self.unservable += 1;
                continue;
            }

            let deadline_us = client
                .timeout_ms
                .map(|timeout_ms| request.arrived_us + timeout_ms * 1_000);
            if request.completed_us.is_some() {
                self.completed += 1;
            } else if request.has_failed() && request.failed_at_us == deadline_us {
                self.cancelled += 1;
            } else {
                self.final_failures += 1;
            }
            self.retries += request.retries;
        }
    }
}

/// Runs the seeds through Covey and the control, prints a summary, and checks I20.
#[expect(clippy::print_stdout, reason = "shows the distance to the control")]
pub(crate) fn check_seeds(seeds: Range<u64>) {
    let mut report = Report::default();
    for seed in seeds {
        report.add_seed(seed);
    }
    println!("{report}");

    assert!(
        report.violations.is_empty(),
        "Covey has rejected requests without need in seeds {:?}",
        report.violations.keys()
    );
    assert!(
        report.covey.final_failures <= report.control.final_failures,
        "Covey's clients have seen more final failures than the control's"
    );
    report.assert_coverage();
}

/// Checks that Covey serves each request that the control serves, unless its client gives up first.
fn assert_no_request_is_lost(covey: &World, control: &World) {
    let workloads = covey.plan().traffic();
    for (request, twin) in covey.served().iter().zip(control.served()) {
        let is_patient = workloads[request.workload].client.timeout_ms.is_none();
        assert!(
            !is_patient || twin.completed_us.is_none() || request.completed_us.is_some(),
            "seed {}: only the control has served {request:?}",
            covey.plan().seed
        );
    }
}

/// Runs a plan until its requests have ended. The mesh's invariants are left to the swarm, because checking them is slow.
fn run(mut plan: Plan, method: Method) -> World {
    let seed = plan.seed;
    plan.serving.as_mut().unwrap().method = method;
    let options = RunOptions {
        checks: Checks::Off,
        ..RunOptions::default()
    };

    let mut world = World::new(plan, options);
    world.record_rejections();
    world.run_to_end();
    assert_eq!(world.outcome().violations, [], "seed {seed} with {method}");
    world
}

/// Returns whether a plan has admission control or several tenants.
fn may_wait_for_a_guess(plan: &Plan) -> bool {
    let workloads = plan.traffic();
    let has_several_tenants = workloads
        .iter()
        .any(|workload| workload.client.key != workloads[0].client.key);
    has_several_tenants || plan.serving.as_ref().unwrap().admission_control
}

fn arrivals_us(world: &World) -> impl Iterator<Item = u64> {
    world.served().iter().map(|request| request.arrived_us)
}

#[test]
fn covey_does_not_fail_requests_that_plain_balancing_serves() {
    check_seeds(0..24);
}
