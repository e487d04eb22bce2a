//! Generated sessions: their prompts grow, and each turn follows the previous response after a pause.
//!
//! This is the only place that draws lengths and pauses. [`super::Workload`] renders the same sessions as text.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ClientRequest, Distribution};
use crate::kernel::Random;

/// Tokens in a block. A gateway's default block of text has the same size.
pub const BLOCK_TOKENS: u32 = 64;
/// Time between the starts of the first sessions of a closed loop.
pub const RAMP: Duration = Duration::from_millis(100);
/// Longest pause in microseconds: one day.
pub const PAUSE_US_MAX: u64 = 86_400_000_000;
/// Longest conversation. The simulator holds the text of a request in memory.
pub const TOKENS_MAX: u64 = 1 << 24;

/// A kind of generated sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A long shared prefix with tools, and short pauses.
    Agents,
    /// A short shared prefix and short turns.
    Chat,
    /// Questions about one of many long documents.
    Documents,
    /// One long prefix that all sessions have.
    HotPrefix,
    /// Single requests that share nothing.
    Uniform,
    /// One system prompt, a long first message, and about 8 turns with the result of a tool: the load of the demo and
    /// the race.
    CodingAgents,
    /// Eight short system prompts, short messages and few turns: the other load of the race.
    ShortChat,
}

/// Lengths and pauses of sessions. Sizes are in tokens, and include the chat template.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Shape {
    /// Number of shared prefixes. Each session has one of them.
    pub prefixes: u64,
    /// Exponent of Zipf's law for their popularity; 0 if all are equally popular.
    pub zipf: f64,
    /// Length of a shared prefix.
    pub shared: Distribution,
    /// Length of the first message.
    pub first: Distribution,
    /// Length of each later message.
    pub next: Distribution,
    /// Length of a response.
    pub output: Distribution,
    /// Number of turns.
    pub turns: Distribution,
    /// Time between a response and the next turn.
    pub pause_us: Distribution,
}

/// The lengths and pauses of one session.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Outline {
    /// Number of its shared prefix.
    pub(super) prefix: u64,
    pub(super) shared_tokens: u64,
    pub(super) turns: Vec<TurnOutline>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct TurnOutline {
    /// Pause before the request.
    pub(super) pause_us: u64,
    pub(super) message_tokens: u64,
    pub(super) output_tokens: u64,
}

impl Kind {
    /// Returns the lengths and pauses of its sessions.
    #[must_use]
    pub const fn shape(self) -> Shape {
        match self {
            Self::Agents => Shape {
                prefixes: 24,
                shared: Distribution::constant(2_048),
                first: Distribution::uniform(600, 1_800),
                next: Distribution::uniform(110, 480),
                output: Distribution::uniform(40, 120),
                turns: Distribution::uniform(2, 5),
                pause_us: pauses(1.5),
                ..Shape::SINGLE
            },
            Self::Chat => Shape {
                prefixes: 8,
                shared: Distribution::constant(256),
                first: Distribution::uniform(200, 900),
                next: Distribution::uniform(50, 250),
                output: Distribution::uniform(100, 200),
                turns: Distribution::uniform(2, 6),
                pause_us: pauses(4.0),
                ..Shape::SINGLE
            },
            Self::Documents => Shape {
                prefixes: 600,
                shared: Distribution::constant(6_144),
                first: Distribution::uniform(100, 400),
                next: Distribution::uniform(40, 160),
                output: Distribution::uniform(60, 140),
                turns: Distribution::uniform(1, 4),
                pause_us: pauses(5.0),
                ..Shape::SINGLE
            },
            Self::HotPrefix => Shape {
                prefixes: 1,
                shared: Distribution::constant(4_096),
                first: Distribution::uniform(200, 700),
                next: Distribution::uniform(40, 260),
                output: Distribution::uniform(60, 140),
                turns: Distribution::uniform(1, 5),
                pause_us: pauses(3.0),
                ..Shape::SINGLE
            },
            Self::Uniform => Shape::SINGLE,
            Self::CodingAgents => Shape {
                prefixes: 1,
                shared: Distribution::constant(492),
                first: Distribution::uniform(6_743, 8_343),
                next: Distribution::uniform(437, 717),
                output: Distribution::uniform(100, 150),
                turns: Distribution::uniform(4, 14).with_mean(8.6),
                ..Shape::SINGLE.with_think_s(0.3)
            },
            Self::ShortChat => Shape {
                prefixes: 8,
                shared: Distribution::constant(264),
                first: Distribution::uniform(243, 943),
                next: Distribution::uniform(107, 357),
                output: Distribution::uniform(60, 120),
                turns: Distribution::uniform(2, 6).with_mean(4.0),
                ..Shape::SINGLE.with_think_s(1.5)
            },
        }
    }
}

impl Shape {
    /// Single requests that share nothing.
    pub const SINGLE: Self = Self {
        prefixes: 1,
        shared: Distribution::constant(0),
        first: Distribution::uniform(500, 1_500),
        next: Distribution::constant(0),
        output: Distribution::uniform(40, 120),
        turns: Distribution::constant(1),
        zipf: 0.0,
        pause_us: Distribution::constant(0),
    };

    /// Returns the shape with another mean pause. No pause exceeds five times that, because one long pause would
    /// prolong a run with real processes.
    #[must_use]
    pub const fn with_think_s(self, mean_s: f64) -> Self {
        let pause_us = Distribution::uniform(0, (5e6 * mean_s) as u64).with_mean(1e6 * mean_s);
        Self { pause_us, ..self }
    }

    /// Draws the requests of one session. Sessions with different numbers share at most a prefix.
    #[must_use]
    pub fn session(&self, number: u64, random: &mut Random) -> Vec<ClientRequest> {
        self.outline(0, random).requests(number)
    }

    /// Draws sessions that start with a pause. More sessions do not change the first ones.
    pub(super) fn outlines(&self, sessions: usize, seed: u64) -> Vec<Outline> {
        let mut random = Random::new(seed, "sessions");
        let draw = |_| self.outline(self.pause_us.draw(&mut random), &mut random);
        (0..sessions).map(draw).collect()
    }

    /// Draws the same sessions, the longest ones first.
    pub(super) fn longest_first(&self, sessions: usize, seed: u64) -> Vec<Outline> {
        let mut outlines = self.outlines(sessions, seed);
        outlines.sort_by_key(|outline| Reverse(outline.turns.len()));
        outlines
    }

    /// Draws a session whose first request follows a pause of `start_us`.
    fn outline(&self, start_us: u64, random: &mut Random) -> Outline {
        let turns = self.turns.draw(random);
        let turn = |nth| TurnOutline {
            message_tokens: if nth == 0 { self.first } else { self.next }.draw(random),
            output_tokens: self.output.draw(random),
            pause_us: if nth == 0 {
                start_us
            } else {
                self.pause_us.draw(random)
            },
        };
        let turns = (0..turns).map(turn).collect();
        let prefix = random.zipf(self.prefixes, self.zipf);
        Outline {
            turns,
            prefix,
            // All sessions with a prefix must agree on its length.
            shared_tokens: self.shared.draw(&mut Random::new(prefix, "prefix")),
        }
    }
}

impl Outline {
    fn requests(&self, session: u64) -> Vec<ClientRequest> {
        let blocks = self.block_ids(session);
        let (mut tokens, mut list) = (self.shared_tokens, Vec::new());
        for (nth, turn) in self.turns.iter().enumerate() {
            list.push(ClientRequest {
                pause_us: Some(turn.pause_us),
                session: Some(session),
                is_followup: nth > 0,
                blocks: Arc::clone(&blocks),
                shared_tokens: Some(self.shared_tokens as u32 / BLOCK_TOKENS * BLOCK_TOKENS),
                prompt_tokens: (tokens + turn.message_tokens) as u32,
                output_tokens: turn.output_tokens as u32,
                ..ClientRequest::default()
            });
            tokens += turn.message_tokens + turn.output_tokens;
            if tokens > TOKENS_MAX {
                break;
            }
        }
        list
    }

    /// Returns the IDs of the whole blocks. Those of the shared prefix depend on its number, the others on the session.
    fn block_ids(&self, session: u64) -> Arc<[u64]> {
        let grown = |turn: &TurnOutline| turn.message_tokens + turn.output_tokens;
        let tokens = self.shared_tokens + self.turns.iter().map(grown).sum::<u64>();
        let block_tokens = u64::from(BLOCK_TOKENS);
        let id = |nth: u64| {
            let owner = if nth < self.shared_tokens / block_tokens {
                self.prefix << 1
            } else {
                session << 1 | 1
            };
            owner << 20 | nth
        };
        (0..tokens.min(TOKENS_MAX) / block_tokens).map(id).collect()
    }
}

/// Returns exponential pauses with a mean in seconds.
const fn pauses(mean_s: f64) -> Distribution {
    Distribution::uniform(0, PAUSE_US_MAX).with_mean(1e6 * mean_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_continue_their_session_and_sessions_share_only_their_prefix() {
        let shape = Shape {
            shared: Distribution::uniform(100, 900),
            ..Kind::Chat.shape()
        };
        let mut random = Random::new(3, "test");
        let sessions: Vec<_> = (0..80).map(|nth| shape.session(nth, &mut random)).collect();
        for [before, request] in sessions.iter().flat_map(|turns| turns.array_windows()) {
            assert!(request.is_followup && request.blocks == before.blocks);
            assert!(request.prompt_tokens > before.prompt_tokens + before.output_tokens);
        }
        for (nth, one) in sessions.iter().enumerate() {
            for other in &sessions[nth + 1..] {
                let pairs = one[0].blocks.iter().zip(other[0].blocks.iter());
                let common = pairs.filter(|(one, other)| one == other).count() as u32;
                assert!(common == 0 || Some(common * BLOCK_TOKENS) == one[0].shared_tokens);
            }
        }
    }
}
