//! Recorded sessions of agents: JSON lines `{"timestamp": µs, "input": text, "output": text, "session_id": text}`.
//!
//! Upholds: prompts are sent exactly as they were recorded.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;

use super::session::{Message, Prompts, Session, Turn, Workload};
use crate::workload::lines;
use covey_engine::TOKEN_BYTES;

/// Replaces empty responses, because engines generate at least one token. Recordings do not contain the text of tool
/// calls.
const NO_TEXT: &str = "call";

/// Options for reading a recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordingConfig {
    /// Longest pause before a request. Longer ones are shortened.
    pub gap_max: Duration,
    /// Length of the longest response in tokens of four bytes, at least 1. Longer ones are cut.
    pub answer_tokens_max: usize,
}

/// A recording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recording {
    /// Name of the file without its directory.
    pub name: String,
    /// Sessions in the order of their first requests.
    pub workload: Workload,
    /// Number of skipped requests, which have an empty prompt.
    pub skipped: usize,
    /// Number of responses that were cut.
    pub answers_cut: usize,
}

#[derive(Deserialize)]
pub(super) struct Line {
    /// Time of the request in microseconds. Only differences are used.
    pub(super) timestamp: f64,
    pub(super) input: String,
    pub(super) output: String,
    pub(super) session_id: String,
}

impl Recording {
    /// Reads a file, plain or compressed with Zstandard. Recordings do not contain the times of responses, so the time
    /// between two requests of a session becomes the pause after the response.
    ///
    /// # Errors
    /// If the file cannot be read, a line has another format or all prompts are empty. The text contains the file and
    /// the line.
    pub fn read(path: &Path, config: &RecordingConfig) -> Result<Self, String> {
        let lines = lines::read::<Line>(path)?;
        let all = lines.len();
        let mut by_session: BTreeMap<String, Vec<Line>> = BTreeMap::new();
        for line in lines.into_iter().filter(|line| !line.input.is_empty()) {
            by_session
                .entry(line.session_id.clone())
                .or_default()
                .push(line);
        }
        let mut sessions: Vec<_> = by_session.into_values().collect();
        if sessions.is_empty() {
            return Err(lines::unreadable(path, &"all prompts are empty"));
        }
        // The sort is stable: requests with equal times keep the order of the file.
        sessions.iter_mut().for_each(|requests| {
            requests.sort_by(|one, other| one.timestamp.total_cmp(&other.timestamp))
        });
        sessions.sort_by(|one, other| one[0].timestamp.total_cmp(&other[0].timestamp));
        let kept: usize = sessions.iter().map(Vec::len).sum();
        let bytes_max = config.answer_tokens_max.saturating_mul(TOKEN_BYTES);
        let answers_cut = sessions
            .iter()
            .flatten()
            .filter(|request| request.output.len() > bytes_max)
            .count();
        let sessions = sessions
            .into_iter()
            .enumerate()
            .map(|(index, requests)| session(index, requests, config))
            .collect();
        Ok(Self {
            name: path
                .file_name()
                .map_or_else(String::new, |name| name.to_string_lossy().into_owned()),
            workload: Workload { sessions },
            skipped: all - kept,
            answers_cut,
        })
    }
}

fn session(index: usize, requests: Vec<Line>, config: &RecordingConfig) -> Session {
    let mut before = None;
    let turns = requests.into_iter().map(|request| {
        let gap_us = before.map_or(0.0, |before| request.timestamp - before);
        before = Some(request.timestamp);
        turn(gap_us, request, config)
    });
    Session {
        index,
        turns: turns.collect(),
        prompts: Prompts::Whole,
    }
}

/// Returns a turn with the whole prompt as one user message, because recordings do not contain the roles of its parts.
/// The prompt usually starts with the previous one, also within a message.
fn turn(gap_us: f64, request: Line, config: &RecordingConfig) -> Turn {
    let mut answer = if request.output.is_empty() {
        NO_TEXT.to_owned()
    } else {
        request.output
    };
    let bytes_max = config.answer_tokens_max.saturating_mul(TOKEN_BYTES);
    answer.truncate(answer.floor_char_boundary(bytes_max));
    Turn {
        think: Duration::from_micros(gap_us as u64).min(config.gap_max),
        messages: vec![Message {
            role: "user",
            content: request.input,
        }],
        answer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::lines::tests::written;

    const CONFIG: RecordingConfig = RecordingConfig {
        gap_max: Duration::from_millis(500),
        answer_tokens_max: 3,
    };

    /// Session b starts first. The requests of a are not in order, and one of them has no prompt.
    const TEXT: &str = r#"{"timestamp": 9000000, "input": "one two three", "output": "a long answer", "session_id": "a"}
{"timestamp": 7000000, "input": "one", "output": "grün", "session_id": "a"}
{"timestamp": 7200000, "input": "one two", "output": "", "session_id": "a"}
{"timestamp": 7100000, "input": "", "output": "nothing asked", "session_id": "a"}
{"timestamp": 6999999, "input": "other", "output": "yes", "session_id": "b"}
"#;

    fn read(text: &str) -> Result<Recording, String> {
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
            .map(|turn| turn.think.as_millis())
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
                recording.answers_cut,
                recording.workload.requests()
            ),
            (1, 1, 4)
        );
        let answers: Vec<_> = recording.workload.sessions[1]
            .turns
            .iter()
            .map(|turn| &turn.answer[..])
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
            .map(|turn| turn.think)
            .collect();
        assert_eq!(gaps, [Duration::ZERO, CONFIG.gap_max]);
    }

    #[test]
    fn an_invalid_line_is_reported_with_the_missing_field() {
        let error = read(&format!(
            "{TEXT}{{\"timestamp\": 1, \"output\": \"y\", \"session_id\": \"a\"}}\n"
        ));
        let error = error.expect_err("no prompt");
        assert!(error.contains("line 6: missing field `input`"), "{error}");
        let empty =
            "{\"timestamp\": 1, \"input\": \"\", \"output\": \"y\", \"session_id\": \"a\"}\n";
        let error = read(empty).expect_err("nothing to play");
        assert!(error.contains("all prompts are empty"), "{error}");
    }
}
