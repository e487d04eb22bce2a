//! How long gateways under load take to have the right state again after a fault.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::judge;
use crate::kit::*;

/// Runs the demo or a `covey-live` benchmark with fast engines, and returns the recovery time that it has measured.
fn recovery_time(mut command: Command, flags: &str) -> Duration {
    command.args([
        "--json",
        "--decode-step-ms=1",
        "--prefill-tokens-per-s=200000",
    ]);
    let (_, json, text) = output_of(command.args(flags.split(' ')));

    let report: Value = serde_json::from_str(&json).expect(&text);
    let recovered_ms = report["runs"][0]["recovery"]["recovered_ms"].as_f64();
    Duration::from_secs_f64(recovered_ms.expect(&text) / 1_000.0)
}

#[test]
fn a_gateway_catches_up_after_a_network_cut() {
    let flags = "--gateways=3 --workers=4 --sessions=6 --live=6 --methods=covey --fault=cut --think-ms=1500";
    judge("network cut", recovery_time(covey_sim(&["demo"]), flags), 5);
}

#[cfg(feature = "full")]
#[test]
fn kv_events_are_followed_again_after_a_fault() {
    for fault in [
        "--faults=kill-subscriber --workers=1",
        "--faults=kill-subscribers --workers=1",
        "--faults=kill-subscribers --workers=1 --replay-steps=2",
        "--faults=restart-engine --workers=2",
        "--faults=restart-engine --workers=1 --replay-steps=0",
    ] {
        let flags = format!("--sessions=80 --live=24 --cache-tokens=16384 --faults-only {fault}");
        judge(fault, recovery_time(covey_live(&["events"]), &flags), 12);
    }
}
