//! The files of `covey trace`.
//!
//! A recorded block of text has a fixed number of bytes, and an unknown number of tokens. A simulated block has a fixed
//! number of tokens. So each recorded block gets a position in tokens at its first use, from the reported length of
//! that prompt. Then every prompt keeps its real length, and requests share what they shared in the recording, to
//! within one block.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use covey_status::trace::{Line, Summary, TracedRequest, VERSION};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::TOKENS_MAX;
use crate::workload::lines::Lines;
use crate::workload::{ClientRequest, Requests};

/// Tokens in a simulated block. A gateway's default block of text has about this size.
const BLOCK_TOKENS: u32 = 64;
/// Length of responses if the file has none, as behind an Envoy that does not pass them on.
const OUTPUT_TOKENS_DEFAULT: u64 = 200;

pub(super) fn read(file: &mut Lines<'_>, warnings: &mut Vec<String>) -> Result<Requests, String> {
    let (mut tree, mut recorded, mut summary) = (Tree::default(), Vec::new(), None);
    let mut headers = 0;
    while let Some(line) = file.read::<Line>()? {
        match line {
            Line::CoveyTrace(header) if header.version != VERSION => {
                return Err(file.invalid(&format!(
                    "its format has version {}, and this program reads version {VERSION}; use the covey-sim of the gateways' release",
                    header.version
                )));
            }
            Line::CoveyTrace(_) if headers > 0 => {
                return Err(file.invalid(
                    &"a second recording starts, with other hashes; record all gateways with one `covey trace`",
                ));
            }
            Line::CoveyTrace(_) => headers += 1,
            Line::Request(mut line) => {
                // A worker can report any number.
                line.prompt_tokens = line.prompt_tokens.clamp(1, TOKENS_MAX);
                let tip = tree.add(&line).map_err(|why| file.invalid(&why))?;
                line.blocks = Vec::new();
                recorded.push((line, tip));
            }
            Line::Summary(last) => summary = Some(last),
        }
    }
    warnings.extend(missing(summary));
    select(&mut recorded, warnings);
    Ok(Requests {
        block_tokens: BLOCK_TOKENS,
        list: requests(&recorded, &tree, warnings),
    })
}

/// A line, with the index of its last block in the tree.
type Recorded = (TracedRequest, Option<usize>);

/// Returns the warnings about requests that the file lacks.
fn missing(summary: Option<Summary>) -> Vec<String> {
    let Some(summary) = summary else {
        return vec!["its recorder has not finished it, so requests can be missing".to_owned()];
    };
    let count = summary.dropped.saturating_add(summary.unfinished);
    let lost = summary.lost.join(", ").escape_debug().to_string();
    let warnings = [
        (count > 0).then(|| format!("requests that were dropped or had not ended: {count}")),
        (!lost.is_empty()).then(|| format!("it lacks the later requests of {lost}")),
    ];
    warnings.into_iter().flatten().collect()
}

/// Keeps the successful requests for the model that has the most. A workload has one model.
fn select(recorded: &mut Vec<Recorded>, warnings: &mut Vec<String>) {
    let all = recorded.len();
    // Clients repeat them, and the length of their responses is unknown.
    recorded.retain(|(line, _)| !line.has_failed());
    if recorded.len() < all {
        let failed = all - recorded.len();
        warnings.push(format!("failed requests are skipped: {failed} of {all}"));
    }
    let mut models = BTreeMap::<String, usize>::new();
    for model in recorded.iter().filter_map(|(line, _)| line.model.clone()) {
        *models.entry(model).or_default() += 1;
    }
    if let Some((model, count)) = models.iter().max_by_key(|(_, count)| **count)
        && models.len() > 1
    {
        warnings.push(format!(
            "it has {} models: only {model:?} is replayed, with {count} of {} requests; `covey trace --model` records another one",
            models.len(),
            recorded.len()
        ));
        recorded.retain(|(line, _)| line.model.as_ref() == Some(model));
    }
}

fn requests(recorded: &[Recorded], tree: &Tree, warnings: &mut Vec<String>) -> Vec<ClientRequest> {
    let lines = || recorded.iter().map(|(line, _)| line);
    let mut outputs: Vec<_> = lines().filter_map(|line| line.output_tokens).collect();
    outputs.sort_unstable();
    let median = *(outputs.get(outputs.len() / 2)).unwrap_or(&OUTPUT_TOKENS_DEFAULT);
    if outputs.len() < recorded.len() {
        let unknown = recorded.len() - outputs.len();
        warnings.push(format!(
            "responses of unknown length get {median} tokens: {unknown} of {}",
            recorded.len()
        ));
    }
    let mut lists: HashMap<_, _> = (recorded.iter())
        .filter_map(|(_, tip)| Some(((*tip)?, None)))
        .collect();
    let mut clients = HashMap::new();
    // The last turn of a session comes first, so that the earlier ones can share its list.
    let list = recorded.iter().rev().map(|(line, tip)| {
        let output_tokens = line.output_tokens.unwrap_or(median).clamp(1, TOKENS_MAX);
        let tokens = line.prompt_tokens + output_tokens;
        let next_client = clients.len() as u64;
        ClientRequest {
            at_us: line.at_us,
            session: line.session.map(|session| session.0),
            client: *(clients.entry(line.client.map(|one| one.0))).or_insert(next_client),
            blocks: tip.map_or_else(Arc::default, |tip| tree.ids(tip, tokens, &mut lists)),
            prompt_tokens: line.prompt_tokens as u32,
            output_tokens: output_tokens as u32,
            // Most clients name no session.
            is_followup: tree.is_followup(line),
            ..ClientRequest::default()
        }
    });
    let mut list: Vec<_> = list.collect();
    list.reverse();
    list
}

/// All recorded blocks.
#[derive(Default)]
struct Tree {
    blocks: Vec<Block>,
    by_hash: HashMap<u64, usize>,
}

#[derive(Clone, Copy)]
struct Block {
    parent: Option<usize>,
    /// Number of blocks from the root, including this one.
    depth: u32,
    /// Number of tokens from the root to its end.
    end_tokens: f64,
    /// Whether the line that added it has no prompt behind it.
    ends_prompt: bool,
}

impl Tree {
    /// Adds the new blocks of a line. Returns its last block.
    fn add(&mut self, line: &TracedRequest) -> Result<Option<usize>, &'static str> {
        let parent = line.parent.map(|parent| {
            let known = self.by_hash.get(&parent.0).copied();
            known.ok_or(
                "no earlier line has its block `parent`; lines must not be removed or reordered",
            )
        });
        let (mut tip, mut hashes) = (parent.transpose()?, &line.blocks[..]);
        // A recorder repeats the blocks that it has forgotten.
        while let [hash, rest @ ..] = hashes
            && let Some(known) = self.by_hash.get(&hash.0)
        {
            (tip, hashes) = (Some(*known), rest);
        }
        let (known_depth, known_tokens) = tip.map_or((0, 0.0), |tip| {
            (self.blocks[tip].depth, self.blocks[tip].end_tokens)
        });
        let (tokens, blocks) = (line.prompt_tokens as f64, line.prompt_blocks.max(1e-3));
        let mut end_tokens = known_tokens;
        for (hash, depth) in hashes.iter().zip(known_depth + 1..) {
            let position = if f64::from(depth) <= blocks {
                // The new tokens of the prompt are spread evenly over its new blocks.
                let part = f64::from(depth - known_depth) / (blocks - f64::from(known_depth));
                known_tokens + part * (tokens - known_tokens)
            } else {
                // Not by the length of the response: the next prompt need not quote its reasoning.
                f64::from(depth) * tokens / blocks
            };
            end_tokens = position.clamp(end_tokens, (2 * TOKENS_MAX) as f64);
            self.by_hash.insert(hash.0, self.blocks.len());
            self.blocks.push(Block {
                parent: tip,
                depth,
                end_tokens,
                ends_prompt: f64::from(depth + 1) > blocks,
            });
            tip = Some(self.blocks.len() - 1);
        }
        Ok(tip)
    }

    /// Returns whether a line starts with the whole prompt of an earlier one.
    fn is_followup(&self, line: &TracedRequest) -> bool {
        let parent = line.parent.and_then(|parent| self.by_hash.get(&parent.0));
        parent.is_some_and(|parent| self.blocks[*parent].ends_prompt)
    }

    /// Returns the simulated blocks of a request with `tokens` tokens. `lists` has a key for the last block of each
    /// request. Its value is a list that starts with the simulated blocks up to there, once there is one.
    fn ids(
        &self,
        tip: usize,
        tokens: u64,
        lists: &mut HashMap<usize, Option<Arc<[u64]>>>,
    ) -> Arc<[u64]> {
        if let Some(Some(list)) = lists.get(&tip) {
            let covered = simulated_blocks(self.blocks[tip].end_tokens);
            // The recording lacks the incomplete last block.
            let is_whole = covered as u64 + 1 >= tokens / u64::from(BLOCK_TOKENS);
            return match is_whole {
                true => Arc::clone(list),
                false => list[..covered].into(),
            };
        }
        let path = std::iter::successors(Some(tip), |block| self.blocks[*block].parent);
        let (path, mut ids): (Vec<_>, _) = (path.collect(), Vec::new());
        for block in path.iter().rev() {
            let id = |nth: usize| xxh3_64_with_seed(&(nth as u64).to_le_bytes(), *block as u64);
            ids.extend((ids.len()..simulated_blocks(self.blocks[*block].end_tokens)).map(id));
        }
        let ids: Arc<[u64]> = ids.into();
        for block in path {
            if let Some(list @ None) = lists.get_mut(&block) {
                *list = Some(Arc::clone(&ids));
            }
        }
        ids
    }
}

/// Returns the number of simulated blocks whose middle is within the first `tokens` tokens. Their ends would lose half
/// a block of each shared prefix, in addition to the half that the recording has lost.
fn simulated_blocks(tokens: f64) -> usize {
    (tokens / f64::from(BLOCK_TOKENS)).round() as usize
}
