//! [`Section`]: a part of a saved replica. It is the reply of a donor to a receiver that has nothing.
//!
//! A section contains whole workers and all their chain content, so the replica can change between two sections.

use super::answer::Draft;
use super::merge::merge;
use super::reply::{DiffReply, ReplySizes};
use super::request::DiffRequest;
use crate::id::WorkerId;
use crate::state::chain::ChainChunk;
use crate::state::replica::Replica;

/// The records and the placed coverage of consecutive workers.
#[derive(Clone, Debug)]
pub struct Section {
    /// Chain content. The base of each chunk is the root, or is in an earlier chunk.
    pub chunks: Vec<ChainChunk>,
    /// Records, watermarks and segments.
    pub reply: DiffReply,
}

/// A section names chains that it does not contain. Fault: its writer. Records and coverage are unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IncompleteSection;

impl Replica {
    /// Returns the workers after `after`, up to the first one with which the section has about `bytes`. Also returns
    /// that worker, unless none follows.
    #[must_use]
    pub fn section(&self, after: Option<&WorkerId>, bytes: usize) -> (Section, Option<WorkerId>) {
        let (request, sizes) = (
            DiffRequest::default(),
            ReplySizes {
                bucket_segments: 1,
                buckets: 1,
                bytes: usize::MAX,
            },
        );
        let mut draft = Draft::new(self, &request, sizes, &|_| 0);
        let (mut workers, mut last) = (self.entries(after), None);
        for (id, worker) in workers.by_ref() {
            draft.record(id, &worker.record);
            let _never_full = draft.holders(id, worker, None);
            if draft.spent() >= bytes {
                last = Some(id.clone());
                break;
            }
        }
        let section = Section {
            chunks: draft.chunks.into_iter().map(|(_, chunk)| chunk).collect(),
            reply: draft.reply,
        };
        (section, last.filter(|_| workers.next().is_some()))
    }

    /// Joins a section into the replica.
    ///
    /// # Errors
    /// [`IncompleteSection`] if chain content is missing.
    pub fn merge_section(&mut self, section: &Section) -> Result<(), IncompleteSection> {
        let learned = section
            .chunks
            .iter()
            .filter_map(|chunk| self.learn(chunk).ok().flatten());
        let chains: Vec<_> = learned.collect();
        let merged = merge(self, &section.reply);
        chains.into_iter().for_each(|end| self.release(end));
        merged.map(drop).map_err(|_| IncompleteSection)
    }
}
