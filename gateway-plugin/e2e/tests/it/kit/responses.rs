//! Scripted responses of a worker that is broken, although it passes its health checks.

use std::time::Duration;

use covey_worker::scripted::{DONE, Step, finish, raw, reply, sse_head};
use serde_json::json;

/// Returns an error that blames the client for a valid request.
pub(crate) fn bad_request() -> Vec<Step> {
    let error = r#"{"error": {"message": "tool choice requires --tool-call-parser"}}"#;
    vec![reply("400 Bad Request", "application/json", error)]
}

/// Returns a stream that has only a role and a finish reason.
pub(crate) fn empty_stream() -> Vec<Step> {
    let role = json!({"choices": [{"index": 0, "delta": {"role": "assistant", "content": ""}}]});
    vec![
        sse_head(),
        raw(&format!("data: {role}\n\n")),
        Step::Pause(Duration::from_millis(2)),
        raw(&finish("stop")),
        raw(DONE),
    ]
}
