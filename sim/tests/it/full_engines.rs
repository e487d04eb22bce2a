//! Engines whose running requests fill their slots or their memory, while other engines have room.

use super::routing::results;

/// Asserts that Covey has a lower mean TTFT than least connections, and that it owes this to the score's `busy` term.
fn assert_better_than_least_connections(scenario: &str) {
    // In a nearly full pool, the mean TTFT of single runs differs by a factor of two or more.
    const SEEDS: u32 = 3;
    let mean_ttft = |settings: &str| {
        let ttfts = (1..=SEEDS).map(|seed| {
            let [results] = results(&[&format!("seed = {seed}"), settings, scenario]);
            results.whole.ttft_mean_s.unwrap()
        });
        ttfts.sum::<f64>() / f64::from(SEEDS)
    };

    let covey = mean_ttft("compare = ['covey']");
    let control = mean_ttft("compare = ['least-connections']");
    let without_term = mean_ttft("compare = ['covey']\ntuning.busy_weight = 0");
    assert!(
        covey < control && control < without_term,
        "{covey} s, {control} s, {without_term} s"
    );
}

#[test]
fn a_follow_up_does_not_wait_for_slots_that_nobody_has_stated() {
    assert_better_than_least_connections(
        r#"
        gateways = 2
        workers = 4
        warmup = "3m"
        duration = "20m"
        engine = { slots = 13, decode_step = "29ms", decode_read_tokens_per_s = 0, prefill_tokens_per_s = 15_000 }
        [workload]
        sessions = "48/min"
        prompt_tokens = "200..4000"
        output_tokens = "80..1500"
        turns = "1..3"
        pause = { mean = "5s" }
        streaming = "100%"
        session_ids = false
        "#,
    );
}

#[test]
fn a_follow_up_does_not_wait_for_memory_if_a_shared_store_has_its_prompt() {
    assert_better_than_least_connections(
        r#"
        gateways = 2
        workers = 4
        warmup = "3m"
        duration = "20m"
        [engine]
        cache_tokens = 100_000
        decode_step = "20ms"
        decode_read_tokens_per_s = 0
        prefill_tokens_per_s = 50_000
        external_store_tokens = 10_000_000
        external_store_tokens_per_s = 500_000
        [workload]
        clients = 13
        prompt_tokens = "2000..40000"
        output_tokens = "200..1000"
        turns = "10..20"
        pause = { mean = "8s" }
        streaming = "100%"
        session_ids = false
        "#,
    );
}
