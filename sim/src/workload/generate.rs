//! Generated workloads: sessions start at random times, their prompts grow, and each turn follows the previous response
//! after a pause.
//!
//! This is the only place that draws lengths and pauses. [`super::Workload`] renders the same sessions as text.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ClientRequest, Requests};
use crate::kernel::Random;

/// Tokens in a block. A gateway's default block of text has the same size.
pub const BLOCK_TOKENS: u32 = 64;
/// Time between the starts of the first sessions of a closed loop.
pub const RAMP: Duration = Duration::from_millis(100);
/// Assumed time from a request to the end of its response, in seconds.
const RESPONSE_S: f64 = 1.5;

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

/// Lengths and pauses of sessions. Ranges include both ends. Sizes are in tokens, and include the chat template.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Shape {
    /// Number of shared prefixes. Each session has one of them.
    pub prefixes: u64,
    /// Length of a shared prefix.
    pub shared: u64,
    /// Length of the first message.
    pub first: (u64, u64),
    /// Length of each later message.
    pub next: (u64, u64),
    /// Length of a response.
    pub output: (u64, u64),
    /// Number of turns.
    pub turns: (u64, u64),
    /// Mean of a geometric number of turns above the minimum, before the maximum applies; `None` for a uniform number.
    pub more_turns: Option<f64>,
    /// Mean pause between a response and the next turn in seconds.
    pub think_s: f64,
    /// Longest pause divided by the mean.
    pub think_factor_max: f64,
}

/// The lengths and pauses of one session.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Outline {
    /// Number of its shared prefix.
    pub(super) prefix: u64,
    pub(super) turns: Vec<TurnOutline>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct TurnOutline {
    /// Pause before the request in seconds.
    pub(super) pause_s: f64,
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
                shared: 2_048,
                first: (600, 1_800),
                next: (110, 480),
                output: (40, 120),
                turns: (2, 5),
                think_s: 1.5,
                ..Shape::SINGLE
            },
            Self::Chat => Shape {
                prefixes: 8,
                shared: 256,
                first: (200, 900),
                next: (50, 250),
                output: (100, 200),
                turns: (2, 6),
                think_s: 4.0,
                ..Shape::SINGLE
            },
            Self::Documents => Shape {
                prefixes: 600,
                shared: 6_144,
                first: (100, 400),
                next: (40, 160),
                output: (60, 140),
                turns: (1, 4),
                think_s: 5.0,
                ..Shape::SINGLE
            },
            Self::HotPrefix => Shape {
                prefixes: 1,
                shared: 4_096,
                first: (200, 700),
                next: (40, 260),
                output: (60, 140),
                turns: (1, 5),
                think_s: 3.0,
                ..Shape::SINGLE
            },
            Self::Uniform => Shape::SINGLE,
            Self::CodingAgents => Shape {
                prefixes: 1,
                shared: 492,
                first: (6_743, 8_343),
                next: (437, 717),
                output: (100, 150),
                turns: (4, 14),
                more_turns: Some(4.6),
                think_s: 0.3,
                // One long pause would prolong a run with real processes.
                think_factor_max: 5.0,
            },
            Self::ShortChat => Shape {
                prefixes: 8,
                shared: 264,
                first: (243, 943),
                next: (107, 357),
                output: (60, 120),
                turns: (2, 6),
                more_turns: Some(2.0),
                think_s: 1.5,
                think_factor_max: 5.0,
            },
        }
    }
}

impl Shape {
    /// Single requests that share nothing.
    pub const SINGLE: Self = Self {
        prefixes: 1,
        shared: 0,
        first: (500, 1_500),
        next: (0, 0),
        output: (40, 120),
        turns: (1, 1),
        more_turns: None,
        think_s: 0.0,
        think_factor_max: f64::MAX,
    };

    /// Returns the shape with another mean pause.
    #[must_use]
    pub const fn with_think_s(self, think_s: f64) -> Self {
        Self { think_s, ..self }
    }

    /// Draws the requests of one session. Sessions with different numbers share at most a prefix.
    #[must_use]
    pub fn session(&self, number: u64, random: &mut Random) -> Vec<ClientRequest> {
        let mut list = Vec::new();
        let outline = self.outline(0.0, random);
        outline.append(&mut list, self, number, None);
        list
    }

    /// Draws sessions that start with a pause. More sessions do not change the first ones.
    pub(super) fn outlines(&self, sessions: usize, seed: u64) -> Vec<Outline> {
        let mut random = Random::new(seed, "sessions");
        let draw = |_| self.outline(self.pause_s(&mut random), &mut random);
        (0..sessions).map(draw).collect()
    }

    /// Draws the sessions of a closed loop. The longest ones start first. Otherwise, the last one would run alone for a
    /// long time.
    pub(super) fn longest_first(&self, sessions: usize, seed: u64) -> Vec<Outline> {
        let mut outlines = self.outlines(sessions, seed);
        outlines.sort_by_key(|outline| Reverse(outline.turns.len()));
        outlines
    }

    /// Draws a session whose first request follows a pause of `start_s`.
    fn outline(&self, start_s: f64, random: &mut Random) -> Outline {
        let (least, most) = self.turns;
        let turns = match self.more_turns {
            // An exponential number becomes geometric if it is rounded down.
            Some(mean) => most.min(least + random.exponential(1.0 / mean.recip().ln_1p()) as u64),
            None => random.between(least, most),
        };
        let turn = |nth| {
            let (least, most) = if nth == 0 { self.first } else { self.next };
            TurnOutline {
                message_tokens: random.between(least, most),
                output_tokens: random.between(self.output.0, self.output.1),
                pause_s: if nth == 0 {
                    start_s
                } else {
                    self.pause_s(random)
                },
            }
        };
        Outline {
            turns: (0..turns).map(turn).collect(),
            prefix: random.below(self.prefixes),
        }
    }

    fn pause_s(&self, random: &mut Random) -> f64 {
        let longest_s = self.think_s * self.think_factor_max;
        random.exponential(self.think_s).min(longest_s)
    }
}

impl Outline {
    /// Appends the requests. The first one waits for the response to the request `after`, or for the start of the run.
    fn append(
        &self,
        list: &mut Vec<ClientRequest>,
        shape: &Shape,
        session: u64,
        after: Option<usize>,
    ) {
        let grown = |turn: &TurnOutline| turn.message_tokens + turn.output_tokens;
        let all_tokens = shape.shared + self.turns.iter().map(grown).sum::<u64>();
        let blocks = block_ids(shape, self.prefix, session, all_tokens);
        let (mut tokens, mut after) = (shape.shared, after);
        for (nth, turn) in self.turns.iter().enumerate() {
            list.push(ClientRequest {
                at_us: (turn.pause_s * 1e6) as u64,
                after,
                session: Some(session),
                is_followup: nth > 0,
                blocks: Arc::clone(&blocks),
                prompt_tokens: (tokens + turn.message_tokens) as u32,
                output_tokens: turn.output_tokens as u32,
                ..ClientRequest::default()
            });
            (tokens, after) = (tokens + grown(turn), Some(list.len() - 1));
        }
    }
}

/// Generates the sessions that start within `for_ms` milliseconds, at a rate of `per_s`.
#[must_use]
pub fn sessions(kind: Kind, per_s: f64, for_ms: u64, seed: u64) -> Requests {
    let (shape, mut random) = (kind.shape(), Random::new(seed, "sessions"));
    let (mut list, mut at_s, mut session) = (Vec::new(), 0.0, 0);
    loop {
        at_s += random.exponential(1.0 / per_s);
        if at_s * 1e3 > for_ms as f64 {
            return Requests {
                block_tokens: BLOCK_TOKENS,
                list,
            };
        }
        session += 1;
        let outline = shape.outline(at_s, &mut random);
        outline.append(&mut list, &shape, session, None);
    }
}

/// Generates sessions of which `clients` run at a time. The clients start within a tenth of `for_ms` milliseconds.
///
/// A request can wait only for a fixed earlier one. So each session is given to the client that is expected to be free
/// first.
#[must_use]
pub fn closed_loop(
    kind: Kind,
    sessions: usize,
    clients: usize,
    for_ms: u64,
    seed: u64,
) -> Requests {
    let (shape, mut list) = (kind.shape(), Vec::new());
    let ramp_s = RAMP.as_secs_f64().min(for_ms as f64 / 1e4 / clients as f64);
    // For each client: the expected end of its last session in milliseconds, and the last request of that.
    let mut ends = BinaryHeap::new();
    for (nth, mut outline) in shape.longest_first(sessions, seed).into_iter().enumerate() {
        let free = (nth >= clients).then(|| ends.pop()).flatten();
        let (start_ms, after) = free.map_or((0, None), |Reverse((ms, last))| (ms, Some(last)));
        if after.is_none() {
            outline.turns[0].pause_s += nth as f64 * ramp_s;
        }
        outline.append(&mut list, &shape, nth as u64 + 1, after);
        let turns_s = outline.turns.iter().map(|turn| turn.pause_s + RESPONSE_S);
        let end_ms = start_ms + (turns_s.sum::<f64>() * 1e3) as u64;
        ends.push(Reverse((end_ms, list.len() - 1)));
    }
    Requests {
        block_tokens: BLOCK_TOKENS,
        list,
    }
}

/// Returns the IDs of the whole blocks of a session. Those of the shared prefix depend on its number, the others on the
/// session.
fn block_ids(shape: &Shape, prefix: u64, session: u64, tokens: u64) -> Arc<[u64]> {
    let block_tokens = u64::from(BLOCK_TOKENS);
    let id = |nth: u64| {
        let owner = if nth < shape.shared / block_tokens {
            prefix << 1
        } else {
            session << 1 | 1
        };
        owner << 20 | nth
    };
    (0..tokens / block_tokens).map(id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_continue_their_session_and_sessions_share_only_their_prefix() {
        let list = sessions(Kind::Chat, 5.0, 20_000, 3).list;
        assert_eq!(list, sessions(Kind::Chat, 5.0, 20_000, 3).list);
        for request in &list {
            let Some(before) = request.after.map(|before| &list[before]) else {
                continue;
            };
            assert!(request.is_followup && request.blocks == before.blocks);
            assert!(request.prompt_tokens > before.prompt_tokens + before.output_tokens);
        }
        let firsts: Vec<_> = list.iter().filter(|one| !one.is_followup).collect();
        assert!((60..160).contains(&firsts.len()));
        let shared = (Kind::Chat.shape().shared / u64::from(BLOCK_TOKENS)) as usize;
        for (nth, one) in firsts.iter().enumerate() {
            for other in &firsts[nth + 1..] {
                let pairs = one.blocks.iter().zip(other.blocks.iter());
                let common = pairs.filter(|(one, other)| one == other).count();
                assert!(common == 0 || common == shared, "{common} blocks");
            }
        }
    }

    #[test]
    fn each_client_of_a_closed_loop_has_one_request_at_a_time() {
        let list = closed_loop(Kind::CodingAgents, 32, 24, 60_000, 1).list;
        let count =
            |holds: fn(&ClientRequest) -> bool| list.iter().filter(|one| holds(one)).count();
        assert_eq!(count(|request| !request.is_followup), 32);
        assert_eq!(count(|request| request.after.is_none()), 24);
        let mut awaited: Vec<_> = list.iter().filter_map(|request| request.after).collect();
        awaited.sort_unstable();
        assert!(awaited.windows(2).all(|pair| pair[0] < pair[1]));
    }
}
