//! [`PrefixTree`]: the distinct prompt prefixes in a trace, and their conversion to simulated blocks.
//!
//! Each node is one [`Piece`], and a prompt is identified by its last node, the *tip*. The first request that uses a
//! node *places* it at a range of token positions. Prompts thus keep their reported lengths without a tokenizer, and
//! agree on the length of their shared prefixes.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Tokens per simulated block.
pub(super) const BLOCK_TOKENS: u32 = 64;
/// The assumed length of an image, an audio clip or a file, if the log has no token counts.
pub(super) const MEDIA_TOKENS: f64 = 1_000.0;
/// The empty prefix.
pub(super) const ROOT: NodeId = NodeId(0);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct NodeId(u32);

/// A part of a prompt.
#[derive(Clone, Debug)]
pub(super) struct Piece {
    pub(super) hash: u64,
    pub(super) estimated_tokens: f64,
    pub(super) kind: PieceKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PieceKind {
    /// Text from the client.
    Input,
    /// Text that the model generated in an earlier turn.
    Reply,
    /// Part of a completion prompt. The bytes are kept, because an earlier prompt can end anywhere within them.
    Plain(Box<[u8]>),
    /// Media, or content that is missing from the log. Its estimated length is only a guess.
    Opaque,
}

pub(super) struct Node {
    parent: NodeId,
    /// A chained hash of the whole prefix.
    hash: u64,
    pub(super) kind: PieceKind,
    /// The estimated tokens in the whole prefix, including this piece.
    pub(super) estimated_end: f64,
    /// The piece's token positions, once it has been placed.
    position: Option<Range<u32>>,
}

impl Node {
    /// Returns the token position at which the piece ends, or 0 if it has not been placed.
    pub(super) fn end(&self) -> u32 {
        self.position.as_ref().map_or(0, |position| position.end)
    }

    pub(super) const fn is_placed(&self) -> bool {
        self.position.is_some()
    }
}

pub(super) struct PrefixTree {
    nodes: Vec<Node>,
    by_hash: HashMap<u64, NodeId>,
}

impl PrefixTree {
    pub(super) fn node(&self, id: NodeId) -> &Node {
        &self.nodes[id.0 as usize]
    }

    /// Appends pieces to the prefix that ends at `tip`, and returns the new tip.
    pub(super) fn insert(&mut self, mut tip: NodeId, pieces: &[Piece]) -> NodeId {
        for piece in pieces {
            tip = self.insert_node(tip, chain(self.node(tip).hash, piece.hash), piece);
        }
        tip
    }

    /// Appends a block whose hash already identifies its whole prefix, and returns its node.
    pub(super) fn insert_block(&mut self, parent: NodeId, hash: u64) -> NodeId {
        let block = Piece {
            hash,
            estimated_tokens: BLOCK_TOKENS.into(),
            kind: PieceKind::Input,
        };
        self.insert_node(parent, hash, &block)
    }

    fn insert_node(&mut self, parent: NodeId, hash: u64, piece: &Piece) -> NodeId {
        let estimated_end = self.node(parent).estimated_end + piece.estimated_tokens;
        *self.by_hash.entry(hash).or_insert_with(|| {
            self.nodes.push(Node {
                parent,
                hash,
                kind: piece.kind.clone(),
                estimated_end,
                position: None,
            });
            NodeId(self.nodes.len() as u32 - 1)
        })
    }

    /// Returns the node of a block from [`Self::insert_block`].
    pub(super) fn find(&self, hash: u64) -> Option<NodeId> {
        self.by_hash.get(&hash).copied()
    }

    /// Returns a prompt's nodes from its tip to [`ROOT`].
    pub(super) fn ancestors(&self, tip: NodeId) -> impl Iterator<Item = NodeId> {
        std::iter::successors(Some(tip), |id| (*id != ROOT).then(|| self.node(*id).parent))
    }

    /// Returns a prompt's nodes in order, starting with [`ROOT`].
    pub(super) fn path(&self, tip: NodeId) -> Vec<NodeId> {
        let mut path: Vec<_> = self.ancestors(tip).collect();
        path.reverse();
        path
    }

    /// Returns the nodes at which an earlier turn of a prompt could end, from the shortest prefix to the longest.
    pub(super) fn proper_prefixes(&self, path: &[NodeId]) -> Vec<NodeId> {
        let mut prefixes: Vec<_> = path[..path.len() - 1].iter().skip(1).copied().collect();

        // An earlier completion prompt usually ends within the first new piece.
        if let Some(&first_new) = path.get(self.placed_count(path))
            && let PieceKind::Plain(bytes) = &self.node(first_new).kind
        {
            let parent_hash = self.node(self.node(first_new).parent).hash;
            for length in 1..bytes.len() {
                let hash = chain(parent_hash, xxh3_64(&bytes[..length]));
                prefixes.extend(self.by_hash.get(&hash));
            }
        }
        prefixes
    }

    /// Places a prompt's new nodes, and returns its length in tokens. `density` is the log's ratio of reported to
    /// estimated tokens in text.
    pub(super) fn place(
        &mut self,
        path: &[NodeId],
        reported_tokens: Option<u64>,
        density: f64,
    ) -> u64 {
        let (placed, new) = path.split_at(self.placed_count(path));
        let prefix = self.node(placed[placed.len() - 1]);

        let mut text_estimate = 0.0;
        let mut opaque_estimate = 0.0;
        for &id in new {
            if self.node(id).kind == PieceKind::Opaque {
                opaque_estimate += self.estimated_tokens(id);
            } else {
                text_estimate += self.estimated_tokens(id);
            }
        }

        let mut position = f64::from(prefix.end());
        let mut text_scale = density;
        let mut opaque_scale = 1.0;
        if let Some(tokens) = reported_tokens
            && !new.is_empty()
        {
            let tokens = tokens as f64;
            let new_estimate = text_estimate + opaque_estimate;

            // An earlier request overestimated the prefix. Overlap it, or the new content would count as cached.
            if position >= tokens {
                position = tokens * prefix.estimated_end / (prefix.estimated_end + new_estimate);
            }

            // Opaque pieces get the tokens that the text does not explain.
            let unexplained = tokens - position - density * text_estimate;
            if opaque_estimate > 0.0 && unexplained > 0.0 {
                opaque_scale = unexplained / opaque_estimate;
            } else {
                text_scale = (tokens - position) / new_estimate;
                opaque_scale = text_scale;
            }
        }

        for &id in new {
            let is_opaque = self.node(id).kind == PieceKind::Opaque;
            let scale = if is_opaque { opaque_scale } else { text_scale };
            let start = position.round() as u32;
            position += scale * self.estimated_tokens(id);
            self.nodes[id.0 as usize].position = Some(start..position.round() as u32);
        }
        reported_tokens.unwrap_or(position.round() as u64)
    }

    /// Returns the simulated block IDs of a placed prompt. Each ID depends on the node in the middle of its block.
    pub(super) fn block_ids(&self, tip: NodeId, prompt_tokens: u32) -> Arc<[u64]> {
        let blocks_until =
            |tokens: u32| ((tokens.min(prompt_tokens) + BLOCK_TOKENS / 2) / BLOCK_TOKENS) as usize;

        let mut ids = Vec::new();
        for id in self.path(tip) {
            let node = self.node(id);
            let position = node.position.as_ref().expect("the prompt should be placed");
            ids.truncate(blocks_until(position.start));
            for index in ids.len()..blocks_until(position.end) {
                ids.push(chain(node.hash, index as u64));
            }
        }
        ids.into()
    }

    /// Returns how many leading nodes of a path have been placed. The root always counts.
    fn placed_count(&self, path: &[NodeId]) -> usize {
        path.partition_point(|id| self.node(*id).is_placed())
    }

    fn estimated_tokens(&self, id: NodeId) -> f64 {
        let node = self.node(id);
        node.estimated_end - self.node(node.parent).estimated_end
    }
}

impl Default for PrefixTree {
    fn default() -> Self {
        let root = Node {
            parent: ROOT,
            hash: 0,
            kind: PieceKind::Input,
            estimated_end: 0.0,
            position: Some(0..0),
        };
        Self {
            nodes: vec![root],
            by_hash: HashMap::new(),
        }
    }
}

/// Returns a piece of unknown length that is unique to one line.
pub(super) const fn missing_piece(line_number: usize) -> Piece {
    Piece {
        hash: line_number as u64,
        estimated_tokens: 1.0,
        kind: PieceKind::Opaque,
    }
}

fn chain(prefix_hash: u64, value: u64) -> u64 {
    xxh3_64_with_seed(&value.to_le_bytes(), prefix_hash)
}
