//! Generated workloads: sessions start at random times, their prompts grow, and each turn follows the previous response after a pause.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Request, Requests};
use crate::kernel::Random;

/// Tokens in a block. A gateway's default block of text has the same size.
const BLOCK_TOKENS: u32 = 64;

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
}

/// Lengths and pauses of sessions. Ranges include both ends. Sizes are in tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Shape {
    /// Number of shared prefixes. Each session has one of them.
    prefixes: u64,
    shared: u64,
    first: (u64, u64),
    /// Length of each later message.
    next: (u64, u64),
    output: (u64, u64),
    turns: (u64, u64),
    /// Mean pause between a response and the next turn in seconds.
    think_s: f64,
}

impl Kind {
    const fn shape(self) -> Shape {
        match self {
            Self::Agents => Shape {
                prefixes: 24,
                shared: 2_048,
                first: (600, 1_800),
                next: (110, 480),
                output: (40, 120),
                turns: (2, 5),
                think_s: 1.5,
            },
            Self::Chat => Shape {
                prefixes: 8,
                shared: 256,
                first: (200, 900),
                next: (50, 250),
                output: (100, 200),
                turns: (2, 6),
                think_s: 4.0,
            },
            Self::Documents => Shape {
                prefixes: 600,
                shared: 6_144,
                first: (100, 400),
                next: (40, 160),
                output: (60, 140),
                turns: (1, 4),
                think_s: 5.0,
            },
            Self::HotPrefix => Shape {
                prefixes: 1,
                shared: 4_096,
                first: (200, 700),
                next: (40, 260),
                output: (60, 140),
                turns: (1, 5),
                think_s: 3.0,
            },
            Self::Uniform => Shape {
                prefixes: 1,
                shared: 0,
                first: (500, 1_500),
                next: (0, 0),
                output: (40, 120),
                turns: (1, 1),
                think_s: 0.0,
            },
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
        let (first, mut tokens) = (list.len(), shape.shared);
        for turn in 0..random.between(shape.turns.0, shape.turns.1) {
            let (least, most) = if turn == 0 { shape.first } else { shape.next };
            let prompt_tokens = tokens + random.between(least, most);
            tokens = prompt_tokens + random.between(shape.output.0, shape.output.1);
            let at_s = if turn == 0 {
                at_s
            } else {
                random.exponential(shape.think_s)
            };
            list.push(Request {
                at_us: (at_s * 1e6) as u64,
                after: (turn > 0).then(|| list.len() - 1),
                session: Some(session),
                is_followup: turn > 0,
                prompt_tokens: prompt_tokens as u32,
                output_tokens: (tokens - prompt_tokens) as u32,
                ..Request::default()
            });
        }
        let blocks = block_ids(
            (random.below(shape.prefixes), shape.shared),
            session,
            tokens,
        );
        for request in &mut list[first..] {
            request.blocks = Arc::clone(&blocks);
        }
    }
}

/// Returns the IDs of the whole blocks of a session. Those of the shared prefix depend on its number, the others on the session.
fn block_ids((prefix, shared_tokens): (u64, u64), session: u64, tokens: u64) -> Arc<[u64]> {
    let block_tokens = u64::from(BLOCK_TOKENS);
    let id = |nth: u64| {
        let owner = if nth < shared_tokens / block_tokens {
            prefix << 1
        } else {
            session << 1 | 1
        };
        owner << 20 | nth
    };
    (0..tokens / block_tokens).map(id).collect()
}
