//! [`Head`] is the register in which a gateway publishes the front of its queue for one pool.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::fair_queue::Ticket;
use super::time::QueueTime;
use crate::scheduler::horizon::Estimates;
use crate::workers::ZoneId;

/// The number of tickets that a gateway publishes.
pub(crate) const HEAD_LEN: usize = 16;
/// The most workers that a register lists.
pub(super) const WORKERS_MAX: usize = 1_024;
/// Up to this many usable workers are always listed, which also rules out workers that the gateway does not know.
const SHORT_LIST: usize = 64;
/// Times are converted only if two queue clocks differ by more than this, after a step of mesh time. Below that, all gateways compare the same numbers,
/// and so agree exactly on the order.
const SKEW_MAX: Duration = Duration::from_secs(1);

/// The register's value. Times are on the writer's clock.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Head {
    /// The time of the last change.
    pub(super) written: QueueTime,
    pub(super) tickets: Vec<Ticket>,
    /// The workers that the writer can use for these tickets. Peers leave it no capacity on any others (I19).
    pub(super) workers: WorkerSet,
    /// The virtual times that the writer has computed for these tickets' keys and tenants. All gateways order by the
    /// highest, because their usage accounts can differ briefly.
    pub(super) virtual_times: Vec<(u64, QueueTime)>,
    /// The fingerprints of requests whose clients recently gave up. Each has its [`Ticket::since`], or `None` once a
    /// retry has inherited that place.
    pub(super) abandoned: VecDeque<(u64, Option<QueueTime>)>,
    /// Incremented whenever the first request that needs headroom gets it, so that peers can see the queue move.
    pub(super) moves: u64,
    pub(super) estimates: Estimates,
    /// Unused. Older gateways append their zone, and a register with an unknown field would not decode.
    #[serde(default, skip_serializing_if = "ZoneId::is_unset")]
    pub(super) zone: ZoneId,
}

impl Head {
    /// Decodes a register that has just arrived, and converts its times to the local clock. An unknown format counts as
    /// an empty queue.
    pub(super) fn decode(bytes: &[u8], now: QueueTime) -> Self {
        let mut head: Self = rmp_serde::from_slice(bytes).unwrap_or_default();
        head.tickets.truncate(HEAD_LEN);
        head.virtual_times.truncate(2 * HEAD_LEN);
        head.abandoned.truncate(HEAD_LEN);

        if now.abs_diff(head.written) > SKEW_MAX {
            let skew_us = now.micros_since(head.written);
            let arrivals = head
                .tickets
                .iter_mut()
                .filter(|ticket| !ticket.is_cross_check())
                .map(|ticket| &mut ticket.since);
            let virtual_times = head.virtual_times.iter_mut().map(|(_, time)| time);
            let places = head
                .abandoned
                .iter_mut()
                .filter_map(|(_, since)| since.as_mut());

            for time in arrivals.chain(virtual_times).chain(places) {
                *time = time.shifted_by_micros(skew_us);
            }
        }
        head
    }

    /// Announces that a place was abandoned, or with `None`, that it was inherited.
    pub(super) fn set_abandoned(&mut self, fingerprint: u64, since: Option<QueueTime>) {
        self.abandoned.retain(|(known, _)| *known != fingerprint);
        self.abandoned.truncate(HEAD_LEN - 1);
        self.abandoned.push_front((fingerprint, since));
    }
}

/// A set of workers, as a sorted list of their truncated ID hashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WorkerSet {
    Only(Vec<u32>),
    AllExcept(Vec<u32>),
}

impl WorkerSet {
    /// Builds a compact set from each worker's ID hash and whether that worker is a member.
    pub(crate) fn new(workers: impl Iterator<Item = (u64, bool)>) -> Self {
        let mut members = Vec::new();
        let mut others = Vec::new();
        for (id_hash, is_member) in workers {
            let list = if is_member { &mut members } else { &mut others };
            list.push(id_hash as u32);
        }

        if members.len() <= others.len().clamp(SHORT_LIST, WORKERS_MAX) {
            members.sort_unstable();
            Self::Only(members)
        } else {
            others.truncate(WORKERS_MAX);
            others.sort_unstable();
            Self::AllExcept(others)
        }
    }

    pub(super) fn contains(&self, id_hash: u64) -> bool {
        match self {
            Self::Only(members) => members.binary_search(&(id_hash as u32)).is_ok(),
            Self::AllExcept(others) => others.binary_search(&(id_hash as u32)).is_err(),
        }
    }
}

impl Default for WorkerSet {
    fn default() -> Self {
        Self::Only(Vec::new())
    }
}
