//! Loads recorded agent sessions for replay against real processes. Prompts are sent exactly as recorded.
//!
//! Each line has the form `{"timestamp": µs, "input": text, "output": text, "session_id": text}`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use covey_engine::TOKEN_BYTES;
use serde::Deserialize;

use super::error::{TraceError, TraceProblem};
use super::session::{Message, Prompts, Session, Turn, Workload};
use crate::workload::lines;

/// Replaces an empty response, because engines generate at least one token. Responses can be empty because recordings
/// omit tool calls.
const NO_TEXT: &str = "call";

/// Options for reading a recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordingConfig {
    /// The maximum pause before a request. Longer pauses are shortened.
    pub gap_max: Duration,
    /// The maximum response length in four-byte tokens, at least 1. Longer responses are truncated.
    pub response_tokens_max: usize,
}

/// Recorded sessions, ready for replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recording {
    /// The file name without its directory.
    pub name: String,
    /// The sessions, ordered by their first request.
    pub workload: Workload,
    /// Number of requests that were skipped because their prompt is empty.
    pub skipped: usize,
    /// Number of truncated responses.
    pub truncated_responses: usize,
}

/// One recorded request.
#[derive(Deserialize)]
struct Line {
    /// Time of the request in microseconds. Only differences are used.
    timestamp: f64,
    input: String,
    output: String,
    session_id: String,
}

impl Recording {
    /// Reads a plain or Zstandard-compressed recording.
    ///
    /// # Errors
    /// Fails if the file cannot be read, a line is malformed, or all prompts are empty.
    pub fn read(path: &Path, config: &RecordingConfig) -> Result<Self, TraceError> {
        let mut requests = lines::read::<Line>(path)?;
        let recorded_count = requests.len();
        requests.retain(|request| !request.input.is_empty());
        if requests.is_empty() {
            return Err(TraceError::new(path, TraceProblem::NoPrompts));
        }

        let skipped = recorded_count - requests.len();
        let response_bytes_max = config.response_tokens_max.saturating_mul(TOKEN_BYTES);
        let truncated = requests
            .iter()
            .filter(|request| request.output.len() > response_bytes_max)
            .count();

        let sessions = group_by_session(requests)
            .into_iter()
            .enumerate()
            .map(|(index, requests)| build_session(index, requests, config))
            .collect();
        let file_name = path.file_name().unwrap_or_default();
        Ok(Self {
            name: file_name.to_string_lossy().into_owned(),
            workload: Workload { sessions },
            skipped,
            truncated_responses: truncated,
        })
    }
}

/// Groups requests by session ID. Both the sessions and their requests are returned in chronological order.
fn group_by_session(requests: Vec<Line>) -> Vec<Vec<Line>> {
    let mut by_id: BTreeMap<String, Vec<Line>> = BTreeMap::new();
    for request in requests {
        by_id
            .entry(request.session_id.clone())
            .or_default()
            .push(request);
    }

    // The sort is stable, so requests with equal timestamps stay in file order.
    let mut sessions: Vec<_> = by_id.into_values().collect();
    for session in &mut sessions {
        session.sort_by(|left, right| left.timestamp.total_cmp(&right.timestamp));
    }
    sessions.sort_by(|left, right| left[0].timestamp.total_cmp(&right[0].timestamp));
    sessions
}

/// Converts one session's requests to turns. Recordings lack response times, so the whole gap between two requests
/// becomes think time.
fn build_session(index: usize, requests: Vec<Line>, config: &RecordingConfig) -> Session {
    let mut turns = Vec::with_capacity(requests.len());
    let mut previous_us = None;
    for request in requests {
        let gap_us = previous_us.map_or(0.0, |previous_us| request.timestamp - previous_us);
        previous_us = Some(request.timestamp);
        turns.push(build_turn(gap_us, request, config));
    }

    Session {
        index,
        turns,
        prompts: Prompts::SelfContained,
    }
}

/// Builds a turn that sends the whole prompt as one user message, because recordings do not preserve message roles.
/// Prefix caching still works, since each prompt usually starts with the previous one.
fn build_turn(gap_us: f64, request: Line, config: &RecordingConfig) -> Turn {
    let mut response = if request.output.is_empty() {
        NO_TEXT.to_owned()
    } else {
        request.output
    };
    let bytes_max = config.response_tokens_max.saturating_mul(TOKEN_BYTES);
    response.truncate(response.floor_char_boundary(bytes_max));

    Turn {
        think_time: Duration::from_micros(gap_us as u64).min(config.gap_max),
        messages: vec![Message::new("user", request.input)],
        response,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::lines::tests::written;

    const CONFIG: RecordingConfig = RecordingConfig {
        gap_max: Duration::from_millis(500),
        response_tokens_max: 3,
    };

    /// Session b starts first. The requests of a are not in order, and one of them has no prompt.
    const TEXT: &str = r#"{"timestamp": 9000000, "input": "one two three", "output": "a long answer", "session_id": "a"}
{"timestamp": 7000000, "input": "one", "output": "grün", "session_id": "a"}
{"timestamp": 7200000, "input": "one two", "output": "", "session_id": "a"}
{"timestamp": 7100000, "input": "", "output": "nothing asked", "session_id": "a"}
{"timestamp": 6999999, "input": "other", "output": "yes", "session_id": "b"}
"#;

    fn read(text: &str) -> Result<Recording, TraceError> {
        Recording::read(written(text.as_bytes()).path(), &CONFIG)
    }

    #[test]
    fn requests_are_sorted_by_time_and_pauses_are_limited() {
        let recording = read(TEXT).expect("a recording");
        let sessions = &recording.workload.sessions;
        let prompts = |index: usize| {
            let session: &Session = &sessions[index];
            let prompt = |turn| {
                session
                    .messages(turn)
                    .iter()
                    .map(|of| of.content.clone())
                    .collect::<Vec<_>>()
                    .concat()
            };
            (0..session.turns.len()).map(prompt).collect::<Vec<_>>()
        };
        assert_eq!(
            (sessions.len(), prompts(0)),
            (2, vec!["other".to_owned()]),
            "the session that starts first"
        );
        assert_eq!(
            prompts(1),
            ["one", "one two", "one two three"],
            "only the recorded prompts"
        );
        let gaps: Vec<_> = sessions[1]
            .turns
            .iter()
            .map(|turn| turn.think_time.as_millis())
            .collect();
        assert_eq!(gaps, [0, 200, 500]);
        assert_eq!((sessions[0].index, sessions[1].index), (0, 1));
    }

    #[test]
    fn skipped_requests_and_cut_responses_are_counted() {
        let recording = read(TEXT).expect("a recording");
        assert_eq!(
            (
                recording.skipped,
                recording.truncated_responses,
                recording.workload.requests()
            ),
            (1, 1, 4)
        );
        let answers: Vec<_> = recording.workload.sessions[1]
            .turns
            .iter()
            .map(|turn| &turn.response[..])
            .collect();
        assert_eq!(
            answers,
            ["grün", NO_TEXT, "a long answe"],
            "one to three tokens"
        );
    }

    #[test]
    fn extreme_times_result_in_valid_pauses() {
        let line = |at: &str| {
            format!(
                "{{\"timestamp\": {at}, \"input\": \"x\", \"output\": \"y\", \"session_id\": \"a\"}}\n"
            )
        };
        let recording = read(&[line("-1e300"), line("1e300")].concat()).expect("a recording");
        let gaps: Vec<_> = recording.workload.sessions[0]
            .turns
            .iter()
            .map(|turn| turn.think_time)
            .collect();
        assert_eq!(gaps, [Duration::ZERO, CONFIG.gap_max]);
    }

    #[test]
    fn an_invalid_line_is_reported_with_the_missing_field() {
        let error = read(&format!(
            "{TEXT}{{\"timestamp\": 1, \"output\": \"y\", \"session_id\": \"a\"}}\n"
        ));
        let error = error.expect_err("no prompt").to_string();
        assert!(error.contains("line 6: missing field `input`"), "{error}");
        let empty =
            "{\"timestamp\": 1, \"input\": \"\", \"output\": \"y\", \"session_id\": \"a\"}\n";
        let error = read(empty).expect_err("nothing to play").to_string();
        assert!(error.contains("all prompts are empty"), "{error}");
    }
}
