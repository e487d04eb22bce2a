//! Sessions with their turns, texts and pauses.
//!
//! Not here: the quoted text (`corpus`).

use std::borrow::Cow;
use std::fmt::Write as _;
use std::time::Duration;

use serde::Serialize;

use super::corpus::{FILES, SYSTEM_PROMPT};
use super::rng::SeededRng;
use crate::engine::TOKEN_BYTES;

/// Longest pause divided by the mean.
const THINK_MAX: f64 = 5.0;

/// Properties of sessions. Ranges include both ends. Sizes are in tokens of four bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Number of different system prompts and their length; `None` if all sessions have [`SYSTEM_PROMPT`].
    pub systems: Option<(usize, usize)>,
    /// Minimum number of turns.
    pub turns_min: usize,
    /// Maximum number of turns.
    pub turns_max: usize,
    /// Mean number of additional turns in tenths, before the limit is applied. The distribution is geometric.
    pub turns_more_tenths: u32,
    /// Length of the first message.
    pub first: (usize, usize),
    /// Length of the quoted text in later turns.
    pub quoted: (usize, usize),
    /// Length of a response.
    pub answer: (usize, usize),
}

impl Shape {
    /// Agents: one system prompt, a long first message, and about 8 turns with the result of a tool.
    pub const AGENTIC: Self = Self {
        systems: None,
        turns_min: 4,
        turns_max: 14,
        turns_more_tenths: 46,
        first: (6_700, 8_300),
        quoted: (380, 660),
        answer: (100, 150),
    };
    /// Chats: eight short system prompts, short messages and few turns.
    pub const CHAT: Self = Self {
        systems: Some((8, 256)),
        turns_min: 2,
        turns_max: 6,
        turns_more_tenths: 20,
        first: (200, 900),
        quoted: (50, 300),
        answer: (60, 120),
    };
}

/// Configuration of a generated workload.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WorkloadConfig {
    /// Seed of all random numbers.
    pub seed: u64,
    /// Number of sessions.
    pub sessions: usize,
    /// Mean pause between a response and the next request.
    pub think_mean: Duration,
    /// Properties of the sessions.
    pub shape: Shape,
}

/// The sessions of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Workload {
    /// Sessions in the order of their start.
    pub sessions: Vec<Session>,
}

/// A conversation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// Number of the session.
    pub index: usize,
    /// Composition of the prompts.
    pub prompts: Prompts,
    /// At least one turn.
    pub turns: Vec<Turn>,
}

/// Composition of prompts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prompts {
    /// A system prompt, all previous turns with their responses, and the messages of the turn.
    Grown {
        /// The system prompt, which other sessions have, too.
        system: Cow<'static, str>,
    },
    /// Only the messages of the turn. Recorded prompts contain the previous turns.
    Whole,
}

/// A request and its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Turn {
    /// Pause before the request.
    pub think: Duration,
    /// New messages of this turn.
    pub messages: Vec<Message>,
    /// The response of the worker.
    pub answer: String,
}

/// A chat message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Message {
    /// `system`, `user` or `assistant`.
    pub role: &'static str,
    /// The text.
    pub content: String,
}

impl Workload {
    /// Generates the sessions.
    #[must_use]
    pub fn new(config: &WorkloadConfig) -> Self {
        Self {
            sessions: (0..config.sessions)
                .map(|index| Session::new(config, index))
                .collect(),
        }
    }

    /// Returns the number of requests of all sessions.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.sessions
            .iter()
            .map(|session| session.turns.len())
            .sum()
    }
}

impl Session {
    fn new(config: &WorkloadConfig, index: usize) -> Self {
        let mut rng = SeededRng::new(config.seed, "session", index as u64);
        let shape = config.shape;
        let more = rng.exponential(1.0) / (1.0 + 10.0 / f64::from(shape.turns_more_tenths)).ln();
        let turns = (shape.turns_min + more as usize).min(shape.turns_max);
        let system = match shape.systems {
            None => Cow::Borrowed(SYSTEM_PROMPT),
            Some((many, tokens)) => Cow::Owned(system(rng.below(many), tokens * TOKEN_BYTES)),
        };
        let mut writer = Writer {
            rng,
            shape,
            session: index,
            line: 0,
        };
        let turns = (0..turns)
            .map(|turn| writer.turn(turn, config.think_mean))
            .collect();
        Self {
            index,
            prompts: Prompts::Grown { system },
            turns,
        }
    }

    /// Returns the messages of a request, including the previous turns.
    #[must_use]
    pub fn messages(&self, turn: usize) -> Vec<Message> {
        let system = match &self.prompts {
            Prompts::Grown { system } => system.clone().into_owned(),
            Prompts::Whole => return self.turns[turn].messages.clone(),
        };
        let mut messages = vec![Message {
            role: "system",
            content: system,
        }];
        for (index, past) in self.turns[..=turn].iter().enumerate() {
            messages.extend(past.messages.iter().cloned());
            if index < turn {
                messages.push(Message {
                    role: "assistant",
                    content: past.answer.clone(),
                });
            }
        }
        messages
    }
}

/// Returns the system prompt of a group of sessions. Only its prefix is different.
fn system(group: usize, bytes: usize) -> String {
    let mut text = format!("You are assistant {group}.\n{SYSTEM_PROMPT}");
    text.truncate(text.floor_char_boundary(bytes));
    text
}

/// Generates the text of a session.
struct Writer {
    rng: SeededRng,
    shape: Shape,
    session: usize,
    /// Number of quoted lines. Each line has its number, so that repeated quotes are different.
    line: usize,
}

impl Writer {
    fn turn(&mut self, turn: usize, think_mean: Duration) -> Turn {
        let think_s = self
            .rng
            .exponential(think_mean.as_secs_f64())
            .min(THINK_MAX * think_mean.as_secs_f64());
        let messages = if turn == 0 {
            vec![self.task()]
        } else {
            self.tool_result(turn)
        };
        let tokens = self.rng.between(self.shape.answer.0, self.shape.answer.1);
        Turn {
            think: Duration::from_secs_f64(think_s),
            messages,
            answer: self.answer(turn, tokens * TOKEN_BYTES),
        }
    }

    fn task(&mut self) -> Message {
        let ticket = self.rng.below(1 << 20);
        let mut content = format!(
            "Task {}-{ticket}: find out how the parts below work together, then propose the smallest change.\n",
            self.session
        );
        let bytes = self.rng.between(self.shape.first.0, self.shape.first.1) * TOKEN_BYTES;
        self.quote(&mut content, bytes);
        Message {
            role: "user",
            content,
        }
    }

    fn tool_result(&mut self, turn: usize) -> Vec<Message> {
        let mut result = format!("Result of call {turn} in session {}:\n", self.session);
        let bytes = self.rng.between(self.shape.quoted.0, self.shape.quoted.1) * TOKEN_BYTES;
        self.quote(&mut result, bytes);
        let (path, _) = self.pick_file();
        let question = format!("What does this mean for {path}, and what do you look at next?");
        vec![
            Message {
                role: "user",
                content: result,
            },
            Message {
                role: "user",
                content: question,
            },
        ]
    }

    fn answer(&mut self, turn: usize, bytes: usize) -> String {
        let mut text = format!("Finding {turn}.");
        while text.len() < bytes {
            let (path, lines) = self.pick_file();
            let line = self.rng.below(lines.lines().count());
            let words = lines.lines().nth(line).expect("a line of the file").trim();
            let _ = write!(text, " {path}:{line} says `{words}`.");
        }
        text.truncate(text.floor_char_boundary(bytes));
        text
    }

    /// Appends numbered lines of the sources with a total length of about `bytes`.
    fn quote(&mut self, content: &mut String, bytes: usize) {
        let end = content.len() + bytes;
        while content.len() < end {
            let (path, text) = self.pick_file();
            let lines = text.lines().count();
            let (first, many) = (self.rng.below(lines), self.rng.between(20, 80));
            let _ = writeln!(content, "--- {path}, from line {first}");
            for line in text.lines().skip(first).take(many) {
                self.line += 1;
                let _ = writeln!(content, "{}|{line}", self.line);
                if content.len() >= end {
                    break;
                }
            }
        }
    }

    fn pick_file(&mut self) -> (&'static str, &'static str) {
        FILES[self.rng.below(FILES.len())]
    }
}
