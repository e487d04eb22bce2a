//! The demo with recorded conversations: two gateways, few engines.

use std::io::Write as _;

use serde_json::json;

use super::play;
use crate::kit::covey_sim;

/// Conversations in the recording.
const SESSIONS: u64 = 6;
/// Requests of each.
const TURNS: u64 = 6;
const FEW: [&str; 6] = ["--gateways", "2", "--workers", "3", "--live", "4"];

/// Returns conversations in which each prompt begins with the previous one. Each has one request without a prompt, and
/// a long last response.
fn small_trace() -> Vec<u8> {
    let mut lines = Vec::new();
    for session in 0..SESSIONS {
        let mut prompt = format!("Agent {session} counts its sheep.\n");
        for turn in 0..TURNS {
            for sheep in 0..120 {
                prompt.push_str(&format!(
                    "Sheep {sheep} of field {turn} belongs to agent {session}.\n"
                ));
            }
            let output = if turn + 1 == TURNS {
                "baa ".repeat(600)
            } else {
                format!("Field {turn} is done.")
            };
            let at = session * 1_000_000 + turn * 40_000;
            lines
                .push(json!({"timestamp": at, "input": prompt, "output": output, "session_id": format!("s{session}")}));
        }
        let at = session * 1_000_000 + 50_000;
        lines.push(json!({"timestamp": at, "input": "", "output": "", "session_id": format!("s{session}")}));
    }
    lines
        .iter()
        .map(|line| format!("{line}\n"))
        .collect::<String>()
        .into_bytes()
}

#[test]
fn recorded_prompts_are_found_through_both_gateways() {
    let files = tempfile::tempdir().unwrap();
    let trace = files.path().join("small.jsonl.zst");
    std::fs::write(&trace, zstd::encode_all(&small_trace()[..], 3).unwrap()).unwrap();
    let (_, text, runs) = play(
        covey_sim(&["demo"]),
        &[&FEW[..], &["--conversations", trace.to_str().unwrap()]].concat(),
    );
    let played = "small.jsonl.zst: 36 requests in 6 conversations; 6 empty prompts skipped, 6 responses truncated";
    assert!(text.contains(played), "{text}");
    for run in &runs.as_array().unwrap()[..2] {
        assert_eq!(
            (run["requests"].as_u64(), run["errors"].as_u64()),
            (Some(SESSIONS * TURNS), Some(0)),
            "{text}"
        );
    }
    assert_eq!(runs[0]["differing_gateways"], 0, "{text}");
    let [mesh, optimum] =
        [0, 2].map(|run: usize| runs[run]["followup_cache_hit_rate"].as_f64().unwrap());
    // Each prompt contains the previous one, so at least half of it is cached.
    assert!(mesh > 0.6 && mesh > 0.85 * optimum, "{text}");
}

#[test]
fn an_invalid_line_is_reported_before_a_process_starts() {
    let mut trace = tempfile::NamedTempFile::new().unwrap();
    writeln!(
        trace,
        "{}",
        json!({"timestamp": 1, "input": "a", "output": "b", "session_id": "s"})
    )
    .unwrap();
    writeln!(
        trace,
        "{}",
        json!({"timestamp": 2, "prompt": "a", "output": "b", "session_id": "s"})
    )
    .unwrap();
    let name = trace.path().display().to_string();
    let (code, text, _) = play(
        covey_sim(&["demo"]),
        &["--covey", &name, "--conversations", &name],
    );
    assert_eq!(code, Some(2), "{text}");
    assert!(
        text.contains(&format!(
            "{name} cannot be read as a trace: line 2: missing field `input`"
        )),
        "{text}"
    );
}
