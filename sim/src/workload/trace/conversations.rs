//! [`Conversations`]: a trace's requests, and which of them is the next turn of which.

use std::num::NonZeroUsize;

use crate::workload::ClientRequest;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Conversations {
    /// Tokens per block, at least 2.
    pub(super) block_tokens: u32,
    /// The requests in chronological order.
    pub(super) requests: Vec<ClientRequest>,
    /// What the requests leave out of the file, or add to it.
    pub(super) warnings: Vec<String>,
    /// The index of each conversation's first request.
    first_turns: Vec<usize>,
    /// For each request, the index of its conversation's next one.
    next_turns: Vec<Option<NonZeroUsize>>,
}

impl Conversations {
    pub(super) fn new(block_tokens: u32) -> Self {
        Self {
            block_tokens,
            ..Self::default()
        }
    }

    /// Makes the next request in the list follow the turn `previous`, or start a conversation. Returns its index.
    pub(super) fn link(&mut self, request: &mut ClientRequest, previous: Option<usize>) -> usize {
        let index = self.next_turns.len();
        match previous {
            Some(previous) => self.next_turns[previous] = NonZeroUsize::new(index),
            None => self.first_turns.push(index),
        }

        request.is_followup |= previous.is_some();
        self.next_turns.push(None);
        index
    }

    pub(super) fn next_turn(&self, index: usize) -> Option<usize> {
        self.next_turns[index].map(NonZeroUsize::get)
    }

    pub(super) fn first_turns(&self) -> impl Iterator<Item = &ClientRequest> {
        self.first_turns.iter().map(|index| &self.requests[*index])
    }

    pub(super) fn turns(&self, conversation: usize) -> impl Iterator<Item = &ClientRequest> {
        let first = self.first_turns[conversation];
        std::iter::successors(Some(first), |index| self.next_turn(*index))
            .map(|index| &self.requests[index])
    }
}
