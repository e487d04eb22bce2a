//! What replication costs in bandwidth: in a steady state, and after a partition.

use std::path::Path;

use covey_mesh::limits::LOG_AGE_MAX;
use covey_mesh::time::millis;
use covey_simulator::compare::{Results, compare};
use covey_simulator::scenario::file::{Overrides, Scenario};
use rayon::prelude::*;

const FLEET: &str = "workers = 8
    seeds = 1
    compare = ['covey']
    [engine]
    cache_tokens = 4_800_000
    prefill_tokens_per_s = 80_000
    attention_tokens = 0
    decode_step = '4ms'
    decode_read_tokens_per_s = 0";

/// Many short conversations, so that each gateway's traffic is steady. Block hashes are most of it.
const SHORT_CONVERSATIONS: &str = "[workload]
    sessions = '16/s'
    prompt_tokens = '4000..8000'
    followup_tokens = 512
    output_tokens = 20
    turns = '1..2'
    pause = { mean = '2s' }
    session_ids = false
    token_ids = true";

fn run(keys: &str, workload: &str) -> Results {
    run_scenario(&format!("{keys}\n{FLEET}\n{workload}"))
}

fn run_scenario(text: &str) -> Results {
    let scenario = Scenario::parse(text, Path::new("test"), Overrides::default()).unwrap();
    let mut comparison = compare(&scenario, &|_, _| {}).unwrap();
    comparison.methods.remove(0).runs.remove(0).results
}

/// Cuts the mesh in half for `cut_s`, on links with several multiples of the steady traffic. Checks that healing takes
/// at most 5 s plus twice the missed bytes divided by the spare bandwidth.
pub(crate) fn check_healing(gateways: u64, cut_s: u64) {
    let mesh = format!("gateways = {gateways}\nnetwork.delay = '20ms'\nwarmup = '5s'");
    let steady = run(&format!("{mesh}\nduration = '35s'"), SHORT_CONVERSATIONS);
    let traffic = steady.mesh.unwrap().whole;

    // Only updates have to be caught up, and only those from the other half.
    let far_share = (gateways / 2) as f64 / (gateways - 1) as f64;
    let missed_bytes = traffic.bytes_per_s_by_kind.updates * far_share * cut_s as f64;

    [1.5, 3.0, 10.0].into_par_iter().for_each(|factor| {
        let bandwidth = factor * traffic.bytes_per_s;
        let bound_s = 5.0 + 2.0 * missed_bytes / (bandwidth - traffic.bytes_per_s);
        let keys = format!(
            "{mesh}
            duration = '{duration_s:.0}s'
            network.bandwidth = '{bandwidth:.0}B/s'
            fault = [{{ partition = 'gw-0..{last}', at = '10s', for = '{cut_s}s' }}]",
            duration_s = 11.0 + cut_s as f64 + bound_s,
            last = gateways / 2 - 1,
        );

        let results = run(&keys, SHORT_CONVERSATIONS);
        let converge_s = results.faults[0].converge_s;
        assert!(
            converge_s.is_some_and(|converge_s| converge_s <= bound_s),
            "{gateways} gateways, {factor} times the traffic: {converge_s:?} instead of {bound_s:.1} s"
        );

        // That time covers only the updates from before the cut ended, so check the later ones too. A repair and the
        // pull that follows it both carry those, which takes longer on the thinnest links (see `mesh/PROTOCOL.md`).
        let needs_repair = cut_s * 1_000 > millis(LOG_AGE_MAX);
        if needs_repair && factor < 2.0 {
            return;
        }

        let samples = results.mesh.unwrap().over_time;
        let at_bound = samples
            .iter()
            .rfind(|sample| sample.at_s <= 10.0 + cut_s as f64 + bound_s);
        let lags_s = &at_bound.unwrap().lags_s;
        assert!(
            lags_s.iter().all(|lag_s| lag_s.unwrap() < 1.0),
            "{gateways} gateways, {factor} times the traffic: lags of {lags_s:?} after {bound_s:.1} s"
        );
    });
}

/// Hazard: one side evicts the conversations that the other side continues. Each of their ops then lacks its prefix,
/// and costs a round trip.
#[test]
fn a_partition_heals_quickly_although_one_side_has_evicted_the_prefixes() {
    const WORKLOADS: &str = "[[workload]]
        zone = 'chat'
        sessions = '8/s'
        prompt_tokens = '200..600'
        followup_tokens = 100
        output_tokens = 10
        turns = '4..8'
        pause = { mean = '15s' }
        [[workload]]
        zone = 'batch'
        sessions = '8/s'
        prompt_tokens = 10_000
        output_tokens = 5
        turns = 1";
    let text = format!(
        "gateways = 4
        workers = 4
        seeds = 1
        compare = ['covey']
        warmup = '40s'
        duration = '100s'
        zone = [{{ name = 'batch' }}, {{ name = 'chat' }}]
        network.delay = '60ms'
        fault = [{{ partition = 'gw-2..3', at = '45s', for = '35s' }}]
        engine = {{ cache_tokens = 800_000, prefill_tokens_per_s = 320_000, attention_tokens = 0 }}
        {WORKLOADS}"
    );

    let converge_s = run_scenario(&text).faults[0].converge_s;
    assert!(converge_s.unwrap() <= 5.0, "{converge_s:?}");
}

#[test]
fn a_partition_heals_as_fast_as_the_spare_bandwidth_allows() {
    for gateways in [2, 8] {
        check_healing(gateways, 15);
    }
}

/// Hazard: every gateway that serves a turn sends the whole conversation's hashes again.
#[test]
fn the_updates_that_a_peer_gets_do_not_grow_with_the_number_of_gateways() {
    const TURN_TOKENS: f64 = 2_000.0;
    /// A hash of 8 bytes covers 256 bytes of text, or 64 tokens.
    const NEW_HASH_BYTES: f64 = TURN_TOKENS / 64.0 * 8.0;
    const LONG_CONVERSATIONS: &str = "[workload]
        clients = 16
        shared_tokens = 0
        prompt_tokens = 1_800
        followup_tokens = 1_800
        output_tokens = 200
        bytes_per_token = 4
        turns = '17..40'
        pause = { mean = '500ms' }
        session_ids = false";

    [2, 8, 32].into_par_iter().for_each(|gateways| {
        let keys = format!("gateways = {gateways}\nwarmup = '10s'\nduration = '30s'");
        let results = run(&keys, LONG_CONVERSATIONS);

        // A gateway gets the requests that it does not serve itself from its peers.
        let received_per_s =
            results.whole.throughput_per_s.unwrap() * (1.0 - 1.0 / f64::from(gateways));
        let traffic = results.mesh.unwrap().whole.bytes_per_s_by_kind;
        let ratio = (traffic.updates + traffic.repair) / (received_per_s * NEW_HASH_BYTES);
        assert!(
            ratio <= 4.0,
            "{gateways} gateways: {ratio:.1} times the new hashes"
        );
    });
}
