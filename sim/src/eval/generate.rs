//! Generated workloads: sessions start at random times, their prompts grow, and each turn follows the previous response after a pause.
//!
//! Not here: recorded workloads (`trace`).

use std::sync::Arc;

use super::trace::Request;
use crate::workload::SeededRng;

/// Properties of sessions. Ranges include both ends. Sizes are in tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Shape {
    /// Name in reports.
    pub name: &'static str,
    /// Number of common prefixes. Each session has one of them.
    pub groups: usize,
    /// Length of the common prefixes.
    pub shared: usize,
    /// Length of the first message.
    pub first: (usize, usize),
    /// Length that each later turn adds, including the previous response.
    pub next: (usize, usize),
    /// Number of turns.
    pub turns: (usize, usize),
    /// Mean pause between a response and the next turn in seconds.
    pub think_s: f64,
}

impl Shape {
    /// Chats: a short common prefix and short turns.
    pub const CHAT: Self = Self {
        name: "chat",
        groups: 8,
        shared: 256,
        first: (200, 900),
        next: (150, 450),
        turns: (2, 6),
        think_s: 4.0,
    };
    /// Agents: a long common prefix with tools and short pauses.
    pub const AGENTIC: Self = Self {
        name: "agentic",
        groups: 24,
        shared: 2_048,
        first: (600, 1_800),
        next: (150, 600),
        turns: (2, 5),
        think_s: 1.5,
    };
    /// Questions about one of many long documents.
    pub const DOCUMENTS: Self = Self {
        name: "documents",
        groups: 600,
        shared: 6_144,
        first: (100, 400),
        next: (100, 300),
        turns: (1, 4),
        think_s: 5.0,
    };
    /// One long prefix that all sessions have.
    pub const HOT: Self = Self {
        name: "hot",
        groups: 1,
        shared: 4_096,
        first: (200, 700),
        next: (100, 400),
        turns: (1, 5),
        think_s: 3.0,
    };
    /// All shapes.
    pub const ALL: [Self; 4] = [Self::CHAT, Self::AGENTIC, Self::DOCUMENTS, Self::HOT];
}

/// Generates sessions that start at a rate of `per_s` for some seconds.
#[must_use]
pub fn sessions(
    shape: &Shape,
    per_s: f64,
    seconds: f64,
    block_tokens: u32,
    seed: u64,
) -> Vec<Request> {
    let mut rng = SeededRng::new(seed, shape.name, 0);
    let (mut requests, mut at_s, mut session) = (Vec::new(), 0.0, 0_u64);
    loop {
        at_s += rng.exponential(1.0 / per_s);
        if at_s > seconds {
            return requests;
        }
        session += 1;
        let group = rng.below(shape.groups) as u64;
        let (mut tokens, mut after) = (shape.shared, None);
        for turn in 0..rng.between(shape.turns.0, shape.turns.1) {
            let (min, max) = if turn == 0 { shape.first } else { shape.next };
            tokens += rng.between(min, max);
            let at_us = if turn == 0 {
                at_s
            } else {
                rng.exponential(shape.think_s)
            } * 1e6;
            requests.push(Request {
                at_us: at_us as u64,
                after,
                is_followup: turn > 0,
                blocks: block_ids(group, session, shape.shared, tokens, block_tokens as usize),
                input_tokens: tokens as u64,
            });
            after = Some(requests.len() - 1);
        }
    }
}

/// Returns the IDs of a prompt's whole blocks. Those of the common prefix depend on the group, the others on the session.
fn block_ids(
    group: u64,
    session: u64,
    shared: usize,
    tokens: usize,
    block_tokens: usize,
) -> Arc<[u64]> {
    let id = |nth: usize| {
        let owner = if nth < shared / block_tokens {
            group << 1
        } else {
            (session << 1) | 1
        };
        (owner << 20) | nth as u64
    };
    (0..tokens / block_tokens).map(id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_continue_their_session_and_sessions_share_only_the_common_prefix() {
        let trace = sessions(&Shape::CHAT, 5.0, 20.0, 16, 3);
        assert_eq!(trace, sessions(&Shape::CHAT, 5.0, 20.0, 16, 3));
        assert!((60..160).contains(&trace.iter().filter(|request| !request.is_followup).count()));
        for request in &trace {
            let Some(before) = request.after.map(|before| &trace[before]) else {
                continue;
            };
            assert!(
                request.blocks.starts_with(&before.blocks)
                    && request.input_tokens > before.input_tokens
            );
        }
        let firsts: Vec<_> = trace
            .iter()
            .filter(|request| request.after.is_none())
            .collect();
        for (nth, one) in firsts.iter().enumerate() {
            for other in &firsts[nth + 1..] {
                let common = one
                    .blocks
                    .iter()
                    .zip(other.blocks.iter())
                    .take_while(|(one, other)| one == other)
                    .count();
                assert!(common == 0 || common == 16, "{common} blocks");
            }
        }
    }
}
