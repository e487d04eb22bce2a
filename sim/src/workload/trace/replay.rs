//! Converts entries to simulated requests, recovering conversations and missing lengths from their content.
//!
//! A request continues a conversation if its prompt extends an earlier request's entire prompt. Each request has at
//! most one next turn. Further branches become separate conversations, so that they can run in parallel.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use super::conversations::Conversations;
use super::entries::{Entries, median};
use super::entry::{
    Completeness, Content, Entry, Hashes, LoggedOutput, Session, TEMPLATE_TOKENS, Text,
};
use super::prefix_tree::{
    BLOCK_TOKENS, MEDIA_TOKENS, NodeId, Piece, PieceKind, PrefixTree, missing_piece,
};
use crate::workload::ClientRequest;
use crate::workload::generate::TOKENS_MAX;

/// The output length to assume if the log reveals nothing about it.
const OUTPUT_TOKENS_DEFAULT: u64 = 200;
/// The largest `max_tokens` that is taken literally. Higher limits are safeguards that responses rarely reach.
const ASSUMED_LIMIT_MAX: u64 = 2_048;
/// A response counts as repeated in the next prompt if the quote has at least this fraction of its tokens.
const QUOTED_FRACTION_MIN: f64 = 0.7;

/// Converts entries, which must be in chronological order, and reports the assumptions that this requires.
pub(super) fn to_conversations(mut entries: Entries) -> Conversations {
    mark_ambiguous(&mut entries.list);
    let mut replay = Replay {
        density: token_density(&entries.list, &entries.tree),
        tree: entries.tree,
        conversations: Conversations::new(entries.block_tokens.unwrap_or(BLOCK_TOKENS)),
        ..Replay::default()
    };
    replay.conversations.warnings = entries.warnings;
    if entries
        .list
        .iter()
        .all(|entry| matches!(entry.content, Content::Absent | Content::Blocks { .. }))
    {
        // Converting one to one lets the requests reuse the entries' memory.
        let requests = entries.list.into_iter().map(|entry| replay.convert(&entry));
        replay.conversations.requests = requests.collect();
        return replay.conversations;
    }

    for entry in entries.list {
        match &entry.content {
            Content::Text(text) => text
                .tips
                .iter()
                .for_each(|tip| replay.add_text(&entry, text, *tip)),
            Content::Hashes(hashes) => replay.add_hashes(&entry, *hashes),
            Content::Absent | Content::Blocks { .. } => unreachable!("a file has only one format"),
        }
    }
    replay.assign_output_lengths();
    replay.assign_blocks();

    let total = replay.conversations.requests.len();
    let warnings = &mut replay.conversations.warnings;
    for (assumption, count) in replay.assumptions {
        let assumption = assumption.describe(replay.density);
        warnings.push(format!("{assumption} ({count} of {total} requests)"));
    }
    replay.conversations
}

#[derive(Default)]
struct Replay {
    tree: PrefixTree,
    /// The ratio of reported to estimated tokens in text.
    density: f64,
    conversations: Conversations,
    /// One turn per request.
    turns: Vec<Turn>,
    /// The turns that have no next turn yet, by the node that a next turn must contain.
    open_turns: HashMap<NodeId, VecDeque<usize>>,
    /// The latest turn of each [`Session::Conversation`].
    turn_by_session: HashMap<u64, usize>,
    turn_by_response_id: HashMap<u64, usize>,
    tenant_numbers: HashMap<Option<u64>, u64>,
    /// The number of requests that each assumption affects.
    assumptions: BTreeMap<Assumption, usize>,
}

struct Turn {
    tip: NodeId,
    /// See [`Hashes::response_tip`]. `None` for text, whose messages show what the next turn quotes.
    response_tip: Option<NodeId>,
    output: LoggedOutput,
    /// How much of the response the next turn's prompt repeats.
    quoted_tokens: Option<u32>,
}

impl Replay {
    /// Converts an entry that states its lengths and blocks.
    fn convert(&mut self, entry: &Entry) -> ClientRequest {
        let (mut request, _) = self.link(entry, entry.prompt_tokens.unwrap_or(0), &[]);
        if let LoggedOutput::Exact(tokens) = entry.output {
            request.output_tokens = clamp_tokens(tokens);
        }
        if let Content::Blocks { ids, pause_us } = &entry.content {
            // The last ID may belong to a partial block.
            let complete = request.prompt_tokens / self.conversations.block_tokens;
            request.blocks = ids[..ids.len().min(complete as usize)].into();
            request.pause_us = *pause_us;
        }
        request
    }

    /// Creates the next request, and links it to its conversation. Also returns the previous turn. `prefixes` are the
    /// nodes at which an earlier prompt could end.
    fn link(
        &mut self,
        entry: &Entry,
        prompt_tokens: u64,
        prefixes: &[NodeId],
    ) -> (ClientRequest, Option<usize>) {
        let longest = prefixes
            .iter()
            .rfind(|prefix| self.open_turns.contains_key(prefix));
        let next_number = self.tenant_numbers.len() as u64;
        let mut request = ClientRequest {
            at_us: entry.time.us as u64,
            tenant: *self
                .tenant_numbers
                .entry(entry.tenant)
                .or_insert(next_number),
            is_followup: longest.is_some(),
            prompt_tokens: clamp_tokens(prompt_tokens),
            ..ClientRequest::default()
        };

        let previous = match entry.session {
            Session::Conversation(id) => self.turn_by_session.get(&id).copied(),
            Session::Unknown | Session::Absent | Session::Sent(_) => {
                longest.and_then(|prefix| self.open_turns.get_mut(prefix)?.pop_front())
            }
        };
        let index = self.conversations.link(&mut request, previous);

        let requests = &self.conversations.requests;
        request.session = match entry.session {
            Session::Unknown => previous.map_or(Some(index as u64), |turn| requests[turn].session),
            Session::Absent => None,
            Session::Sent(id) => Some(id),
            Session::Conversation(id) => {
                self.turn_by_session.insert(id, index);
                Some(id)
            }
        };
        (request, previous)
    }

    /// Adds one sequence of a logged request.
    fn add_text(&mut self, entry: &Entry, text: &Text, tip: NodeId) {
        let logged_tip = self.restore_history(entry, text, tip);
        let mut path = self.tree.path(logged_tip);
        let prefixes = self.tree.proper_prefixes(&path);
        path.extend(self.add_unexplained_tokens(entry, text, logged_tip));

        if let Session::Conversation(_) = entry.session {
            self.assume(Assumption::Transcript);
        } else if text.completeness != Completeness::Ambiguous {
            // A prompt is not a proper prefix of itself, so it cannot link to this entry.
            self.open_turns
                .entry(logged_tip)
                .or_default()
                .push_back(self.turns.len());
        }
        if let Some(id) = text.response_id {
            self.turn_by_response_id.insert(id, self.turns.len());
        }
        self.count_prompt_assumptions(entry, text);
        self.add_turn(entry, &path, &prefixes);
    }

    /// Adds a request from `covey trace`.
    ///
    /// The hashes hide the last bytes of a prompt, so two short questions after the same system prompt look alike. A next
    /// turn must therefore contain a block that belongs to the conversation, and must have grown by the response.
    fn add_hashes(&mut self, entry: &Entry, hashes: Hashes) {
        let index = self.turns.len();
        let path = self.tree.path(hashes.tip);
        let mut prefixes = &path[..path.len() - 1];
        let last_block = prefixes[prefixes.len() - 1];

        let open_turn = self.open_turns.get(&last_block).and_then(VecDeque::front);
        if open_turn.is_none_or(|turn| !self.has_grown_since(*turn, entry)) {
            prefixes = &prefixes[..prefixes.len() - 1];
        }

        let response = self.tree.ancestors(hashes.response_tip);
        let first_of_response = response.take_while(|block| *block != last_block).last();
        let mut ends = std::iter::once(last_block).chain(first_of_response);
        let own_block = ends.find(|block| !self.tree.node(*block).is_placed());

        let is_linked = self.add_turn(entry, &path, prefixes);
        if let Some(block) = is_linked.then_some(last_block).or(own_block) {
            self.open_turns.entry(block).or_default().push_back(index);
        }
        self.turns[index].response_tip = Some(hashes.response_tip);
        self.conversations.requests[index].gateway = hashes.gateway;
    }

    /// Returns whether an entry's prompt is long enough to hold a turn's prompt and most of its response.
    fn has_grown_since(&self, turn: usize, entry: &Entry) -> bool {
        let (output_tokens, _) = self.output_tokens(&self.turns[turn], None);
        let prompt_tokens = f64::from(self.conversations.requests[turn].prompt_tokens);
        entry.prompt_tokens.unwrap_or(0) as f64
            > prompt_tokens + QUOTED_FRACTION_MIN * output_tokens as f64
    }

    /// Places and links a prompt. Returns whether it continues a conversation.
    fn add_turn(&mut self, entry: &Entry, path: &[NodeId], prefixes: &[NodeId]) -> bool {
        let prompt_tokens = self.tree.place(path, entry.prompt_tokens, self.density);
        let (request, previous) = self.link(entry, prompt_tokens, prefixes);
        self.conversations.requests.push(request);
        if let Some(previous) = previous {
            let previous = &mut self.turns[previous];
            previous.quoted_tokens = previous.quoted_in(path, &self.tree);
        }

        self.turns.push(Turn {
            tip: path[path.len() - 1],
            response_tip: None,
            output: entry.output,
            quoted_tokens: None,
        });
        previous.is_some()
    }

    /// Returns the tip of an entry's full prompt, including the history that `previous_response_id` refers to.
    fn restore_history(&mut self, entry: &Entry, text: &Text, tip: NodeId) -> NodeId {
        let Some(continuation) = &text.continuation else {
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
    fn add_unexplained_tokens(
        &mut self,
        entry: &Entry,
        text: &Text,
        tip: NodeId,
    ) -> Option<NodeId> {
        if text.completeness == Completeness::Complete {
            return None;
        }

        let explained_tokens = self.density * self.tree.node(tip).estimated_end;
        let piece = Piece {
            estimated_tokens: (entry.prompt_tokens? as f64 - explained_tokens).max(1.0),
            ..missing_piece(entry.line_number)
        };
        Some(self.tree.insert(tip, &[piece]))
    }

    fn count_prompt_assumptions(&mut self, entry: &Entry, text: &Text) {
        if text.completeness != Completeness::Complete {
            self.assume(Assumption::MissingContent);
        }
        if text.tips.len() > 1 {
            self.assume(Assumption::SeparateSequences);
        }
        if entry.prompt_tokens.is_none() {
            self.assume(Assumption::PromptFromText);
            if text.has_media {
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
            self.conversations.requests[index].output_tokens = clamp_tokens(tokens);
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
            let next = self.conversations.next_turn(index);
            let requests = &mut self.conversations.requests;
            let request = &requests[index];

            requests[index].blocks = match next.map(|next| &requests[next]) {
                Some(next) if turn.is_repeated_in(request, next) => Arc::clone(&next.blocks),
                _ => self.tree.block_ids(turn.tip, request.prompt_tokens),
            };
        }
    }

    fn assume(&mut self, assumption: Assumption) {
        *self.assumptions.entry(assumption).or_default() += 1;
    }
}

impl Turn {
    /// Returns how many tokens of the response directly follow this prompt in the next turn's placed path.
    fn quoted_in(&self, path: &[NodeId], tree: &PrefixTree) -> Option<u32> {
        let quote_end = if let Some(response_tip) = self.response_tip {
            // The response ends within a block after its last complete one. That is too vague for an unknown length.
            let is_quoted =
                path.contains(&response_tip) && matches!(self.output, LoggedOutput::Exact(_));
            is_quoted.then(|| tree.node(response_tip).end() + BLOCK_TOKENS)?
        } else {
            let start = path.iter().rposition(|id| *id == self.tip)? + 1;
            let nodes = path[start..].iter().map(|id| tree.node(*id));
            nodes
                .take_while(|node| node.kind == PieceKind::Reply)
                .last()?
                .end()
        };
        quote_end.checked_sub(tree.node(self.tip).end())
    }

    /// Returns whether the next prompt contains the whole response. It does not if the client drops the reasoning.
    fn is_repeated_in(&self, request: &ClientRequest, next: &ClientRequest) -> bool {
        let quoted_tokens = f64::from(self.quoted_tokens.unwrap_or(0));
        quoted_tokens >= QUOTED_FRACTION_MIN * f64::from(request.output_tokens)
            && request.prompt_tokens + request.output_tokens <= next.prompt_tokens
    }
}

/// A way in which the replay can differ from the logged traffic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Assumption {
    MissingContent,
    MissingHistory,
    SeparateSequences,
    Transcript,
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
            Self::Transcript => "lines with `input`, `output` and the same `session_id` are replayed one after another".to_owned(),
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
        if let (Content::Text(text), Some(tokens)) = (&entry.content, entry.prompt_tokens)
            && text.completeness == Completeness::Complete
            && !text.has_media
            && text.continuation.is_none()
        {
            reported += tokens as f64;
            estimated += tree.node(text.tips[0]).estimated_end;
        }
    }

    if estimated > 0.0 {
        reported / estimated
    } else {
        1.0
    }
}

/// Marks prompts that have the same text but different token counts, which shows that the text is not the whole prompt.
fn mark_ambiguous(entries: &mut [Entry]) {
    let mut prompts = Vec::new();
    for entry in entries {
        if let (Content::Text(text), Some(tokens)) = (&mut entry.content, entry.prompt_tokens)
            && text.continuation.is_none()
        {
            let key = (text.tips[0], entry.model.as_deref());
            prompts.push((key, tokens, &mut text.completeness));
        }
    }
    prompts.sort_unstable_by_key(|(key, tokens, _)| (*key, *tokens));

    for equal in prompts.chunk_by_mut(|(left, ..), (right, ..)| left == right) {
        let (_, fewest, _) = equal[0];
        let (_, most, _) = equal[equal.len() - 1];
        if most > fewest + TEMPLATE_TOKENS {
            for (.., completeness) in equal {
                **completeness = Completeness::Ambiguous;
            }
        }
    }
}

fn clamp_tokens(tokens: u64) -> u32 {
    tokens.clamp(1, TOKENS_MAX) as u32
}
