//! The traffic of scenario files: texts, several workloads, changing load, impatient clients, and traces.

use covey_simulator::scenario::file::START_MS;
use covey_simulator::world::Served;

use super::routing::{results, served_from};

const FLEET: &str = "gateways = 2\nworkers = 3\nwarmup = '0s'\ncompare = ['covey']";

fn second(request: &Served) -> u64 {
    (request.arrived_us / 1_000 - START_MS) / 1_000
}

#[test]
fn texts_of_any_density_hit_like_token_ids() {
    let run = |keys: &str| {
        let [run] = results(&[
            FLEET,
            // With this block size, a block of token IDs corresponds to a block of text at 4 bytes per token.
            "engine.block_tokens = 64",
            "duration = '40s'\n[workload]\nsessions = '4/s'\nsession_ids = false",
            keys,
        ]);
        (
            run.whole.followup_cache_hit_rate.unwrap(),
            run.gateway.unwrap().memory_estimate_bytes,
        )
    };
    let [ids, dense, sparse] = [
        "token_ids = true\nstreaming = true",
        "bytes_per_token = 1.5\nstreaming = true",
        "bytes_per_token = 6\nstreaming = true",
    ]
    .map(run);
    for text in [dense, sparse] {
        assert!(
            text.0 > 0.88 && (text.0 - ids.0).abs() < 0.02,
            "{text:?} {ids:?}"
        );
    }
    assert!(
        dense.1 < ids.1 && ids.1 < sparse.1,
        "the replica has blocks of bytes"
    );
}

#[test]
fn a_response_without_streaming_survives_its_worker() {
    let errors = |keys| {
        results::<1>(&[FLEET, "fault = [{ kill = 'w0', for = '2s' }]", keys])[0]
            .whole
            .errors
    };
    assert!(errors("workload.streaming = '100%'") > 0.0);
    assert_eq!(errors("workload.streaming = '0%'"), 0.0);
}

#[test]
fn a_stick_table_needs_session_ids_and_a_hash_does_not() {
    let fleet = "gateways = 8\nworkers = 6\nwarmup = '10s'\ncompare = ['covey', 'stick-table', 'hash', 'no-mesh']\n[workload]\nkind = 'coding-agents'\nclients = 24";
    let [mesh, table, hash, no_mesh] = results(&[fleet]).map(|it| it.whole.cache_hit_rate.unwrap());
    assert!(
        (mesh - table).abs() < 0.02 && hash > no_mesh + 0.1,
        "{mesh} {table} {hash} {no_mesh}"
    );
    let [_, blind, hash, _] =
        results(&[fleet, "session_ids = false"]).map(|it| it.whole.cache_hit_rate.unwrap());
    assert!(blind < hash - 0.1, "{blind} {hash}");
}

#[test]
fn the_load_follows_its_points_and_surges() {
    let keys = "duration = '80s'\nfault = [{ surge = 3, at = '60s', for = '20s' }]\n[workload]\nkind = 'uniform'\nprompt_tokens = 20
        load = [{ at = '20s', factor = 0 }, { at = '40s', factor = 1 }]";
    for load in ["sessions = '30/s'", "clients = 24"] {
        let served = served_from(&[FLEET, keys, load], 0);
        let counts =
            [0, 1, 2, 3].map(|part| served.iter().filter(|it| second(it) / 20 == part).count());
        for (count, expected) in counts.into_iter().zip([0, 300, 600, 1_800]) {
            assert!(
                count.abs_diff(expected) <= expected / 6,
                "{load}: {counts:?}"
            );
        }
    }
}

#[test]
fn clients_give_up_and_retry() {
    let outage = "fault = [{ kill = 'w*', for = '2s' }]\nworkload.streaming = false";
    let ([once], [again]) = (
        results(&[FLEET, outage]),
        results(&[FLEET, outage, "workload.retries = 5"]),
    );
    assert!(
        once.whole.errors > 10.0 && again.whole.errors == 0.0 && again.whole.ttft_p99_s > Some(2.0)
    );
    let overload = "duration = '45s'\nfault = [{ surge = 20, at = '0s', for = '15s' }]
        [workload]\nkind = 'uniform'\nsessions = '10/s'\nstreaming = true";
    let ([patient], [impatient]) = (
        results(&[FLEET, overload]),
        results(&[FLEET, overload, "timeout = '2s'"]),
    );
    assert!(impatient.whole.errors > 300.0 && impatient.whole.ttft_p99_s <= Some(2.0));
    assert!(
        patient.fault_free.goodput_ratio < Some(0.1)
            && impatient.fault_free.goodput_ratio > Some(0.9),
        "the engines cancel abandoned requests"
    );
}

#[test]
fn an_urgent_workload_overtakes_a_batch() {
    let [run] = results(&["gateways = 1\nworkers = 1\nwarmup = '30s'\ncompare = ['covey']\nengine.slots = 4
        admission_control = true
        workload = [{ kind = 'uniform', clients = 60, priority = 5 }, { kind = 'uniform', sessions = '0.5/s' }]"]);
    let [batch, urgent] = [0, 1].map(|nth| run.workloads[nth].whole.ttft_median_s.unwrap());
    assert!(3.0 * urgent < batch, "{urgent} {batch}");
}

#[test]
fn a_recorded_turn_waits_for_the_previous_response() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let run = |think: &str, keys: &str| {
        let line = |ms| {
            format!(
                "{{\"timestamp\":{ms},\"input_length\":1100,\"output_length\":300,\"hash_ids\":[1,2],\"session\":7{think}}}\n"
            )
        };
        std::fs::write(&file, [0, 10, 8_010].map(line).concat()).unwrap();
        served_from(
            &[
                FLEET,
                &format!("workload.trace = '{}'", file.path().display()),
                keys,
            ],
            0,
        )
    };
    let seconds = |served: &[Served]| served.iter().map(second).collect::<Vec<_>>();
    // A response takes 3 s.
    assert_eq!(seconds(&run("", "")), [0, 3, 11]);
    assert_eq!(seconds(&run(",\"think_ms\":2000", "")), [0, 5, 10]);
    let looped = run(
        ",\"think_ms\":9000",
        "workload.clients = 1\nworkload.total_sessions = 2\nworkload.max_pause = '1s'",
    );
    assert_eq!(seconds(&looped), [0, 4, 8, 11, 15, 19]);
    assert!(
        looped[3].cached_tokens < looped[4].cached_tokens,
        "a repeated session has other content"
    );
}
