//! Admission in the simulated world: no collapse (I15), one queue (I16), and faults while requests wait (I11).

use crate::routing::results;

/// The caches hold about 24 of these conversations.
const AGENTS: &str = r#"
admission_control = true
workers = 2
warmup = "120s"
duration = "240s"
engine = { cache_tokens = 40_000, prefill_tokens_per_s = 5_000 }
workload = { clients = 72, prefixes = 1, shared_tokens = 2_500, prompt_tokens = 2_000, followup_tokens = 100, output_tokens = "30..90", turns = "4..14", pause = { mean = "300ms" }, session_ids = false }
"#;
const BOTH: &str = "compare = ['covey', 'no-admission']";

/// Returns the requests per second as a mean over seeds. With full caches, single runs differ by more than 10 %.
fn mean_throughput(parts: &[&str]) -> f64 {
    const SEEDS: u32 = 5;

    let mut sum = 0.0;
    for seed in 1..=SEEDS {
        let [run] = results(&[&format!("seed = {seed}"), &parts.join("\n")]);
        sum += run.whole.throughput_per_s.unwrap();
    }
    sum / f64::from(SEEDS)
}

#[test]
fn a_fleet_that_starts_in_a_collapse_reaches_its_peak() {
    let without = "gateways = 1\ncompare = ['no-admission']";
    let peak = mean_throughput(&[without, &AGENTS.replace("72", "22")]);
    assert!(mean_throughput(&[without, AGENTS]) < 0.5 * peak);

    for keys in ["gateways = 1", "gateways = 4"] {
        let with = mean_throughput(&[keys, "compare = ['covey']", AGENTS]);
        assert!(with >= 0.9 * peak, "{keys}: {with} of {peak}");
    }
}

#[test]
fn prefill_workers_and_the_device_of_a_hybrid_model_are_protected() {
    let groups =
        "group = [{ name = 'p', role = 'prefill', workers = 1 }, { name = 'd', role = 'decode' }]";
    let hybrid = "engine = { host_tokens = 600_000, host_tokens_per_s = 10_000, groups = ['recurrent', 'recurrent', 'full'],";
    for (fleet, off, gain) in [
        (
            AGENTS.replace("workers = 2", "workers = 5") + groups,
            "compare = ['no-admission']",
            2.0,
        ),
        (
            AGENTS.replace("engine = {", hybrid),
            "compare = ['covey']\ntuning.budget_gain = 0",
            1.1,
        ),
    ] {
        let [with, without] = ["compare = ['covey']", off].map(|keys| {
            results::<1>(&["gateways = 2", keys, &fleet])[0]
                .whole
                .throughput_per_s
                .unwrap()
        });
        assert!(with >= gain * without, "{fleet}: {with} and {without}");
    }
}

#[test]
fn a_wrong_cache_size_does_no_harm_and_is_corrected() {
    for (tokens, clients, gain) in [
        (20_000, "20", 0.97),
        (20_000, "72", 1.5),
        (80_000, "72", 1.5),
    ] {
        let keys = format!("gateways = 2\nassumed_cache_tokens = {tokens}");
        let agents = AGENTS.replace("240s", "360s").replace("120s", "240s");
        let agents = agents.replace("72", clients);
        let [with, without] = ["compare = ['covey']", "compare = ['no-admission']"]
            .map(|method| mean_throughput(&[&keys, method, &agents]));
        assert!(
            with >= gain * without,
            "{tokens}, {clients}: {with} and {without}"
        );
    }
}

#[test]
fn single_requests_and_long_pauses_are_not_held() {
    for agents in [
        AGENTS.replace("4..14", "1..1"),
        AGENTS.replace("300ms", "20s"),
    ] {
        // No request waits for headroom, so it makes no difference if the caches can never be worth protecting.
        let [with, without] = ["", "tuning.gain_min = 1e6"].map(|tuning| {
            let [run] = results(&["gateways = 1\ncompare = ['covey']", tuning, &agents]);
            run.whole
        });
        assert_eq!(with, without);
    }
}

#[test]
fn waiting_requests_survive_faults_of_gateways() {
    for kind in ["partition", "pause", "clock", "restart"] {
        let fault = format!("fault = [{{ {kind} = 'gw-0', at = '130s', for = '30s' }}]");
        let [with, without] = results(&["gateways = 3", BOTH, AGENTS, &fault]);
        assert_eq!(
            (with.whole.errors, with.whole.unfinished),
            (0.0, 0.0),
            "{kind}"
        );
        let [with, without] = [with, without].map(|it| it.faults[0].during.throughput_per_s);
        assert!(with >= without, "{kind}: {with:?} and {without:?}");
    }
}

/// One worker serves four requests per second.
const FOUR_SLOTS: &str = r#"
admission_control = true
workers = 1
compare = ["covey"]
warmup = "0s"
duration = "60s"
engine.slots = 4
[[workload]]
kind = "uniform"
prompt_tokens = 200
output_tokens = 100
"#;
const SECOND: &str = "[[workload]]\nname = 'second'\nkind = 'uniform'\nprompt_tokens = 200\noutput_tokens = 10\nclients = 1";

#[test]
fn an_urgent_request_overtakes_a_first_burst_at_all_gateways() {
    let [mesh] = results(&[FOUR_SLOTS, "clients = 100", SECOND, "priority = -1"]);
    let urgent = mesh.workloads[1].whole;
    assert!(
        urgent.ttft_max_s < Some(2.6),
        "at most ten are before it: {urgent:?}"
    );
}

#[test]
fn a_client_that_gives_up_and_retries_is_served() {
    let [mesh] = results(&[
        FOUR_SLOTS,
        "clients = 44",
        SECOND,
        "timeout = '5s'\nretries = 4",
    ]);
    let impatient = mesh.workloads[1].whole;
    assert!(
        impatient.retries > 2.0 && impatient.errors == 0.0,
        "{impatient:?}"
    );
}
