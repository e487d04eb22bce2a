//! [`Workload`]: sessions as text, for real processes.
//!
//! Upholds: with the chat template of the engine model, a generated prompt has the length that [`super::generate`] has
//! drawn.

use std::fmt::Write as _;
use std::time::Duration;

use serde::Serialize;

use super::corpus::{FILES, SYSTEM_PROMPT};
use super::generate::{Outline, Shape, TurnOutline};
use crate::kernel::Random;
use covey_engine::TOKEN_BYTES;

/// Bytes that the chat template of the engine model adds to a message, without its role.
const TEMPLATE_BYTES: usize = "<|im_start|>\n<|im_end|>\n".len();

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
        system: String,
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
    /// Generates sessions.
    #[must_use]
    pub fn new(shape: &Shape, sessions: usize, seed: u64) -> Self {
        Self::render(&shape.outlines(sessions, seed), seed)
    }

    /// Generates the same sessions, the longest ones first. Then the last one does not run alone for long.
    #[must_use]
    pub fn longest_first(shape: &Shape, sessions: usize, seed: u64) -> Self {
        Self::render(&shape.longest_first(sessions, seed), seed)
    }

    fn render(outlines: &[Outline], seed: u64) -> Self {
        let session = |(index, outline)| Session::new(index, outline, seed);
        Self {
            sessions: outlines.iter().enumerate().map(session).collect(),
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
    fn new(index: usize, outline: &Outline, seed: u64) -> Self {
        let mut writer = TextGenerator {
            random: Random::new(seed, &format!("text {index}")),
            session: index,
            line: 0,
        };
        let system = system(
            outline.prefix,
            content_bytes(outline.shared_tokens, &["system"]),
        );
        let turns = outline.turns.iter().enumerate();
        Self {
            index,
            prompts: Prompts::Grown { system },
            turns: turns.map(|(nth, turn)| writer.turn(nth, turn)).collect(),
        }
    }

    /// Returns the messages of a request, including the previous turns.
    #[must_use]
    pub fn messages(&self, turn: usize) -> Vec<Message> {
        let system = match &self.prompts {
            Prompts::Grown { system } => system.clone(),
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

/// Returns the bytes that are left for text, if messages with these roles have `tokens` tokens together.
fn content_bytes(tokens: u64, roles: &[&str]) -> usize {
    let template = roles.iter().map(|role| TEMPLATE_BYTES + role.len());
    (tokens as usize * TOKEN_BYTES).saturating_sub(template.sum())
}

/// Returns the system prompt of a group of sessions. Only its start is different.
fn system(group: u64, bytes: usize) -> String {
    let rules = SYSTEM_PROMPT.repeat(bytes.div_ceil(SYSTEM_PROMPT.len()));
    let mut text = format!("You are assistant {group}.\n{rules}");
    text.truncate(text.floor_char_boundary(bytes));
    text
}

fn user(content: String) -> Message {
    Message {
        role: "user",
        content,
    }
}

/// Generates the text of a session.
struct TextGenerator {
    random: Random,
    session: usize,
    /// Number of quoted lines. Each line has its number, so that repeated quotes are different.
    line: usize,
}

impl TextGenerator {
    fn turn(&mut self, nth: usize, outline: &TurnOutline) -> Turn {
        let messages = if nth == 0 {
            self.task(outline.message_tokens)
        } else {
            self.tool_result(nth, outline.message_tokens)
        };
        Turn {
            think: Duration::from_micros(outline.pause_us),
            messages,
            answer: self.answer(nth, outline.output_tokens as usize * TOKEN_BYTES),
        }
    }

    fn task(&mut self, tokens: u64) -> Vec<Message> {
        let ticket = self.random.below(1 << 20);
        let title = format!(
            "Task {}-{ticket}: find out how the parts below work together, then propose the smallest change.\n",
            self.session
        );
        let bytes = content_bytes(tokens, &["user", "assistant"]);
        vec![user(self.quote(title, bytes))]
    }

    fn tool_result(&mut self, turn: usize, tokens: u64) -> Vec<Message> {
        let title = format!("Result of call {turn} in session {}:\n", self.session);
        let (path, _) = self.pick_file();
        let question = format!("What does this mean for {path}, and what do you look at next?");
        let bytes = content_bytes(tokens, &["user", "user", "assistant"]);
        let result = self.quote(title, bytes.saturating_sub(question.len()));
        vec![user(result), user(question)]
    }

    fn answer(&mut self, turn: usize, bytes: usize) -> String {
        let mut text = format!("Finding {turn}.");
        while text.len() < bytes {
            let (path, lines) = self.pick_file();
            let line = self.random.index(lines.lines().count());
            let words = lines.lines().nth(line).expect("a line of the file").trim();
            let _ = write!(text, " {path}:{line} says `{words}`.");
        }
        text.truncate(text.floor_char_boundary(bytes));
        text
    }

    /// Appends numbered lines of the sources to a title, up to a length of `bytes`. The title is never cut.
    fn quote(&mut self, title: String, bytes: usize) -> String {
        let (end, mut content) = (bytes.max(title.len()), title);
        while content.len() < end {
            let (path, text) = self.pick_file();
            let first = self.random.index(text.lines().count());
            let many = self.random.between(20, 80) as usize;
            let _ = writeln!(content, "--- {path}, from line {first}");
            for line in text.lines().skip(first).take(many) {
                self.line += 1;
                let _ = writeln!(content, "{}|{line}", self.line);
            }
        }
        content.truncate(content.floor_char_boundary(end));
        content
    }

    fn pick_file(&mut self) -> (&'static str, &'static str) {
        let file = &FILES[self.random.index(FILES.len())];
        (&file.path, &file.text)
    }
}
