//! The fleets of scenario files: pools, mixed engines, prefill workers, and workers that change.

use std::ops::Range;

use covey_simulator::scenario::file::START_MS;
use covey_simulator::world::Served;

use super::routing::{results, served_from};

const TIMES: &str = "gateways = 2\nwarmup = '0s'";
const METHODS: [&str; 4] = [
    "compare = ['covey']",
    "compare = ['covey-events']",
    "compare = ['hash']",
    "compare = ['stick-table']",
];

/// Returns the requests that arrived in these seconds, and ended at a worker.
fn at(served: &[Served], worker: usize, seconds: Range<u64>) -> Vec<&Served> {
    let is_it = |it: &&Served| {
        it.worker == Some(worker) && seconds.contains(&((it.arrived_us / 1_000 - START_MS) / 1_000))
    };
    served.iter().filter(is_it).collect()
}

#[test]
fn each_model_has_its_own_workers_and_engine() {
    let fleet = "duration = '20s'
        group = [{ model = 'a', workers = 2 }, { model = 'b', workers = 1, engine.decode_step = '60ms' }]
        workload = [{ model = 'a', sessions = '2/s' }, { model = 'b', sessions = '1/s' }]";
    for method in METHODS {
        let [run] = results(&[TIMES, method, fleet]);
        let goodputs = [0, 1].map(|nth| run.workloads[nth].whole.goodput_ratio);
        assert_eq!(
            (goodputs, run.whole.errors),
            ([Some(1.0), Some(0.0)], 0.0),
            "{method}"
        );
    }
}

#[test]
fn prefill_workers_compute_the_prompts_and_decode_workers_replace_them() {
    let fleet = "duration = '30s'\nworkload = { kind = 'coding-agents', clients = 12 }
        group = [{ name = 'p', role = 'prefill', workers = 2 }, { role = 'decode', workers = 2 }]";
    for method in METHODS {
        let [run] = results(&[TIMES, method, fleet]);
        assert!(
            run.whole.tpot_p99_s < Some(0.017),
            "no prompt delays a stream: {:?}",
            run.whole
        );
        assert!(
            (0.7..0.9).contains(&run.whole.cache_hit_rate.unwrap()),
            "{method}: {:?}",
            run.whole
        );
        let [slow] = results(&[TIMES, method, fleet, "engine.transfer_tokens_per_s = 4_000"]);
        assert!(slow.whole.ttft_mean_s > run.whole.ttft_mean_s.map(|s| s + 0.3));
        let [broken] = results(&[TIMES, method, fleet, "fault = [{ kill = 'p' }]"]);
        assert_eq!(broken.whole.errors, 0.0, "{method}");
    }
}

#[test]
fn workers_are_added_and_drained() {
    let fleet = "workers = 3\nduration = '50s'
        fault = [{ add = 'w2', at = '10s', for = '5s' }, { drain = 'w0', at = '20s', grace = '4s', for = '15s' }]";
    for method in METHODS {
        let served = served_from(&[TIMES, method, fleet], 0);
        assert!(served.iter().all(|it| it.completed_us.is_some()));
        assert!(
            at(&served, 2, 0..10).is_empty() && !at(&served, 2, 10..20).is_empty(),
            "{method}"
        );
        let in_grace = at(&served, 0, 21..24);
        assert!(
            !in_grace.is_empty() && in_grace.iter().all(|it| it.is_followup),
            "{method}"
        );
        assert!(
            at(&served, 0, 25..35).is_empty() && !at(&served, 0, 35..50).is_empty(),
            "{method}"
        );
    }
}

#[test]
fn a_rolling_update_fails_no_request() {
    let fleet =
        "workers = 2\nworkload.sessions = '2/s'\nfault = [{ update = 'w*', startup = '5s' }]";
    for method in METHODS {
        let served = served_from(&[TIMES, method, fleet], 0);
        assert!(
            served.iter().all(|it| it.completed_us.is_some()),
            "{method}"
        );
        assert!(
            at(&served, 0, 11..45).is_empty() && at(&served, 1, 51..85).is_empty(),
            "{method}"
        );
    }
}

#[test]
fn slow_workers_and_host_memory_take_time() {
    let fleet = "workers = 1\ncompare = ['stick-table']\nworkload = { sessions = '1/s', prefixes = 12, turns = 1 }";
    let [run] = results(&[
        TIMES,
        fleet,
        "duration = '90s'\nfault = [{ slow = 'w0', factor = 3, for = '20s' }]",
    ]);
    let [calm, slow] = [run.fault_free, run.faults[0].during].map(|it| it.tpot_median_s.unwrap());
    assert!(calm < 0.013 && slow > 0.03, "{calm} {slow}");
    let tiers = "[engine]\ncache_tokens = 10_000\nhost_tokens = 100_000";
    let [fast, slow] = ["", "host_tokens_per_s = 10_000"].map(|rate| {
        results::<1>(&[TIMES, fleet, tiers, rate])[0]
            .whole
            .ttft_mean_s
            .unwrap()
    });
    assert!(slow > fast + 0.05, "{fast} {slow}");
}

#[test]
fn errors_count_for_the_one_of_several_faults_that_caused_them() {
    let faults = "fault = [{ partition = 'gw-0', at = '9s' }, { kill = 'w0', at = '10s' }, { kill = 'gw-1', at = '12s' }]";
    let [run] = results(&[TIMES, METHODS[0], "workers = 3", faults]);
    let [partition, worker, gateway] = [0, 1, 2].map(|nth| run.faults[nth].during.errors);
    assert!(partition == 0.0 && worker > 0.0 && gateway > 0.0);
    assert_eq!(worker + gateway, run.whole.errors);
    let for_slo = run.workloads[0].goodput_ratio_min;
    assert!(
        run.faults
            .iter()
            .all(|it| for_slo < it.during.goodput_ratio),
        "the SLO counts them together"
    );
}
