//! Renders sessions as chat messages, for benchmarks with real processes.
//!
//! [`super::generate`] draws a *spec* with each session's lengths and pauses. This file fills the spec with
//! quoted source code, so that each prompt has the drawn length once the engine model applies its chat template.

use std::cmp::Reverse;
use std::fmt::Write as _;
use std::time::Duration;

use covey_engine::TOKEN_BYTES;
use serde::Serialize;

use super::corpus::{SYSTEM_PROMPT, SourceFile, random_file};
use super::generate::{SessionSpec, Shape, TurnSpec};
use crate::kernel::Random;

/// Bytes that the engine model's chat template adds to each message, excluding the role name.
const TEMPLATE_BYTES: usize = "<|im_start|>\n<|im_end|>\n".len();

/// The sessions of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The sessions in start order.
    pub sessions: Vec<Session>,
}

/// A conversation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The session's position in the workload.
    pub index: usize,
    /// How each turn's prompt is assembled.
    pub prompts: Prompts,
    /// At least one turn.
    pub turns: Vec<Turn>,
}

/// How a turn's prompt is assembled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prompts {
    /// A system prompt, then all previous turns with their responses, then the turn's messages.
    Cumulative {
        /// The system prompt, which is shared with other sessions.
        system: String,
    },
    /// Only the turn's messages. Used for recorded prompts, which already include the previous turns.
    SelfContained,
}

/// A request and its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Turn {
    /// Pause before the request.
    pub think_time: Duration,
    /// New messages of this turn.
    pub messages: Vec<Message>,
    /// The response that the worker should generate.
    pub response: String,
}

/// A chat message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Message {
    /// `system`, `user` or `assistant`.
    pub role: &'static str,
    /// The text.
    pub content: String,
}

impl Message {
    pub(super) fn new(role: &'static str, content: impl Into<String>) -> Self {
        let content = content.into();
        Self { role, content }
    }
}

impl Workload {
    /// Generates sessions.
    #[must_use]
    pub fn new(shape: &Shape, sessions: usize, seed: u64) -> Self {
        Self::render(&shape.draw_specs(sessions, seed), seed)
    }

    /// Like [`Self::new`], but starts the longest sessions first, so that no straggler prolongs the run.
    #[must_use]
    pub fn longest_first(shape: &Shape, sessions: usize, seed: u64) -> Self {
        let mut specs = shape.draw_specs(sessions, seed);
        specs.sort_by_key(|spec| Reverse(spec.turns.len()));
        Self::render(&specs, seed)
    }

    fn render(specs: &[SessionSpec], seed: u64) -> Self {
        let session = |(index, spec)| Session::new(index, spec, seed);
        Self {
            sessions: specs.iter().enumerate().map(session).collect(),
        }
    }

    /// Returns the total number of requests.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.sessions
            .iter()
            .map(|session| session.turns.len())
            .sum()
    }
}

impl Session {
    /// Generates the system prompt and all turns for a spec.
    fn new(index: usize, spec: &SessionSpec, seed: u64) -> Self {
        let system_bytes = content_bytes(spec.shared_tokens, &["system"]);
        let system = system_prompt(spec.prefix, system_bytes);

        let mut generator = TextGenerator {
            random: Random::new(seed, &format!("text {index}")),
            session: index,
            line: 0,
        };
        let turns = spec
            .turns
            .iter()
            .enumerate()
            .map(|(number, turn)| generator.turn(number, turn))
            .collect();

        Self {
            index,
            prompts: Prompts::Cumulative { system },
            turns,
        }
    }

    /// Returns all messages to send for a turn, including the conversation history.
    #[must_use]
    pub fn messages(&self, turn: usize) -> Vec<Message> {
        let new_messages = &self.turns[turn].messages;
        let Prompts::Cumulative { system } = &self.prompts else {
            return new_messages.clone();
        };

        let mut messages = vec![Message::new("system", system)];
        for earlier in &self.turns[..turn] {
            messages.extend_from_slice(&earlier.messages);
            messages.push(Message::new("assistant", &earlier.response));
        }

        messages.extend_from_slice(new_messages);
        messages
    }
}

/// Returns how many content bytes fit into `tokens`, after the template overhead for messages with these roles.
fn content_bytes(tokens: u64, roles: &[&str]) -> usize {
    let template = roles.iter().map(|role| TEMPLATE_BYTES + role.len());
    (tokens as usize * TOKEN_BYTES).saturating_sub(template.sum())
}

/// Returns a system prompt of the given length. Prompts for different groups differ only in their first line.
fn system_prompt(group: u64, bytes: usize) -> String {
    let rules = SYSTEM_PROMPT.repeat(bytes.div_ceil(SYSTEM_PROMPT.len()));
    let mut text = format!("You are assistant {group}.\n{rules}");
    text.truncate(text.floor_char_boundary(bytes));
    text
}

/// Generates the text of a session.
struct TextGenerator {
    random: Random,
    session: usize,
    /// The number of lines quoted so far. Numbering the lines makes repeated quotes differ.
    line: usize,
}

impl TextGenerator {
    /// Generates a turn: the task on the first turn, and a tool result on later ones.
    fn turn(&mut self, number: usize, spec: &TurnSpec) -> Turn {
        let messages = if number == 0 {
            self.task(spec.message_tokens)
        } else {
            self.tool_result(number, spec.message_tokens)
        };
        Turn {
            think_time: Duration::from_micros(spec.pause_us),
            messages,
            response: self.response(number, spec.output_tokens as usize * TOKEN_BYTES),
        }
    }

    /// Generates the opening message, which states a task and quotes source code.
    fn task(&mut self, tokens: u64) -> Vec<Message> {
        let ticket = self.random.below(1 << 20);
        let title = format!(
            "Task {}-{ticket}: find out how the parts below work together, then propose the smallest change.\n",
            self.session
        );
        let bytes = content_bytes(tokens, &["user", "assistant"]);
        vec![Message::new("user", self.quote(title, bytes))]
    }

    /// Generates a tool's output and a follow-up question, whose combined length is `tokens`.
    fn tool_result(&mut self, turn: usize, tokens: u64) -> Vec<Message> {
        let title = format!("Result of call {turn} in session {}:\n", self.session);
        let path = &random_file(&mut self.random).path;
        let question = format!("What does this mean for {path}, and what do you look at next?");
        let bytes = content_bytes(tokens, &["user", "user", "assistant"]);
        let result = self.quote(title, bytes.saturating_sub(question.len()));
        vec![Message::new("user", result), Message::new("user", question)]
    }

    /// Generates a response of the given length that cites random source lines.
    fn response(&mut self, turn: usize, bytes: usize) -> String {
        let mut text = format!("Finding {turn}.");
        while text.len() < bytes {
            let SourceFile { path, text: source } = random_file(&mut self.random);
            let lines: Vec<_> = source.lines().collect();
            let line = self.random.index(lines.len());
            let words = lines[line].trim();
            let _ = write!(text, " {path}:{line} says `{words}`.");
        }
        text.truncate(text.floor_char_boundary(bytes));
        text
    }

    /// Appends random source excerpts to `title` until the text is `bytes` long. The title is never truncated.
    fn quote(&mut self, title: String, bytes: usize) -> String {
        let target_bytes = bytes.max(title.len());
        let mut content = title;
        while content.len() < target_bytes {
            let SourceFile { path, text } = random_file(&mut self.random);
            let first = self.random.index(text.lines().count());
            let line_count = self.random.between(20, 80) as usize;

            let _ = writeln!(content, "--- {path}, from line {first}");
            for line in text.lines().skip(first).take(line_count) {
                self.line += 1;
                let _ = writeln!(content, "{}|{line}", self.line);
            }
        }

        content.truncate(content.floor_char_boundary(target_bytes));
        content
    }
}
