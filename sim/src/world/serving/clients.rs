//! [`Clients`]: the order in which the requests of a workload arrive, and what has happened to each.

use super::super::Served;
use crate::workload::{ClientRequest, Requests};

/// The clients of a run.
pub(super) struct Clients {
    /// Whether the requests have different API keys.
    pub(super) has_several_keys: bool,
    requests: Requests,
    /// The requests that wait for no response and have not arrived, the last one first.
    openers: Vec<usize>,
    /// The requests that wait for the response to each request.
    followers: Vec<Vec<usize>>,
    /// The requests that have arrived, in this order.
    pub(super) served: Vec<Served>,
}

impl Clients {
    pub(super) fn new(requests: Requests) -> Self {
        let (mut openers, mut followers) = (Vec::new(), vec![Vec::new(); requests.list.len()]);
        for (nth, request) in requests.list.iter().enumerate() {
            match request.after {
                Some(before) => followers[before].push(nth),
                None => openers.push(nth),
            }
        }
        openers.sort_by_key(|nth| requests.list[*nth].at_us);
        openers.reverse();
        let list = &requests.list;
        Self {
            has_several_keys: list.iter().any(|request| request.client != list[0].client),
            requests,
            openers,
            followers,
            served: Vec::new(),
        }
    }

    pub(super) fn request(&self, nth: usize) -> &ClientRequest {
        &self.requests.list[nth]
    }

    pub(super) const fn block_tokens(&self) -> u32 {
        self.requests.block_tokens
    }

    /// Removes the next request that waits for no response. Returns its time since the start of the workload, and its
    /// index.
    pub(super) fn next_opener(&mut self) -> Option<(u64, usize)> {
        let nth = self.openers.pop()?;
        Some((self.requests.list[nth].at_us, nth))
    }

    /// Removes the requests that wait for the response to one. Returns their pauses and indexes.
    pub(super) fn take_followers(&mut self, nth: usize) -> Vec<(u64, usize)> {
        let followers = std::mem::take(&mut self.followers[nth]).into_iter();
        followers
            .map(|follower| (self.requests.list[follower].at_us, follower))
            .collect()
    }

    /// Records the arrival of a request. Returns its index in [`Self::served`].
    pub(super) fn arrive(&mut self, nth: usize, gateway: usize, now_us: u64) -> usize {
        let request = &self.requests.list[nth];
        self.served.push(Served {
            arrived_us: now_us,
            gateway,
            prompt_tokens: request.prompt_tokens,
            output_tokens: request.output_tokens,
            is_followup: request.is_followup,
            ..Served::default()
        });
        self.served.len() - 1
    }
}
