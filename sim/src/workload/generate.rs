//! Generates synthetic multi-turn sessions.
//!
//! A session starts with a prefix that other sessions share, such as a system prompt. Each turn waits for the previous
//! response, pauses, and appends a new message to the conversation.
//!
//! A [`Shape`] holds the distributions, and a `SessionSpec` holds the values drawn for one session. This file turns
//! specs into block IDs for the simulator, and [`super::Workload`] renders them as text for real processes.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ClientRequest, Distribution};
use crate::kernel::Random;

/// Tokens per generated block. This matches a gateway's default block size for text. Engines can use another size.
pub const BLOCK_TOKENS: u32 = 64;
/// The interval at which clients start when a closed loop ramps up.
pub const RAMP: Duration = Duration::from_millis(100);
/// Longest pause in microseconds: one day.
pub const PAUSE_US_MAX: u64 = 86_400_000_000;
/// Maximum conversation length. The limit exists because the simulator holds each request's text in memory.
pub const TOKENS_MAX: u64 = 1 << 24;

/// A predefined workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// A long shared prefix with tools, and short pauses.
    #[serde(rename = "agents")]
    Agents,
    /// A short shared prefix and short turns.
    #[serde(rename = "chat")]
    Chat,
    /// Questions about one of many long documents.
    #[serde(rename = "documents")]
    Documents,
    /// One long prefix that all sessions share.
    #[serde(rename = "hot-prefix")]
    HotPrefix,
    /// Single requests that share nothing.
    #[serde(rename = "uniform")]
    Uniform,
    /// One system prompt, a long first message, and about 8 turns with tool results. Used by the demo and the live
    /// benchmark.
    #[serde(rename = "coding-agents")]
    CodingAgents,
    /// Eight short system prompts, short messages and few turns. Used by the live benchmark.
    #[serde(rename = "short-chat")]
    ShortChat,
}

/// The distributions from which sessions are drawn. Lengths are in tokens, and include the chat template.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Shape {
    /// Number of shared prefixes. Each session has one of them.
    #[serde(rename = "prefixes")]
    pub prefixes: u64,
    /// The Zipf exponent for prefix popularity, or 0 if all prefixes are equally popular.
    #[serde(rename = "zipf")]
    pub zipf: f64,
    /// Length of a shared prefix.
    #[serde(rename = "shared")]
    pub shared_prefix: Distribution,
    /// Length of the first message.
    #[serde(rename = "first")]
    pub first_message: Distribution,
    /// Length of each later message.
    #[serde(rename = "next")]
    pub followup_message: Distribution,
    /// Length of a response.
    #[serde(rename = "output")]
    pub output: Distribution,
    /// Number of turns.
    #[serde(rename = "turns")]
    pub turns: Distribution,
    /// Time between a response and the next turn.
    #[serde(rename = "pause_us")]
    pub pause_us: Distribution,
}

/// The lengths and pauses of one session.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SessionSpec {
    /// Which shared prefix the session uses.
    pub(super) prefix: u64,
    pub(super) shared_tokens: u64,
    pub(super) turns: Vec<TurnSpec>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct TurnSpec {
    /// Pause before the request.
    pub(super) pause_us: u64,
    pub(super) message_tokens: u64,
    pub(super) output_tokens: u64,
}

impl Kind {
    /// Returns the workload's distributions.
    #[must_use]
    pub const fn shape(self) -> Shape {
        match self {
            Self::Agents => Shape {
                prefixes: 24,
                shared_prefix: Distribution::constant(2_048),
                first_message: Distribution::uniform(600, 1_800),
                followup_message: Distribution::uniform(110, 480),
                output: Distribution::uniform(40, 120),
                turns: Distribution::uniform(2, 5),
                pause_us: pauses(1.5),
                ..Shape::SINGLE
            },
            Self::Chat => Shape {
                prefixes: 8,
                shared_prefix: Distribution::constant(256),
                first_message: Distribution::uniform(200, 900),
                followup_message: Distribution::uniform(50, 250),
                output: Distribution::uniform(100, 200),
                turns: Distribution::uniform(2, 6),
                pause_us: pauses(4.0),
                ..Shape::SINGLE
            },
            Self::Documents => Shape {
                prefixes: 600,
                shared_prefix: Distribution::constant(6_144),
                first_message: Distribution::uniform(100, 400),
                followup_message: Distribution::uniform(40, 160),
                output: Distribution::uniform(60, 140),
                turns: Distribution::uniform(1, 4),
                pause_us: pauses(5.0),
                ..Shape::SINGLE
            },
            Self::HotPrefix => Shape {
                prefixes: 1,
                shared_prefix: Distribution::constant(4_096),
                first_message: Distribution::uniform(200, 700),
                followup_message: Distribution::uniform(40, 260),
                output: Distribution::uniform(60, 140),
                turns: Distribution::uniform(1, 5),
                pause_us: pauses(3.0),
                ..Shape::SINGLE
            },
            Self::Uniform => Shape::SINGLE,
            Self::CodingAgents => Shape {
                prefixes: 1,
                shared_prefix: Distribution::constant(492),
                first_message: Distribution::uniform(6_743, 8_343),
                followup_message: Distribution::uniform(437, 717),
                output: Distribution::uniform(100, 150),
                turns: Distribution::uniform(4, 14).with_mean(8.6),
                ..Shape::SINGLE.with_think_s(0.3)
            },
            Self::ShortChat => Shape {
                prefixes: 8,
                shared_prefix: Distribution::constant(264),
                first_message: Distribution::uniform(243, 943),
                followup_message: Distribution::uniform(107, 357),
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
        shared_prefix: Distribution::constant(0),
        first_message: Distribution::uniform(500, 1_500),
        followup_message: Distribution::constant(0),
        output: Distribution::uniform(40, 120),
        turns: Distribution::constant(1),
        zipf: 0.0,
        pause_us: Distribution::constant(0),
    };

    /// Sets the mean think time between turns. Pauses are capped at five times the mean, because a single long pause
    /// would prolong a run with real processes.
    #[must_use]
    pub const fn with_think_s(self, mean_s: f64) -> Self {
        let pause_us = Distribution::uniform(0, (5e6 * mean_s) as u64).with_mean(1e6 * mean_s);
        Self { pause_us, ..self }
    }

    /// Draws the requests of one session. Sessions with different numbers share at most a prefix.
    #[must_use]
    pub fn session(&self, number: u64, random: &mut Random) -> Vec<ClientRequest> {
        self.draw_spec(0, random).requests(number)
    }

    /// Draws sessions that each start with a pause. Asking for more sessions does not change the earlier ones.
    pub(super) fn draw_specs(&self, sessions: usize, seed: u64) -> Vec<SessionSpec> {
        let mut random = Random::new(seed, "sessions");
        let draw = |_| self.draw_spec(self.pause_us.draw(&mut random), &mut random);
        (0..sessions).map(draw).collect()
    }

    /// Draws one session's lengths and pauses. The first request is sent after `first_pause_us`.
    pub(super) fn draw_spec(&self, first_pause_us: u64, random: &mut Random) -> SessionSpec {
        let turn_count = self.turns.draw(random);
        let mut turns = Vec::with_capacity(turn_count as usize);
        for turn in 0..turn_count {
            let is_first = turn == 0;
            let message_length = if is_first {
                self.first_message
            } else {
                self.followup_message
            };
            turns.push(TurnSpec {
                message_tokens: message_length.draw(random),
                output_tokens: self.output.draw(random),
                pause_us: if is_first {
                    first_pause_us
                } else {
                    self.pause_us.draw(random)
                },
            });
        }

        // Seed the prefix length with the prefix number, so that all sessions with this prefix agree on it.
        let prefix = random.zipf(self.prefixes, self.zipf);
        let shared_tokens = self.shared_prefix.draw(&mut Random::new(prefix, "prefix"));
        SessionSpec {
            turns,
            prefix,
            shared_tokens,
        }
    }
}

impl SessionSpec {
    /// Builds one request per turn, each with the whole conversation so far as its prompt. The session ends early if it
    /// grows beyond [`TOKENS_MAX`].
    pub(super) fn requests(&self, session: u64) -> Vec<ClientRequest> {
        let blocks = self.block_ids(session);
        let shared_blocks = self.shared_tokens as u32 / BLOCK_TOKENS;

        let mut requests = Vec::new();
        let mut context_tokens = self.shared_tokens;
        for (index, turn) in self.turns.iter().enumerate() {
            requests.push(ClientRequest {
                pause_us: Some(turn.pause_us),
                session: Some(session),
                is_followup: index > 0,
                blocks: Arc::clone(&blocks),
                shared_tokens: Some(shared_blocks * BLOCK_TOKENS),
                prompt_tokens: (context_tokens + turn.message_tokens) as u32,
                output_tokens: turn.output_tokens as u32,
                ..ClientRequest::default()
            });

            context_tokens += turn.message_tokens + turn.output_tokens;
            if context_tokens > TOKENS_MAX {
                break;
            }
        }
        requests
    }

    /// Returns an ID for each complete block in the conversation. An ID combines the block's position with its owner,
    /// which is either the shared prefix or the session.
    fn block_ids(&self, session: u64) -> Arc<[u64]> {
        const POSITION_BITS: u32 = 20;

        let turn_tokens: u64 = self
            .turns
            .iter()
            .map(|turn| turn.message_tokens + turn.output_tokens)
            .sum();
        let total_blocks =
            (self.shared_tokens + turn_tokens).min(TOKENS_MAX) / u64::from(BLOCK_TOKENS);
        let shared_blocks = self.shared_tokens / u64::from(BLOCK_TOKENS);

        (0..total_blocks)
            .map(|position| {
                // The owner's lowest bit keeps prefix numbers and session numbers from colliding.
                let owner = if position < shared_blocks {
                    self.prefix << 1
                } else {
                    session << 1 | 1
                };
                owner << POSITION_BITS | position
            })
            .collect()
    }
}

/// Returns exponentially distributed pauses in microseconds, given their mean in seconds.
const fn pauses(mean_s: f64) -> Distribution {
    Distribution::uniform(0, PAUSE_US_MAX).with_mean(1e6 * mean_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_continue_their_session_and_sessions_share_only_their_prefix() {
        let shape = Shape {
            shared_prefix: Distribution::uniform(100, 900),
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
