//! [`Head`]: the register in which a gateway publishes its part of a pool's queue.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::lines::Ticket;
use crate::scheduler::working_set::Estimates;

/// Length of each list.
pub(super) const HEAD_LEN: usize = 16;
/// Difference between two clocks, including the delay of the link, from which times are converted, in microseconds.
/// Below it, all gateways compare the same numbers, and so find the same order.
const SKEW_US_MAX: u64 = 1_000_000;

/// The value of the register, in MessagePack.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Head {
    /// Time of the last change.
    pub(super) written: i64,
    /// The first requests of the gateway.
    pub(super) tickets: Vec<Ticket>,
    /// Their tenants' virtual times. All gateways order by these, because their accounts differ a little.
    pub(super) virtual_times: Vec<(u64, i64)>,
    /// The fingerprints of the last requests whose clients have given up, each with its [`Ticket::since`], or with
    /// `None` if a retry has inherited that place there.
    pub(super) abandoned: VecDeque<(u64, Option<i64>)>,
    /// Counts the requests that have got room there in their order.
    pub(super) moves: u64,
    pub(super) estimates: Estimates,
}

impl Head {
    /// Decodes a register that has just arrived. A gateway that writes another format counts as having no queue.
    pub(super) fn decode(bytes: &[u8], now: i64) -> Self {
        let mut head: Self = rmp_serde::from_slice(bytes).unwrap_or_default();
        let skew = now.saturating_sub(head.written);
        if skew.unsigned_abs() > SKEW_US_MAX {
            let abandoned = head.abandoned.iter_mut().filter_map(|(_, at)| at.as_mut());
            let listed = head
                .virtual_times
                .iter_mut()
                .map(|(_, at)| at)
                .chain(abandoned);
            for at in head
                .tickets
                .iter_mut()
                .map(|it| &mut it.since)
                .chain(listed)
            {
                *at = at.saturating_add(skew);
            }
        }
        head
    }
}

/// Adds an entry to a list. It replaces the one with the same key, or else the oldest one.
pub(super) fn remember<T>(list: &mut VecDeque<(u64, T)>, key: u64, at: T) {
    list.retain(|(known, _)| *known != key);
    list.truncate(HEAD_LEN - 1);
    list.push_front((key, at));
}
