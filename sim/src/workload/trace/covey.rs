//! Reads the files that `covey trace` records.
//!
//! Each line lists the hashes of a request's new blocks, and refers to a `parent` block from an earlier line. The
//! blocks therefore form a prefix tree, in which a request is identified by its last block, the *tip*.
//!
//! A recorded block has a fixed number of bytes, whereas a simulated block has a fixed number of tokens. To convert
//! between them, each recorded block is assigned a token position when it first appears, based on that prompt's
//! reported length. Every prompt then keeps its real length, and shared prefixes are preserved to within one block.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use covey_status::trace::{Line, Summary, TracedRequest, VERSION};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::TOKENS_MAX;
use crate::workload::error::{TraceError, TraceProblem};
use crate::workload::lines::Lines;
use crate::workload::{ClientRequest, Requests};

/// Tokens per simulated block. This roughly matches a gateway's default block size for text.
const BLOCK_TOKENS: u32 = 64;
/// The response length to assume if none was recorded, as happens when Envoy does not show responses to Covey.
const OUTPUT_TOKENS_DEFAULT: u64 = 200;

/// A recorded request whose blocks were moved into the prefix tree.
struct RecordedRequest {
    line: TracedRequest,
    /// The tree index of the request's last block, or `None` if it has no blocks.
    last_block: Option<usize>,
}

/// Memoized simulated block IDs, with an entry for every request's tip. An entry is filled by the first list that
/// passes through that tip, so the list may extend beyond it.
type BlockLists = HashMap<usize, Option<Arc<[u64]>>>;

/// Reads a recording, and returns the successful requests for its most requested model.
pub(super) fn read(
    file: &mut Lines<'_>,
    warnings: &mut Vec<String>,
) -> Result<Requests, TraceError> {
    let mut tree = PrefixTree::default();
    let mut recorded = Vec::new();
    let mut summary = None;
    let mut has_header = false;

    while let Some(line) = file.read::<Line>()? {
        match line {
            Line::CoveyTrace(header) => {
                let found = header.version;
                if found == 0 {
                    return Err(file.line_error(TraceProblem::NoVersion));
                }
                if found > VERSION {
                    return Err(file.line_error(TraceProblem::LaterVersion { found }));
                }
                if has_header {
                    return Err(file.line_error(TraceProblem::SecondRecording));
                }
                has_header = true;
            }
            Line::Request(mut line) => {
                // The token count comes from a worker, and cannot be trusted.
                line.prompt_tokens = line.prompt_tokens.clamp(1, TOKENS_MAX);
                let last_block = tree
                    .insert(&line)
                    .map_err(|problem| file.line_error(problem))?;
                // Free the hashes, which are now in the tree.
                line.blocks = Vec::new();
                recorded.push(RecordedRequest { line, last_block });
            }
            Line::Summary(last) => summary = Some(last),
        }
    }

    warn_about_missing_requests(summary, warnings);
    remove_failed(&mut recorded, warnings);
    keep_busiest_model(&mut recorded, warnings);
    Ok(Requests {
        block_tokens: BLOCK_TOKENS,
        list: to_client_requests(&recorded, &tree, warnings),
    })
}

/// Warns if the recording's closing summary is absent or reports gaps.
fn warn_about_missing_requests(summary: Option<Summary>, warnings: &mut Vec<String>) {
    let Some(summary) = summary else {
        warnings.push("the recording was interrupted, so requests may be missing".to_owned());
        return;
    };

    let count = summary.dropped.saturating_add(summary.unfinished);
    if count > 0 {
        warnings.push(format!("dropped or unfinished requests: {count}"));
    }

    let lost_gateways = summary.lost.join(", ").escape_debug().to_string();
    if !lost_gateways.is_empty() {
        warnings.push(format!("later requests from {lost_gateways} are missing"));
    }
}

/// Removes failed requests, because clients retry them and their response lengths are unknown.
fn remove_failed(recorded: &mut Vec<RecordedRequest>, warnings: &mut Vec<String>) {
    let total = recorded.len();
    recorded.retain(|request| !request.line.has_failed());

    let failed = total - recorded.len();
    if failed > 0 {
        warnings.push(format!("failed requests are skipped: {failed} of {total}"));
    }
}

/// Keeps only the requests for the most requested model, because a workload targets a single model.
fn keep_busiest_model(recorded: &mut Vec<RecordedRequest>, warnings: &mut Vec<String>) {
    let mut request_counts = BTreeMap::<String, usize>::new();
    for model in recorded
        .iter()
        .filter_map(|request| request.line.model.clone())
    {
        *request_counts.entry(model).or_default() += 1;
    }

    if request_counts.len() > 1
        && let Some((model, count)) = request_counts.iter().max_by_key(|(_, count)| **count)
    {
        warnings.push(format!(
            "the trace has {} models: only {model:?} is replayed, with {count} of {} requests; use `covey trace --model` to record a different model",
            request_counts.len(),
            recorded.len()
        ));
        recorded.retain(|request| request.line.model.as_ref() == Some(model));
    }
}

/// Returns the length to assume for responses without a recorded length: the median of the known lengths.
fn fallback_output_tokens(recorded: &[RecordedRequest], warnings: &mut Vec<String>) -> u64 {
    let mut known: Vec<_> = recorded
        .iter()
        .filter_map(|request| request.line.output_tokens)
        .collect();
    known.sort_unstable();
    let median = *known.get(known.len() / 2).unwrap_or(&OUTPUT_TOKENS_DEFAULT);

    let unknown = recorded.len() - known.len();
    if unknown > 0 {
        warnings.push(format!(
            "{unknown} of {} responses have no recorded length; assuming {median} tokens each",
            recorded.len()
        ));
    }
    median
}

/// Converts recorded requests to simulated ones, and numbers their tenants consecutively.
fn to_client_requests(
    recorded: &[RecordedRequest],
    tree: &PrefixTree,
    warnings: &mut Vec<String>,
) -> Vec<ClientRequest> {
    let fallback_tokens = fallback_output_tokens(recorded, warnings);
    let mut block_lists: BlockLists = recorded
        .iter()
        .filter_map(|request| Some((request.last_block?, None)))
        .collect();
    let mut tenant_numbers = HashMap::new();

    // Work backwards, so that a session's earlier turns can reuse the last turn's block list.
    let mut requests = Vec::with_capacity(recorded.len());
    for RecordedRequest { line, last_block } in recorded.iter().rev() {
        let output_tokens = line
            .output_tokens
            .unwrap_or(fallback_tokens)
            .clamp(1, TOKENS_MAX);
        let total_tokens = line.prompt_tokens + output_tokens;
        let blocks = match *last_block {
            Some(last_block) => tree.simulated_ids(last_block, total_tokens, &mut block_lists),
            None => Arc::default(),
        };

        let tenant_hash = line.client.map(|hash| hash.0);
        let next_number = tenant_numbers.len() as u64;
        let tenant = *tenant_numbers.entry(tenant_hash).or_insert(next_number);

        requests.push(ClientRequest {
            at_us: line.at_us,
            session: line.session.map(|session| session.0),
            tenant,
            blocks,
            prompt_tokens: line.prompt_tokens as u32,
            output_tokens: output_tokens as u32,
            // Most clients send no session ID, so follow-ups are detected by their prefix.
            is_followup: tree.is_followup(line),
            ..ClientRequest::default()
        });
    }

    requests.reverse();
    requests
}

/// All recorded blocks, linked to their parents by index.
#[derive(Default)]
struct PrefixTree {
    blocks: Vec<Block>,
    by_hash: HashMap<u64, usize>,
}

#[derive(Clone, Copy)]
struct Block {
    parent: Option<usize>,
    /// Number of blocks from the root, including this one.
    depth: u32,
    /// The estimated token position at which the block ends.
    end_tokens: f64,
    /// Whether the request that added this block had no complete prompt block after it.
    ends_prompt: bool,
}

impl PrefixTree {
    /// Adds a request's new blocks and estimates their token positions. Returns the request's tip.
    fn insert(&mut self, line: &TracedRequest) -> Result<Option<usize>, TraceProblem> {
        let mut last_block = None;
        if let Some(parent) = line.parent {
            let index = self
                .by_hash
                .get(&parent.0)
                .ok_or(TraceProblem::UnknownParent)?;
            last_block = Some(*index);
        }

        // The recorder can forget blocks and list them again. Skip those that are already in the tree.
        let mut new_hashes = &line.blocks[..];
        while let [hash, rest @ ..] = new_hashes
            && let Some(known) = self.by_hash.get(&hash.0)
        {
            last_block = Some(*known);
            new_hashes = rest;
        }

        let known_depth = last_block.map_or(0, |last_block| self.blocks[last_block].depth);
        let known_tokens = last_block.map_or(0.0, |last_block| self.blocks[last_block].end_tokens);
        let prompt_tokens = line.prompt_tokens as f64;
        // The block count is fractional. Keep it positive, because it is used as a divisor.
        let prompt_blocks = line.prompt_blocks.max(1e-3);

        let mut end_tokens = known_tokens;
        for (hash, depth) in new_hashes.iter().zip(known_depth + 1..) {
            let position = if f64::from(depth) <= prompt_blocks {
                // Spread the prompt's new tokens evenly over its new blocks.
                let fraction =
                    f64::from(depth - known_depth) / (prompt_blocks - f64::from(known_depth));
                known_tokens + fraction * (prompt_tokens - known_tokens)
            } else {
                // For response blocks, extrapolate from the prompt. The reported output length may include reasoning
                // tokens that the next prompt omits.
                f64::from(depth) * prompt_tokens / prompt_blocks
            };
            end_tokens = position.clamp(end_tokens, (2 * TOKENS_MAX) as f64);

            let index = self.blocks.len();
            self.by_hash.insert(hash.0, index);
            self.blocks.push(Block {
                parent: last_block,
                depth,
                end_tokens,
                ends_prompt: f64::from(depth + 1) > prompt_blocks,
            });
            last_block = Some(index);
        }
        Ok(last_block)
    }

    /// Returns whether a request starts with an earlier request's entire prompt.
    fn is_followup(&self, line: &TracedRequest) -> bool {
        let parent = line.parent.and_then(|parent| self.by_hash.get(&parent.0));
        parent.is_some_and(|parent| self.blocks[*parent].ends_prompt)
    }

    /// Returns the simulated block IDs for a request that ends at `last_block`. `total_tokens` includes its response.
    fn simulated_ids(
        &self,
        last_block: usize,
        total_tokens: u64,
        lists: &mut BlockLists,
    ) -> Arc<[u64]> {
        if let Some(Some(list)) = lists.get(&last_block) {
            // A longer list can only be shared if the recorded blocks cover the whole request, apart from a final
            // partial block. Otherwise, the unrecorded tokens would wrongly match the next turn.
            let covered = simulated_block_count(self.blocks[last_block].end_tokens);
            let is_fully_recorded = covered as u64 + 1 >= total_tokens / u64::from(BLOCK_TOKENS);
            return if is_fully_recorded {
                Arc::clone(list)
            } else {
                list[..covered].into()
            };
        }

        // Each simulated block takes its ID from its position and the recorded block that covers it.
        let path_to_root: Vec<_> =
            std::iter::successors(Some(last_block), |block| self.blocks[*block].parent).collect();
        let mut ids = Vec::new();
        for &block in path_to_root.iter().rev() {
            for position in ids.len()..simulated_block_count(self.blocks[block].end_tokens) {
                ids.push(xxh3_64_with_seed(
                    &(position as u64).to_le_bytes(),
                    block as u64,
                ));
            }
        }

        // Offer the list to all requests whose tips lie on this path.
        let ids: Arc<[u64]> = ids.into();
        for block in path_to_root {
            if let Some(list) = lists.get_mut(&block) {
                list.get_or_insert_with(|| Arc::clone(&ids));
            }
        }
        ids
    }
}

/// Converts a token position to the nearest number of simulated blocks. Rounding down would shorten each shared prefix
/// by half a block on average, on top of the half block that recording already loses.
fn simulated_block_count(tokens: f64) -> usize {
    (tokens / f64::from(BLOCK_TOKENS)).round() as usize
}
