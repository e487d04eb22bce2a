//! [`Ledger`]: the confirmed crashes, replicated as an observed-remove set whose elements expire.
//!
//! Every gateway republishes all records that it knows, so a record outlives the gateway that wrote it. Two copies of a
//! record merge to the greater age, and a cleared copy wins. The order and number of deliveries therefore do not matter
//! (I19). Records carry ages instead of timestamps, so the gateways' clocks need not agree.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::evidence::{AttemptId, Fingerprint, Strike, Weight, is_conclusive};
use crate::mesh::{VALUE_BYTES_MAX, encode};

/// The number of registers over which the records are spread.
const SHARDS: usize = 8;
const RECORDS_PER_SHARD_MAX: usize = 256;
const ROW_BYTES_MAX: usize = 60;
const _: () = assert!(RECORDS_PER_SHARD_MAX * ROW_BYTES_MAX < VALUE_BYTES_MAX);

/// How often the published ages are updated. A gateway that joins in between underestimates them until the next update.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long an expired record is remembered, so that a delayed copy cannot bring it back.
const EXPIRED_RETENTION: Duration = Duration::from_secs(60);

/// The confirmed crashes. All times are measured from the start of the router's clock.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// How long a request stays in quarantine after its last crash.
    pub(super) duration: Duration,
    shards: [Shard; SHARDS],
    next_refresh: Duration,
}

#[derive(Debug, Default)]
struct Shard {
    records: BTreeMap<(Fingerprint, AttemptId), Record>,
    has_changed: bool,
}

/// A record as it is sent to peers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Row {
    strike: Strike,
    age_ms: u64,
    is_cleared: bool,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    row: Row,
    /// When the row had the age that it states.
    received: Duration,
}

impl Ledger {
    pub(super) fn is_empty(&self) -> bool {
        self.shards.iter().all(|shard| shard.records.is_empty())
    }

    /// Records a crash that this gateway has confirmed.
    pub(super) fn add(&mut self, strike: Strike, now: Duration) {
        self.merge(
            &[Row {
                strike,
                age_ms: 0,
                is_cleared: false,
            }],
            now,
        );
    }

    /// Merges a peer's register. A withdrawn or unreadable register changes nothing.
    pub(super) fn receive(&mut self, value: &[u8], now: Duration) {
        let rows: Vec<Row> = rmp_serde::from_slice(value).unwrap_or_default();
        self.merge(&rows, now);
    }

    fn merge(&mut self, rows: &[Row], now: Duration) {
        let mut changed = Vec::new();
        for &row in rows {
            let key = (row.strike.request, row.strike.attempt);
            let incoming = Record { row, received: now };
            let records = &mut self.shards[shard_of(row.strike.request)].records;
            let known = records.entry(key).or_insert_with(|| {
                changed.push(key);
                incoming
            });

            if incoming.age(now) > known.age(now) {
                known.row.age_ms = row.age_ms;
                known.received = now;
            }
            if row.is_cleared && !known.row.is_cleared {
                known.row.is_cleared = true;
                changed.push(key);
            }
        }

        // A record that is evicted at once is no change. Otherwise, full ledgers would answer each other forever.
        for shard in &mut self.shards {
            shard.evict_excess(now);
            shard.has_changed |= changed.iter().any(|key| shard.records.contains_key(key));
        }
    }

    /// Clears the crashes that are known for a request. Later crashes count again.
    pub(super) fn clear(&mut self, request: Fingerprint) {
        let shard = &mut self.shards[shard_of(request)];
        for (_, record) in shard.records.range_mut(keys_of(request)) {
            shard.has_changed |= !record.row.is_cleared;
            record.row.is_cleared = true;
        }
    }

    /// Crashes count for longer than the quarantine lasts, so that a single further crash renews it.
    const fn lifetime(&self) -> Duration {
        self.duration.saturating_mul(2)
    }

    fn records_of(
        &self,
        request: Fingerprint,
        now: Duration,
    ) -> impl Iterator<Item = &Record> + Clone {
        self.shards[shard_of(request)]
            .records
            .range(keys_of(request))
            .map(|(_, record)| record)
            .filter(move |record| !record.row.is_cleared && record.age(now) < self.lifetime())
    }

    /// Returns the crashes that count against a request.
    pub(super) fn strikes(&self, request: Fingerprint, now: Duration) -> Vec<Strike> {
        self.records_of(request, now)
            .map(|record| record.row.strike)
            .collect()
    }

    /// Returns the rest of a request's quarantine, or `None` if the request is not quarantined.
    pub(super) fn remaining(&self, request: Fingerprint, now: Duration) -> Option<Duration> {
        let records = self.records_of(request, now);
        let since_last_crash = records.clone().map(|record| record.age(now)).min()?;
        if !is_conclusive(records.map(|record| &record.row.strike)) {
            return None;
        }
        self.duration.checked_sub(since_last_crash)
    }

    /// Returns the quarantined requests with their remaining times.
    pub(super) fn quarantined(&self, now: Duration) -> BTreeMap<Fingerprint, Duration> {
        self.shards
            .iter()
            .flat_map(Shard::requests_with_trials)
            .filter_map(|request| Some((request, self.remaining(request, now)?)))
            .collect()
    }

    /// Periodically drops expired records, and marks the others for republishing.
    pub(super) fn refresh(&mut self, now: Duration) {
        if now < self.next_refresh {
            return;
        }
        self.next_refresh = now + REFRESH_INTERVAL;

        let age_max = self.lifetime().saturating_add(EXPIRED_RETENTION);
        for shard in &mut self.shards {
            shard.has_changed |= !shard.records.is_empty();
            shard.records.retain(|_, record| record.age(now) < age_max);
        }
    }

    pub(super) fn has_changes(&self) -> bool {
        self.shards.iter().any(|shard| shard.has_changed)
    }

    /// Passes the number and register value of each changed shard to `publish`.
    pub(super) fn publish_changes(
        &mut self,
        now: Duration,
        mut publish: impl FnMut(u64, Option<Arc<[u8]>>),
    ) {
        let lifetime = self.lifetime();
        for (number, shard) in (0..).zip(&mut self.shards) {
            if !std::mem::take(&mut shard.has_changed) {
                continue;
            }

            let rows: Vec<Row> = shard
                .records
                .values()
                .filter(|record| record.age(now) < lifetime)
                .map(|record| Row {
                    age_ms: record.age(now).as_millis() as u64,
                    ..record.row
                })
                .collect();
            publish(number, (!rows.is_empty()).then(|| encode(&rows)));
        }
    }
}

impl Shard {
    fn requests_with_trials(&self) -> BTreeSet<Fingerprint> {
        self.records
            .values()
            .filter(|record| record.row.strike.weight > Weight::Weak)
            .map(|record| record.row.strike.request)
            .collect()
    }

    /// Enforces the size limit. Requests that never failed a trial go first, because each crash adds many of them.
    fn evict_excess(&mut self, now: Duration) {
        if self.records.len() <= RECORDS_PER_SHARD_MAX {
            return;
        }

        let tried = self.requests_with_trials();
        let mut records: Vec<_> = std::mem::take(&mut self.records).into_iter().collect();
        records.sort_by_key(|((request, _), record)| {
            (Reverse(tried.contains(request)), record.age(now))
        });
        self.records
            .extend(records.into_iter().take(RECORDS_PER_SHARD_MAX));
    }
}

impl Record {
    fn age(&self, now: Duration) -> Duration {
        Duration::from_millis(self.row.age_ms) + now.saturating_sub(self.received)
    }
}

const fn shard_of(request: Fingerprint) -> usize {
    request.body_hash as usize % SHARDS
}

const fn keys_of(request: Fingerprint) -> std::ops::RangeInclusive<(Fingerprint, AttemptId)> {
    (request, AttemptId(0))..=(request, AttemptId(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::super::evidence::EngineId;
    use super::*;

    #[test]
    fn a_flood_of_bystanders_fits_the_registers_and_evicts_no_quarantined_request() {
        let strike = |body: u64, attempt: u64, weight| Strike {
            request: Fingerprint {
                tenant: u64::MAX,
                body_hash: !body,
            },
            attempt: AttemptId(!attempt),
            engine: EngineId(u64::MAX),
            process: !attempt as u16,
            weight,
        };
        let mut ledger = Ledger {
            duration: Duration::from_secs(300),
            ..Ledger::default()
        };
        for (attempt, weight) in (0..).zip([Weight::Weak, Weight::Weak, Weight::Strong]) {
            ledger.add(strike(0, attempt, weight), Duration::ZERO);
        }

        for body in 1..3_000 {
            ledger.add(strike(body, body, Weight::Weak), Duration::from_secs(1));
        }

        let now = Duration::from_secs(100);
        assert_eq!(ledger.quarantined(now).len(), 1);
        ledger.publish_changes(now, |_, value| {
            assert!(value.expect("rows").len() <= VALUE_BYTES_MAX)
        });
    }
}
