//! Draws the fleets, clients and worker faults of the differential test.
//!
//! All workloads are open loops of single requests, so their arrivals do not depend on the routing method.

use covey_simulator::compare::Method;
use covey_simulator::kernel::Random;
use covey_simulator::scenario::{DescriptionPlan, EnginePlan, Event, Fault, Plan, Serving};
use covey_simulator::workload::{
    Arrivals, ClientPlan, Distribution, RequestForm, Sessions, Shape, Source, Traffic,
};

/// When the first request arrives. The gateways have found their workers and each other by then.
const START_MS: u64 = 3_000;
/// When the last request arrives.
const END_MS: u64 = 43_000;
/// The duration of the longest faults.
const FAULT_MS_MAX: u64 = 30_000;
/// Slow engines fill their slots with few requests, which keeps a run cheap.
const DECODE_STEP_US: u64 = 100_000;
/// The default number of retries in OpenAI's SDK.
const SDK_RETRIES: u32 = 2;

/// Draws a plan in which Covey runs with its default limits, and sometimes with admission control.
/// Smaller fleets are more likely, because they are cheaper.
pub(super) fn plan(seed: u64) -> Plan {
    let mut random = Random::new(seed, "differential");
    let workers = random.log_uniform_int(1, 8) as usize;
    let slots = random.between(4, 8) as usize;
    let engine = EnginePlan {
        decode_step_us: DECODE_STEP_US,
        running_max: slots,
        description: Some(DescriptionPlan {
            states_slots: random.chance(0.5),
            ..DescriptionPlan::default()
        }),
        ..EnginePlan::default()
    };

    let mut traffic = workloads(&mut random, workers * slots);
    let mut guesses = Random::new(seed, "wrong guesses");
    if guesses.chance(0.5) {
        traffic[0].client.form =
            RequestForm::FailingRepeats([400, 429, 500, 503][guesses.index(4)]);
    }

    let serving = Serving {
        workload: Source::Traffic(traffic),
        from_ms: START_MS,
        engine,
        groups: Vec::new(),
        block_tokens: None,
        runs_to_end: false,
        method: Method::Covey,
        admission_control: Random::new(seed, "admission control").chance(0.3),
        gateway_waiting_max: None,
        queue_timeout_ms: None,
        assumed_cache_tokens: None,
        tuning: None,
        slo: None,
        // With a delay, the gateways run their real probe logic, and ping silent workers. That is slow to simulate.
        worker_delay_ms: u64::from(random.chance(0.2)),
        has_local_clocks: false,
        autoscaler: None,
        zones: Vec::new(),
        ignores_zones: false,
        router_seed: 0,
    };

    let mut plan = Plan {
        seed,
        nodes: [1, 1, 1, 1, 2, 3][random.index(6)],
        workers,
        capacity_tokens: slots as u64 * random.log_uniform_int(500, 5_000),
        faults_ms: END_MS,
        events: faults(&mut random, workers, slots),
        serving: Some(serving),
        ..Plan::default()
    };
    if guesses.chance(0.4) {
        plan.events.push(frozen_metrics(&mut guesses, workers));
        plan.events.sort_by_key(|event| event.at_ms);
    }
    plan
}

/// Lowers a plan's queue timeout and queue size so far that bursts and pauses can reach them.
pub(super) fn with_tight_limits(mut plan: Plan) -> Plan {
    let mut random = Random::new(plan.seed, "tight limits");
    let serving = plan.serving.as_mut().unwrap();
    serving.queue_timeout_ms = Some(random.between(2_000, 20_000));
    serving.gateway_waiting_max = Some(random.log_uniform_int(8, 200) as usize);
    plan
}

/// Draws clients that keep 30 to 70 % of the fleet's slots busy, and sometimes adds requests that fail everywhere.
fn workloads(random: &mut Random, fleet_slots: usize) -> Vec<Traffic> {
    let output_tokens = random.between(25, 70);
    let request_s = (output_tokens * DECODE_STEP_US) as f64 / 1e6;
    let utilization = random.between(30, 70) as f64 / 100.0;
    let per_s = utilization * fleet_slots as f64 / request_s;

    let patient = workload(per_s / 2.0, output_tokens);
    let mut retrying = patient.clone();
    retrying.client.retries = SDK_RETRIES;
    let mut workloads = vec![patient, retrying];

    if random.chance(0.5) {
        let mut autocompletions = workload(per_s.min(2.0), 6);
        autocompletions.client.timeout_ms = Some(random.between(300, 1_500));
        workloads.push(autocompletions);
    }
    if random.chance(0.3) {
        let mut failing = workload(random.log_uniform(0.2, 1.0), output_tokens);
        failing.client.form = RequestForm::Failing;
        failing.client.retries = SDK_RETRIES;
        workloads.push(failing);
    }

    let tenants = if random.chance(0.5) { 1 } else { 3 };
    for workload in &mut workloads {
        workload.client.key = Some(random.below(tenants));
        workload.client.streaming = [0.0, 0.5, 1.0][random.index(3)];
    }
    workloads
}

/// Returns a workload of patient clients, whose responses have `output_tokens` tokens on average.
fn workload(per_s: f64, output_tokens: u64) -> Traffic {
    let shape = Shape {
        prefixes: 4,
        zipf: 0.0,
        shared_prefix: Distribution::constant(128),
        first_message: Distribution::uniform(50, 250),
        followup_message: Distribution::constant(1),
        output: Distribution::uniform(output_tokens / 2, output_tokens * 3 / 2),
        turns: Distribution::constant(1),
        pause_us: Distribution::constant(0),
    };

    let mut workload = Traffic::new(
        Sessions::Generated(Box::new(shape)),
        Arrivals::Rate { per_s },
    );
    workload.client = ClientPlan {
        has_session_ids: false,
        bytes_per_token: Some(4.0),
        ..ClientPlan::default()
    };
    workload
}

/// Draws bursts and worker faults, which may overlap.
fn faults(random: &mut Random, workers: usize, slots: usize) -> Vec<Event> {
    let mut events = Vec::new();
    if random.chance(0.6) {
        events.extend(burst(random));
    }
    if random.chance(0.4) {
        events.push(pause(random, workers));
    }
    if random.chance(0.4) {
        events.extend(crashes(random, workers));
    }
    if random.chance(0.2) {
        events.push(memory_shortage(random, slots));
    }

    events.sort_by_key(|event| event.at_ms);
    events
}

/// Draws a start time that leaves some traffic before and after the longest fault.
fn fault_start_ms(random: &mut Random) -> u64 {
    random.between(START_MS + 3_000, END_MS - FAULT_MS_MAX - 1_000)
}

fn burst(random: &mut Random) -> [Event; 2] {
    // Clients read the load at each tick. A change exactly at a tick could come before it on one side and after it on
    // the other, so the burst starts and ends at odd times.
    let at_ms = fault_start_ms(random) | 1;
    let percent = random.between(300, 800) as i64;

    let start = Event {
        at_ms,
        fault: Fault::Surge { percent },
    };
    let end = Event {
        at_ms: at_ms + 1_000 * random.between(2, 6),
        fault: Fault::Surge { percent: -percent },
    };
    [start, end]
}

/// Draws either a weight update of the whole fleet, or a pause of some engines.
fn pause(random: &mut Random, workers: usize) -> Event {
    let fault = if random.chance(0.5) {
        Fault::WorkersPaused {
            worker: 0,
            count: workers,
            for_ms: FAULT_MS_MAX,
        }
    } else {
        let worker = random.index(workers);
        Fault::WorkersPaused {
            worker,
            count: 1 + random.index(workers - worker),
            for_ms: random.between(1_000, FAULT_MS_MAX),
        }
    };
    Event {
        at_ms: fault_start_ms(random),
        fault,
    }
}

fn frozen_metrics(random: &mut Random, workers: usize) -> Event {
    let worker = random.index(workers);
    Event {
        at_ms: fault_start_ms(random),
        fault: Fault::MetricsFrozen {
            worker,
            count: 1 + random.index(workers - worker),
            for_ms: random.between(FAULT_MS_MAX / 2, FAULT_MS_MAX),
        },
    }
}

/// Draws crashes of up to half of the engines, a second apart.
fn crashes(random: &mut Random, workers: usize) -> Vec<Event> {
    let first_ms = fault_start_ms(random);
    let crashed_workers = 1 + random.index(workers / 2);

    (0..crashed_workers)
        .map(|worker| Event {
            at_ms: first_ms + 1_000 * worker as u64,
            fault: Fault::WorkersDown {
                worker,
                count: 1,
                for_ms: random.log_uniform_int(1_000, FAULT_MS_MAX),
            },
        })
        .collect()
}

fn memory_shortage(random: &mut Random, slots: usize) -> Event {
    Event {
        at_ms: fault_start_ms(random),
        fault: Fault::MemoryShortage {
            running_max: slots * 3 / 4,
            for_ms: random.between(5_000, FAULT_MS_MAX),
        },
    }
}
