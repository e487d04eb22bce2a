//! The measurements of streams and of idle meshes.

use serde_json::Value;

use crate::kit::*;

fn measure(args: &str) -> Value {
    let mut command = covey_live(&[]);
    let (code, json, text) = output_of(command.args(args.split(' ')).arg("--json"));
    assert_eq!(code, Some(0), "{text}");
    serde_json::from_str::<Value>(&json).unwrap()["runs"][0].clone()
}

/// This guards the present 45 KiB. The goal is 40, but the buffers of hyper cannot be made smaller.
#[test]
fn the_memory_of_a_slow_stream_does_not_grow() {
    let run = measure("streams --covey-only --runs 1 --tokens-per-s 1 --seconds 1");
    assert!(run["stream_kib"].as_f64().unwrap() <= 52.0, "{run}");
}

#[test]
fn gateways_that_start_one_by_one_are_linked_and_serve_requests() {
    let run = measure("idle --gateways 2 --requests-per-s 2 --warm-up-s 0 --seconds 1");
    assert!(run["resident_mib"].as_f64() > Some(0.0), "{run}");
    assert_eq!(run["workers_down"], 0.0, "{run}");
}
