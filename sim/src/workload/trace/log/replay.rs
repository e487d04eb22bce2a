//! Converts log entries to simulated requests, recovering conversations and missing lengths from their content.
//!
//! A request continues a conversation if its prompt extends an earlier request's entire prompt. Each request has at
//! most one next turn. Further branches become separate sessions, so that they can run in parallel.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use super::entry::{Entry, LoggedContent, LoggedOutput};
use super::median;
use super::prefix_tree::{BLOCK_TOKENS, NodeId, PrefixTree};
use super::prompt::{MEDIA_TOKENS, Piece, PieceKind, missing_piece};
use crate::workload::generate::TOKENS_MAX;
use crate::workload::{ClientRequest, Requests};

/// The output length to assume if the log reveals nothing about it.
const OUTPUT_TOKENS_DEFAULT: u64 = 200;
/// The largest `max_tokens` that is taken literally. Higher limits are safeguards that responses rarely reach.
const ASSUMED_LIMIT_MAX: u64 = 2_048;
/// A response counts as repeated in the next prompt if the quote has at least this fraction of its tokens.
const QUOTED_FRACTION_MIN: f64 = 0.7;

/// Converts entries, which must be in chronological order, and reports the assumptions that this requires.
pub(super) fn to_requests(
    entries: &[Entry],
    tree: PrefixTree,
    warnings: &mut Vec<String>,
) -> Requests {
    let mut replay = Replay {
        density: token_density(entries, &tree),
        tree,
        ..Replay::default()
    };
    for entry in entries {
        for &tip in &entry.tips {
            replay.add(entry, tip);
        }
    }
    replay.assign_output_lengths();
    replay.assign_blocks();

    let total = replay.turns.len();
    for (assumption, count) in replay.assumptions {
        warnings.push(format!(
            "{} ({count} of {total} requests)",
            assumption.describe(replay.density)
        ));
    }

    Requests {
        block_tokens: BLOCK_TOKENS,
        list: replay.turns.into_iter().map(|turn| turn.request).collect(),
    }
}

#[derive(Default)]
struct Replay {
    tree: PrefixTree,
    /// The ratio of reported to estimated tokens in text.
    density: f64,
    turns: Vec<Turn>,
    /// For every tip so far, the turns that end there and have no next turn yet.
    open_turns: HashMap<NodeId, VecDeque<usize>>,
    turn_by_response_id: HashMap<u64, usize>,
    tenant_numbers: HashMap<Option<u64>, u64>,
    /// The number of requests that each assumption affects.
    assumptions: BTreeMap<Assumption, usize>,
}

struct Turn {
    request: ClientRequest,
    tip: NodeId,
    output: LoggedOutput,
    /// The index of the conversation's next turn.
    next: Option<usize>,
    /// The length of the assistant messages that follow this prompt in the next turn.
    quoted_tokens: Option<u32>,
}

impl Replay {
    /// Adds one sequence of an entry, and links it to its conversation.
    fn add(&mut self, entry: &Entry, tip: NodeId) {
        let logged_tip = self.restore_history(entry, tip);
        let mut path = self.tree.path(logged_tip);
        let previous_tip = self
            .tree
            .proper_prefixes(&path)
            .into_iter()
            .rfind(|prefix| self.open_turns.contains_key(prefix));

        path.extend(self.add_unexplained_tokens(entry, logged_tip));
        let tip = path[path.len() - 1];
        let prompt_tokens = self.tree.place(&path, entry.prompt_tokens, self.density);

        let index = self.turns.len();
        let mut session = Some(index as u64);
        if let Some(previous) =
            previous_tip.and_then(|tip| self.open_turns.get_mut(&tip)?.pop_front())
        {
            let previous = &mut self.turns[previous];
            previous.next = Some(index);
            previous.quoted_tokens = quoted_tokens(&self.tree, previous.tip, &path);
            session = previous.request.session;
        }

        if entry.content != LoggedContent::Ambiguous {
            self.open_turns
                .entry(logged_tip)
                .or_default()
                .push_back(index);
        }
        if let Some(id) = entry.response_id {
            self.turn_by_response_id.insert(id, index);
        }
        self.count_prompt_assumptions(entry);

        let next_number = self.tenant_numbers.len() as u64;
        let request = ClientRequest {
            at_us: entry.at_us,
            session,
            is_followup: previous_tip.is_some(),
            tenant: *self
                .tenant_numbers
                .entry(entry.tenant)
                .or_insert(next_number),
            prompt_tokens: prompt_tokens.clamp(1, TOKENS_MAX) as u32,
            ..ClientRequest::default()
        };
        self.turns.push(Turn {
            request,
            tip,
            output: entry.output,
            next: None,
            quoted_tokens: None,
        });
    }

    /// Returns the tip of an entry's full prompt, including the history that `previous_response_id` refers to.
    fn restore_history(&mut self, entry: &Entry, tip: NodeId) -> NodeId {
        let Some(continuation) = &entry.continuation else {
            return tip;
        };

        let history =
            if let Some(&previous) = self.turn_by_response_id.get(&continuation.response_id) {
                let previous = &self.turns[previous];
                let (tokens, _) = self.output_tokens(previous, None);
                let reply = Piece {
                    hash: continuation.response_id,
                    estimated_tokens: tokens as f64 / self.density,
                    kind: PieceKind::Reply,
                };
                self.tree.insert(previous.tip, &[reply])
            } else {
                self.assume(Assumption::MissingHistory);
                self.tree.insert(tip, &[missing_piece(entry.line_number)])
            };
        self.tree.insert(history, &continuation.pieces)
    }

    /// Appends a unique piece to an incomplete prompt, for the tokens that its content does not explain. Otherwise, the
    /// logged content would be stretched to the reported length, and become a long shared prefix.
    fn add_unexplained_tokens(&mut self, entry: &Entry, tip: NodeId) -> Option<NodeId> {
        if entry.content == LoggedContent::Complete {
            return None;
        }

        let explained_tokens = self.density * self.tree.node(tip).estimated_end;
        let piece = Piece {
            estimated_tokens: (entry.prompt_tokens? as f64 - explained_tokens).max(1.0),
            ..missing_piece(entry.line_number)
        };
        Some(self.tree.insert(tip, &[piece]))
    }

    fn count_prompt_assumptions(&mut self, entry: &Entry) {
        if entry.content != LoggedContent::Complete {
            self.assume(Assumption::MissingContent);
        }
        if entry.tips.len() > 1 {
            self.assume(Assumption::SeparateSequences);
        }
        if entry.prompt_tokens.is_none() {
            self.assume(Assumption::PromptFromText);
            if entry.has_media {
                self.assume(Assumption::MediaLength);
            }
        }
    }

    fn assign_output_lengths(&mut self) {
        let observed = self
            .turns
            .iter()
            .filter_map(|turn| self.observed_output_tokens(turn));
        let median_tokens = median(observed.map(|(tokens, _)| tokens).collect());

        for index in 0..self.turns.len() {
            let (tokens, assumption) = self.output_tokens(&self.turns[index], median_tokens);
            self.turns[index].request.output_tokens = tokens.clamp(1, TOKENS_MAX) as u32;
            if let Some(assumption) = assumption {
                self.assume(assumption);
            }
        }
    }

    /// Returns the best available output length. `median_tokens` is the median of all observed lengths.
    fn output_tokens(&self, turn: &Turn, median_tokens: Option<u64>) -> (u64, Option<Assumption>) {
        if let Some(observed) = self.observed_output_tokens(turn) {
            return observed;
        }

        let (tokens, assumption) = match (turn.output, median_tokens) {
            (LoggedOutput::AtMost(limit), _)
                if median_tokens.is_none_or(|tokens| limit < tokens) =>
            {
                (limit.min(ASSUMED_LIMIT_MAX), Assumption::OutputFromLimit)
            }
            (_, Some(tokens)) => (tokens, Assumption::OutputFromMedian(tokens)),
            (_, None) => (OUTPUT_TOKENS_DEFAULT, Assumption::OutputDefault),
        };
        (tokens, Some(assumption))
    }

    /// Returns the output length if the log shows the response's usage or its text.
    fn observed_output_tokens(&self, turn: &Turn) -> Option<(u64, Option<Assumption>)> {
        let tokens = match turn.output {
            LoggedOutput::Exact(tokens) => return Some((tokens, None)),
            LoggedOutput::Text(estimate) => (estimate * self.density).round() as u64,
            LoggedOutput::AtMost(limit) => limit.min(turn.quoted_tokens?.into()),
            LoggedOutput::Unknown => turn.quoted_tokens?.into(),
        };
        Some((tokens, Some(Assumption::OutputFromText)))
    }

    /// Gives each request its block IDs. A turn whose response is repeated uses the next turn's list, so that the
    /// response's blocks can be cache hits.
    fn assign_blocks(&mut self) {
        for index in (0..self.turns.len()).rev() {
            let turn = &self.turns[index];
            let blocks = match turn.next.map(|next| &self.turns[next].request) {
                Some(next) if turn.is_repeated_in(next) => Arc::clone(&next.blocks),
                _ => self.tree.block_ids(turn.tip, turn.request.prompt_tokens),
            };
            self.turns[index].request.blocks = blocks;
        }
    }

    fn assume(&mut self, assumption: Assumption) {
        *self.assumptions.entry(assumption).or_default() += 1;
    }
}

impl Turn {
    /// Returns whether the next prompt contains the whole response. It does not if the client drops the reasoning.
    fn is_repeated_in(&self, next: &ClientRequest) -> bool {
        let output_tokens = self.request.output_tokens;
        let quoted_tokens = f64::from(self.quoted_tokens.unwrap_or(0));

        quoted_tokens >= QUOTED_FRACTION_MIN * f64::from(output_tokens)
            && self.request.prompt_tokens + output_tokens <= next.prompt_tokens
    }
}

/// A way in which the replay can differ from the logged traffic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Assumption {
    MissingContent,
    MissingHistory,
    SeparateSequences,
    PromptFromText,
    MediaLength,
    OutputFromText,
    OutputFromMedian(u64),
    OutputFromLimit,
    OutputDefault,
}

impl Assumption {
    fn describe(self, density: f64) -> String {
        let bytes_per_token = covey_engine::TOKEN_BYTES as f64 / density;
        match self {
            Self::MissingContent => "prompt tokens that the log does not explain, such as redacted or truncated text and images, are treated as unique, so cache hits are underestimated; log complete messages".to_owned(),
            Self::MissingHistory => "`previous_response_id` refers to a response that is not in the log, so that history is not cached".to_owned(),
            Self::SeparateSequences => "batched prompts and `n` choices are replayed as separate requests".to_owned(),
            Self::PromptFromText => format!("without `usage`, prompt lengths are estimated at {bytes_per_token:.1} bytes per token"),
            Self::MediaLength => format!("each image, audio clip or file is assumed to have {MEDIA_TOKENS} tokens"),
            Self::OutputFromText => "output lengths are estimated from the text in the response or in the next turn".to_owned(),
            Self::OutputFromMedian(tokens) => format!("outputs of unknown length are assumed to have {tokens} tokens, the median of the others"),
            Self::OutputFromLimit => format!("outputs of unknown length are assumed to reach `max_tokens`, up to {ASSUMED_LIMIT_MAX} tokens"),
            Self::OutputDefault => format!("outputs of unknown length are assumed to have {OUTPUT_TOKENS_DEFAULT} tokens"),
        }
    }
}

/// Returns the ratio of reported to estimated tokens in complete text prompts, or 1 if none reports its usage.
fn token_density(entries: &[Entry], tree: &PrefixTree) -> f64 {
    let mut reported = 0.0;
    let mut estimated = 0.0;
    for entry in entries {
        let is_all_text = !entry.has_media
            && entry.content == LoggedContent::Complete
            && entry.continuation.is_none();
        if is_all_text && let Some(tokens) = entry.prompt_tokens {
            reported += tokens as f64;
            estimated += tree.node(entry.tips[0]).estimated_end;
        }
    }

    if estimated > 0.0 {
        reported / estimated
    } else {
        1.0
    }
}

/// Returns the length of the assistant messages that directly follow `previous_tip` in a placed path.
fn quoted_tokens(tree: &PrefixTree, previous_tip: NodeId, path: &[NodeId]) -> Option<u32> {
    let start = path.iter().rposition(|id| *id == previous_tip)? + 1;
    let last_reply = path[start..]
        .iter()
        .map(|id| tree.node(*id))
        .take_while(|node| node.kind == PieceKind::Reply)
        .last()?;
    last_reply.end().checked_sub(tree.node(previous_tip).end())
}
