//! Gateways that read KV events while gateways and engines fail, with real processes. The states of gateways must be
//! correct whatever the load of the machine. `make check-times` limits the time that recovery takes.

use serde_json::Value;

use crate::demo::play;
use crate::kit::*;

/// Runs the scenario with a fault. No request may fail, and no gateway may show blocks that the engine did not have.
fn with_fault(fault: &str, args: &[&str]) -> (Value, String) {
    let few = [
        "--sessions",
        "80",
        "--live",
        "24",
        "--cache-tokens",
        "16384",
        "--faults-only",
        "--faults",
        fault,
    ];
    let (_, text, runs) = play(covey_live(&["events"]), &[&few, args].concat());
    let run = runs[0].clone();
    assert_eq!(
        (run["errors"].as_u64(), &run["recovery"]["fault"]),
        (Some(0), &Value::from(fault)),
        "{text}"
    );
    assert_eq!(run["states"]["wrong"], Value::Array(Vec::new()), "{text}");
    assert!(
        run["states"]["states"].as_u64() > Some(20) && run["requests"].as_u64() > Some(5),
        "{text}"
    );
    assert!(run["recovery"]["recovered_ms"].is_number(), "{text}");
    (run, text)
}

#[test]
fn the_standby_of_a_killed_reader_continues_without_a_gap() {
    let (run, text) = with_fault("kill-subscriber", &["--workers", "1"]);
    assert_eq!(run["states"]["generations"], 0, "{text}");
}

#[test]
fn if_both_readers_are_killed_another_gateway_replays_all_events() {
    let (run, text) = with_fault("kill-subscribers", &["--workers", "1"]);
    assert_eq!(run["states"]["generations"], 0, "{text}");
}

#[test]
fn if_events_are_lost_gateways_show_a_part_of_the_cache_in_a_new_generation() {
    let (run, text) = with_fault(
        "kill-subscribers",
        &["--workers", "1", "--replay-steps", "2"],
    );
    assert!(run["states"]["generations"].as_u64() > Some(0), "{text}");
}

#[test]
fn nothing_is_predicted_from_the_old_cache_of_an_engine_after_its_restart_is_detected() {
    let (run, text) = with_fault("restart-engine", &["--workers", "2"]);
    let problems = run["problems"].as_array().unwrap();
    assert!(
        problems
            .iter()
            .all(|why| !why.as_str().unwrap().contains("old cache")),
        "{text}"
    );
}

/// Hazard: the comparison depends on a subscription, which loses events on a busy machine. Without replays, each loss
/// is permanent.
#[test]
fn states_are_compared_even_if_engines_keep_no_events_for_replays() {
    with_fault("restart-engine", &["--workers", "1", "--replay-steps", "0"]);
}
