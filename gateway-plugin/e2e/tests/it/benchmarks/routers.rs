//! The router benchmark with real processes: Covey and round robin, few engines and conversations.

use serde_json::{Value, json};

use crate::demo::play;
use crate::kit::{covey_live, output_of};

#[test]
fn covey_is_nearer_to_the_optimum_than_round_robin_under_the_same_load() {
    let args = [
        "--gateways",
        "2",
        "--workload",
        "chat",
        "--methods",
        "covey,round-robin,sglang-router",
        "--workers",
        "3",
    ];
    let rate = ["--rate", "4", "--seconds", "3", "--turn-ms", "300"];
    let (_, text, runs) = play(covey_live(&["benchmark"]), &[&args[..], &rate].concat());
    assert!(text.contains("SKIPPED: sglang-router"), "{text}");
    let runs = runs.as_array().unwrap();
    assert_eq!(
        runs.iter().map(|run| &run["name"]).collect::<Vec<_>>(),
        ["covey", "round-robin", "optimum"],
        "{text}"
    );
    assert!(
        runs[0]["requests"].as_u64() > Some(10) && runs[0]["requests"] == runs[1]["requests"],
        "{text}"
    );
    for run in &runs[..2] {
        assert!(
            run["errors"] == 0
                && (run["cpu_us"].as_f64() > Some(0.0) || !cfg!(target_os = "linux")),
            "{text}"
        );
        assert!(run["ttft_ms"]["p50"].as_f64().unwrap() <= run["ttft_ms"]["p99"].as_f64().unwrap());
    }
    let share = |run: &Value| run["followup_cache_hit_rate"].as_f64().unwrap();
    assert!(
        share(&runs[2]) >= share(&runs[0]) && share(&runs[0]) > share(&runs[1]) + 0.05,
        "{text}"
    );
}

#[test]
fn a_scenario_file_plays_against_a_real_gateway_with_intact_responses() {
    let directory = tempfile::tempdir().unwrap();
    let scenario = r#"
        workers = 1
        engine = { cache_tokens = 100_000, decode_step = "1ms" }

        [workload]
        clients = 2
        prompt_tokens = 1_000
        followup_tokens = 100
        output_tokens = 70
        turns = 8
        pause = "10ms"
        streaming = "100%"
        side_calls = { probability = "30%", prompt_tokens = 100, output_tokens = 5 }
        images = { size = "10kB", tokens = 256 }
    "#;
    std::fs::write(directory.path().join("tiny.toml"), scenario).unwrap();

    let directory_flag = format!("--directory={}", directory.path().display());
    let args = [
        "admission",
        &directory_flag,
        "--scenarios=tiny",
        "--warmup-seconds=0",
        "--seconds=5",
        "--json",
    ];
    // The exit code is not checked, because a busy machine makes the command reject its timings.
    let (_, json, text) = output_of(&mut covey_live(&args));

    let results: Value = serde_json::from_str(&json).expect(&text);
    let run = &results["runs"][0];
    assert_eq!(run["errors"], json!([]), "{text}");
    assert!(run["turns_per_minute"].as_f64() > Some(0.0), "{text}");
    assert!(run["cache_hit_rate"].as_f64() > Some(0.1), "{text}");
}

#[test]
fn a_rate_of_zero_is_rejected_before_a_process_starts() {
    let (code, _, text) = output_of(&mut covey_live(&["benchmark", "--rate", "0"]));
    assert!(code == Some(2) && text.contains("--rate"), "{text}");
}
