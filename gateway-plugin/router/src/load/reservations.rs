//! [`Reservations`] is the ledger of this gateway's attempts at one worker.
//!
//! A reservation starts out as an estimate from the request body, which can be far too high: the engine may ignore
//! `best_of`, or its chat template may drop most of the text. Scrapes therefore correct the ledger (I17). The mesh
//! publishes the corrected total, so the other gateways benefit too.
//!
//! The metrics do not say which request is smaller than it looked. The largest estimates are reduced first, which is
//! known as [max-min fairness](https://en.wikipedia.org/wiki/Max-min_fairness).

use std::collections::BTreeMap;

use covey_crdt::id::ModelName;
use covey_mesh::input::Load;

use super::adapter_load::AdapterLoad;
use crate::clock::Instant;
use crate::engine::Requests;

/// Token estimates are corrected only if they exceed the measurement by this factor. Smaller differences are noise from
/// requests that end during a scrape.
const TOKEN_TOLERANCE: f64 = 1.25;

/// Identifies a reservation at its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReservationId(pub(crate) u64);

/// What a fresh scrape says about the running requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    pub(super) requests: Requests,
    /// The KV cache tokens that running requests occupy.
    pub(super) used_tokens: Option<u64>,
    /// The scrape may have overtaken anything that happened after this time.
    pub(super) as_of: Instant,
    /// The load that the other gateways announce.
    pub(super) peers: Load,
    pub(super) gateways: u32,
}

/// The reservations at one worker.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    entries: BTreeMap<ReservationId, Entry>,
    /// The sum of the entries' counted load.
    total: Load,
    adapters: AdapterLoad,
    next_id: u64,
}

#[derive(Debug)]
struct Entry {
    estimate: Load,
    /// The part of the estimate that counts as load.
    counted: Load,
    adapter: Option<ModelName>,
    started_at: Instant,
    first_token_at: Option<Instant>,
    /// Whether a scrape has shown that the request is running.
    has_run: bool,
}

impl Entry {
    /// Returns whether the request's prompt must have been in the KV cache during the scrape. `newer` is the number
    /// of this gateway's requests that reached the engine after this one.
    fn was_running(&self, newer: usize, evidence: &Evidence) -> bool {
        if let Some(first_token_at) = self.first_token_at {
            return first_token_at <= evidence.as_of;
        }

        // A non-streaming request shows no first token. Engines start requests in arrival order, so it is running if
        // the newer requests account for the engine's whole queue.
        self.estimate.non_streaming_tokens > 0
            && self.started_at <= evidence.as_of
            && evidence.requests.waiting as usize <= newer
    }
}

impl Reservations {
    pub(crate) const fn total(&self) -> Load {
        self.total
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the sequences that the requests ask for, whether or not the engine has confirmed them.
    pub(super) fn claimed_requests(&self) -> u32 {
        let claims = self.entries.values().map(|entry| entry.estimate.requests);
        claims.fold(0, u32::saturating_add)
    }

    /// Returns when the oldest request started.
    pub(crate) fn oldest_start(&self) -> Option<Instant> {
        self.entries.values().next().map(|entry| entry.started_at)
    }

    /// Adds a reservation. It counts as at most `sequences_max` requests until a scrape confirms more.
    pub(super) fn add(
        &mut self,
        estimate: Load,
        sequences_max: u32,
        adapter: Option<ModelName>,
        now: Instant,
    ) -> ReservationId {
        assert!(estimate.requests > 0, "a reservation should take a slot");

        let counted = Load {
            requests: estimate.requests.min(sequences_max.max(1)),
            ..estimate
        };
        self.total = self.total.plus(counted);
        if let Some(adapter) = &adapter {
            self.adapters.add(adapter, estimate.requests);
        }

        self.next_id += 1;
        let id = ReservationId(self.next_id);
        self.entries.insert(
            id,
            Entry {
                estimate,
                counted,
                adapter,
                started_at: now,
                first_token_at: None,
                has_run: false,
            },
        );
        id
    }

    pub(crate) fn remove(&mut self, id: ReservationId) {
        let entry = self
            .entries
            .remove(&id)
            .expect("a reservation should be released once");

        self.total.requests -= entry.counted.requests;
        self.total.queued_tokens -= entry.counted.queued_tokens;
        self.total.non_streaming_tokens -= entry.counted.non_streaming_tokens;
        self.total.pinned_tokens -= entry.counted.pinned_tokens;

        if let Some(adapter) = &entry.adapter {
            self.adapters.remove(
                adapter,
                entry.estimate.requests,
                entry.first_token_at.is_some(),
            );
        }
    }

    /// Stops counting a prompt as waiting for prefill. Returns the reservation's load before this change.
    pub(crate) fn end_prefill(&mut self, id: ReservationId) -> Load {
        let entry = self
            .entries
            .get_mut(&id)
            .expect("the reservation should be held");
        let before = entry.counted;

        self.total.queued_tokens -= std::mem::take(&mut entry.counted.queued_tokens);
        self.total.non_streaming_tokens -= std::mem::take(&mut entry.counted.non_streaming_tokens);
        before
    }

    /// Records a request's first token. Call this at most once per reservation.
    pub(crate) fn on_first_token(&mut self, id: ReservationId, now: Instant) {
        let entry = self
            .entries
            .get_mut(&id)
            .expect("the reservation should be held");
        entry.first_token_at = Some(now);

        if let Some(adapter) = &entry.adapter {
            self.adapters.mark_started(adapter, entry.estimate.requests);
        }
    }

    /// Returns how many of the engine's waiting requests are deferred because of their LoRA adapters.
    pub(super) fn deferred(&self, reported: Requests) -> u32 {
        self.adapters.deferred(reported, self.total.requests)
    }

    /// Bounds the estimates by a scrape. Corrections are not final: a later scrape can restore an estimate.
    pub(super) fn reconcile(&mut self, evidence: &Evidence) {
        // Gauges that lack most of the requests themselves are lagging, and say nothing about request sizes.
        let arrived = self
            .entries
            .values()
            .filter(|entry| entry.started_at <= evidence.as_of)
            .count();
        if (evidence.requests.all() as usize) < arrived.div_ceil(2) {
            return;
        }

        self.bound_sequences(evidence);
        if let Some(used_tokens) = evidence.used_tokens {
            self.bound_tokens(used_tokens, evidence);
        }
        self.total = self.sum();
    }

    /// Corrects the requests that claim several sequences. Every request keeps at least one slot (I18).
    fn bound_sequences(&mut self, evidence: &Evidence) {
        let attempts = self.entries.len();
        let mut multiple: Vec<&mut Entry> = self
            .entries
            .values_mut()
            .filter(|entry| entry.estimate.requests > 1 && entry.started_at <= evidence.as_of)
            .collect();

        let others = u64::from(evidence.peers.requests) + (attempts - multiple.len()) as u64;
        let measured = u64::from(evidence.requests.all()).saturating_sub(others);
        let counted = multiple
            .iter()
            .map(|entry| u64::from(entry.counted.requests))
            .sum();

        // A common cap would round down by up to one sequence per request, which peers would take for external load.
        let mut budget = approach(counted, measured, evidence.gateways);
        let mut remaining = multiple.len() as u64;
        multiple.sort_by_key(|entry| entry.estimate.requests);
        for entry in multiple {
            let share = (budget / remaining).clamp(1, entry.estimate.requests.into());
            entry.counted.requests = share as u32;
            budget = budget.saturating_sub(share);
            remaining -= 1;
        }
    }

    /// Corrects the KV cache tokens of the running requests.
    fn bound_tokens(&mut self, used_tokens: u64, evidence: &Evidence) {
        let mut running = Vec::new();
        let mut newer = 0;
        for entry in self.entries.values_mut().rev() {
            let has_arrived = entry.started_at <= evidence.as_of;

            // Other gateways' requests can lengthen the queue later, which does not put this one back into it.
            entry.has_run |= entry.was_running(newer, evidence);
            if entry.has_run {
                running.push(entry);
            }
            newer += usize::from(has_arrived);
        }

        // A paused peer still announces requests that have ended. They must not be deducted from this gateway's.
        let peers = evidence.peers;
        let peer_requests = evidence
            .requests
            .running
            .saturating_sub(running.len() as u32);
        let credible_share = (f64::from(peer_requests) / f64::from(peers.requests.max(1))).min(1.0);
        let peer_tokens = (peers.pinned_tokens.saturating_sub(peers.streaming_tokens()) as f64
            * credible_share) as u64;

        let counted: u64 = running
            .iter()
            .map(|entry| entry.counted.pinned_tokens)
            .sum();
        let measured = used_tokens.saturating_sub(peer_tokens);
        let is_tolerable =
            counted.saturating_add(peer_tokens) as f64 <= TOKEN_TOLERANCE * used_tokens as f64;
        if measured <= counted && is_tolerable {
            return;
        }

        let estimates = running.iter().map(|entry| entry.estimate.pinned_tokens);
        let cap = max_min_cap(estimates, approach(counted, measured, evidence.gateways));
        for entry in &mut running {
            entry.counted.pinned_tokens = entry.estimate.pinned_tokens.min(cap);
        }
    }

    fn sum(&self) -> Load {
        self.entries
            .values()
            .fold(Load::default(), |sum, entry| sum.plus(entry.counted))
    }

    /// Panics if the ledger is inconsistent.
    pub(crate) fn assert_invariants(&self) {
        assert_eq!(
            self.total,
            self.sum(),
            "a worker's load should be the sum of its reservations (I18)"
        );

        for entry in self.entries.values() {
            assert!(
                (1..=entry.estimate.requests).contains(&entry.counted.requests),
                "{entry:?}"
            );
            assert!(
                entry.counted.pinned_tokens <= entry.estimate.pinned_tokens,
                "{entry:?}"
            );
        }
    }
}

/// Moves a count towards its measured bound. A decrease applies in full. An increase is divided among the gateways,
/// because they all see the same scrape and would otherwise overshoot together.
fn approach(counted: u64, measured: u64, gateways: u32) -> u64 {
    match measured.checked_sub(counted) {
        Some(increase) => counted + increase.div_ceil(gateways.into()),
        None => measured,
    }
}

/// Returns the highest cap at which the capped amounts add up to at most `budget`.
fn max_min_cap(amounts: impl Iterator<Item = u64>, mut budget: u64) -> u64 {
    let mut amounts: Vec<u64> = amounts.collect();
    amounts.sort_unstable();

    for (index, amount) in amounts.iter().enumerate() {
        let equal_share = budget / (amounts.len() - index) as u64;
        if *amount > equal_share {
            return equal_share;
        }
        budget -= amount;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    fn start(
        ledger: &mut Reservations,
        requests: u32,
        pinned_tokens: u64,
        now: Instant,
    ) -> ReservationId {
        let estimate = Load {
            requests,
            pinned_tokens,
            ..Load::default()
        };
        let id = ledger.add(estimate, 12, None, now);
        ledger.on_first_token(id, now);
        id
    }

    /// Applies a scrape from second 10, and returns the counted requests and tokens.
    fn scrape(
        ledger: &mut Reservations,
        running: u32,
        used_tokens: u64,
        peers: Load,
    ) -> (u32, u64) {
        ledger.reconcile(&Evidence {
            requests: Requests {
                running,
                ..Requests::default()
            },
            used_tokens: Some(used_tokens),
            as_of: at(10),
            peers,
            gateways: 1,
        });
        ledger.assert_invariants();
        (ledger.total.requests, ledger.total.pinned_tokens)
    }

    #[test]
    fn the_largest_estimate_absorbs_the_correction_and_can_be_restored() {
        let mut ledger = Reservations::default();
        start(&mut ledger, 2, 500, at(0));
        let misleading = start(&mut ledger, 1_024, 250_000, at(0));
        assert_eq!(ledger.total.requests, 14);

        assert_eq!(scrape(&mut ledger, 5, 1_500, Load::default()), (5, 1_500));
        assert_eq!(
            scrape(&mut ledger, 2_000, 900_000, Load::default()),
            (1_026, 250_500)
        );

        scrape(&mut ledger, 5, 1_500, Load::default());
        ledger.remove(misleading);
        assert_eq!(
            (ledger.total.requests, ledger.total.pinned_tokens),
            (2, 500)
        );
    }

    #[test]
    fn a_non_streaming_request_is_still_corrected_after_other_clients_have_queued() {
        let mut ledger = Reservations::default();
        let estimate = Load {
            requests: 1,
            pinned_tokens: 9_000,
            non_streaming_tokens: 9_000,
            ..Load::default()
        };
        ledger.add(estimate, 12, None, at(0));
        assert_eq!(scrape(&mut ledger, 2, 800, Load::default()), (1, 800));

        ledger.reconcile(&Evidence {
            requests: Requests {
                running: 1,
                waiting: 5,
                ..Requests::default()
            },
            used_tokens: Some(100),
            as_of: at(20),
            peers: Load::default(),
            gateways: 1,
        });
        assert_eq!(ledger.total.pinned_tokens, 100);
    }

    #[test]
    fn overtaken_requests_and_lagging_gauges_change_nothing() {
        let mut ledger = Reservations::default();
        start(&mut ledger, 8, 9_000, at(11));
        assert_eq!(scrape(&mut ledger, 1, 10, Load::default()), (8, 9_000));

        start(&mut ledger, 8, 9_000, at(0));
        assert_eq!(scrape(&mut ledger, 0, 0, Load::default()), (16, 18_000));
    }

    #[test]
    fn a_peer_counts_only_while_the_engine_can_be_running_its_requests() {
        let mut ledger = Reservations::default();
        start(&mut ledger, 1, 9_000, at(0));
        let peers = Load {
            requests: 4,
            pinned_tokens: 8_000,
            ..Load::default()
        };

        assert_eq!(scrape(&mut ledger, 1, 9_000, peers), (1, 9_000));
        assert_eq!(scrape(&mut ledger, 5, 9_000, peers), (1, 1_000));
    }
}
