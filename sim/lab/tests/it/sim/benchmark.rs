//! The router benchmark with real processes: Covey and round robin, few engines and conversations.

use serde_json::Value;

use super::demo::play;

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
    let (_, text, runs) = play("live benchmark", &[&args[..], &rate].concat());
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
