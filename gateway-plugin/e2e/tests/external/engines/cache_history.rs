//! [`CacheHistory`] tells what an engine had cached while a request was on its way, independently of the gateways.
//!
//! A gateway predicts a hit when it routes a request, but the engine looks the prompt up only when it starts it. In a full
//! engine, the requests ahead of it can evict its blocks in between. The reported tokens then differ from a correct
//! prediction.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::json;

use super::conversations::Turn;
use super::engine::Engine;
use super::installation::{Installation, python_modules};

/// A process that records the KV events of some engines: see `cache_history.py`.
pub(crate) struct CacheHistory {
    process: Child,
    answers: BufReader<ChildStdout>,
}

impl CacheHistory {
    pub(crate) fn record(installation: &Installation, engines: &[Engine]) -> Self {
        let mut command = Command::new(installation.python());
        command.arg(python_modules().join("cache_history.py"));
        for engine in engines {
            command.args([engine.url(), engine.events_url()]);
        }

        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap());
        let mut history = Self { process, answers };
        assert_eq!(history.read_line(), "subscribed\n");
        history
    }

    /// Returns whether the engine had exactly the predicted tokens cached at some point during the request.
    pub(crate) fn confirms(&mut self, turn: &Turn) -> bool {
        let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let question = json!({
            "engine": turn.worker.trim_start_matches('w').parse::<usize>().unwrap(),
            "messages": turn.messages,
            "start": seconds(turn.period.start),
            "end": seconds(turn.period.end),
        });
        writeln!(self.process.stdin.as_mut().unwrap(), "{question}").unwrap();

        let cached_tokens: Vec<u64> = serde_json::from_str(&self.read_line()).unwrap();
        cached_tokens.contains(&turn.predicted_tokens)
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        line
    }
}

impl Drop for CacheHistory {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
