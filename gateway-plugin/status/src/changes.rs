//! [`ChangeLog`] remembers restarts and reloads, so that an incident can show what preceded it.

use std::collections::{BTreeMap, VecDeque};

use smol_str::SmolStr;

use crate::GatewayView;
use crate::incident::Change;
use crate::reports::Reporter;
use crate::text::{list, plural};

/// How long before an incident a change can be its cause. Large models take this long to load.
const RELEVANT_MS: u64 = 600_000;
/// A change can be noticed this long after its first effects.
pub(crate) const NOTICE_MS: u64 = 15_000;
/// Changes of one kind within this time form one entry, so that a rollout does not fill the log.
const MERGE_MS: u64 = 15_000;
const ENTRIES_MAX: usize = 256;
/// The maximum number of changes that an incident shows.
const SHOWN_MAX: usize = 5;
/// The shared setting that summarizes the API keys and their limits.
pub const KEYS_SETTING: &str = "keys";
/// The value of [`KEYS_SETTING`] on a gateway that has no keys.
pub const NO_KEYS: &str = "none";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    WorkerRestarted,
    WorkerAdded,
    GatewayStarted,
    GatewayReloaded,
    KeysChanged,
}

/// The latest changes to workers and gateways. Times are on the assessor's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    entries: VecDeque<Entry>,
    /// Each gateway's replica ID, which is new after every start.
    replica_ids: BTreeMap<String, String>,
    /// The different summaries of API keys that the gateways last reported.
    key_summaries: Vec<SmolStr>,
}

#[derive(Debug)]
struct Entry {
    at_ms: u64,
    kind: ChangeKind,
    /// The affected pool, or `None` if any pool may be affected.
    pool: Option<String>,
    /// The workers or gateways, while more can be merged into the entry.
    names: Vec<String>,
    /// The description that replaces the names afterwards. Otherwise, the log would keep every worker of the last hour.
    final_text: Option<String>,
}

impl ChangeLog {
    /// Records a change to the worker or gateway `name`.
    pub(crate) fn record(&mut self, kind: ChangeKind, pool: Option<&str>, name: &str, now_ms: u64) {
        let mut recent = self
            .entries
            .iter_mut()
            .rev()
            .take_while(|entry| now_ms - entry.at_ms < MERGE_MS);
        if let Some(entry) =
            recent.find(|entry| entry.kind == kind && entry.pool.as_deref() == pool)
        {
            if entry.names.iter().all(|known| known != name) {
                entry.names.push(name.to_owned());
            }
            return;
        }

        for entry in &mut self.entries {
            if entry.final_text.is_none() && now_ms - entry.at_ms >= MERGE_MS {
                entry.final_text = Some(entry.describe());
                entry.names = Vec::new();
            }
        }

        if self.entries.len() == ENTRIES_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back(Entry {
            at_ms: now_ms,
            kind,
            pool: pool.map(str::to_owned),
            names: vec![name.to_owned()],
            final_text: None,
        });
    }

    /// Records the gateways that have started or changed their API keys since the previous call.
    pub(crate) fn observe_gateways(
        &mut self,
        gateways: &[GatewayView],
        reporters: &[Reporter<'_>],
        now_ms: u64,
    ) {
        let previous_ids = std::mem::take(&mut self.replica_ids);
        for gateway in gateways {
            // To a gateway that has just started, all its peers are new.
            let is_newcomer = gateway.me || now_ms > NOTICE_MS;
            if is_newcomer && previous_ids.get(&gateway.name) != Some(&gateway.replica_id) {
                self.record(ChangeKind::GatewayStarted, None, &gateway.name, now_ms);
            }
            self.replica_ids
                .insert(gateway.name.clone(), gateway.replica_id.clone());
        }

        let previous_summaries = std::mem::take(&mut self.key_summaries);
        for reporter in reporters {
            let settings = &reporter.stats.settings;
            let Some((_, summary)) = settings.iter().find(|(name, _)| name == KEYS_SETTING) else {
                continue;
            };

            if !previous_summaries.is_empty() && !previous_summaries.contains(summary) {
                self.record(ChangeKind::KeysChanged, None, reporter.name, now_ms);
            }
            self.key_summaries.push(summary.clone());
        }
    }

    /// Returns whether a change of this kind could have affected a pool shortly before `start_ms`.
    pub(crate) fn preceded(&self, kind: ChangeKind, pool: &str, start_ms: u64) -> bool {
        self.relevant(pool, start_ms)
            .any(|entry| entry.kind == kind)
    }

    /// Describes the last changes before a pool's problem that began at `start_ms`, oldest first. `timestamp` converts
    /// the log's times to those of the snapshot.
    pub(crate) fn before(
        &self,
        pool: &str,
        start_ms: u64,
        timestamp: impl Fn(u64) -> u64,
    ) -> Vec<Change> {
        let latest = self.relevant(pool, start_ms).rev().take(SHOWN_MAX);
        let mut changes: Vec<_> = latest
            .map(|entry| Change {
                t_ms: timestamp(entry.at_ms),
                text: entry.describe(),
            })
            .collect();
        changes.reverse();
        changes
    }

    fn relevant(&self, pool: &str, start_ms: u64) -> impl DoubleEndedIterator<Item = &Entry> {
        let period = start_ms.saturating_sub(RELEVANT_MS)..=start_ms + NOTICE_MS;
        self.entries.iter().filter(move |entry| {
            period.contains(&entry.at_ms) && entry.pool.as_deref().is_none_or(|name| name == pool)
        })
    }
}

impl Entry {
    fn describe(&self) -> String {
        if let Some(text) = &self.final_text {
            return text.clone();
        }

        let names = list(&self.names);
        let workers = plural(self.names.len(), "worker", "workers");
        let gateways = plural(self.names.len(), "gateway", "gateways");

        match self.kind {
            ChangeKind::WorkerRestarted => format!("{workers} {names} restarted"),
            ChangeKind::WorkerAdded => format!("{workers} {names} joined"),
            ChangeKind::GatewayStarted => format!("{gateways} {names} started"),
            ChangeKind::GatewayReloaded => format!("{gateways} {names} reloaded the settings"),
            ChangeKind::KeysChanged => "the API keys or their limits changed".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_churn_leaves_descriptions_but_no_lists_of_names() {
        let mut log = ChangeLog::default();
        for nth in 0..6_000 {
            log.record(ChangeKind::WorkerAdded, None, &format!("w{nth}"), nth * 100);
        }

        let names: usize = log.entries.iter().map(|entry| entry.names.len()).sum();
        assert_eq!(names, 150);

        let first: Vec<_> = (0..150).map(|nth| format!("w{nth}")).collect();
        let text = &log.before("", 0, |ms| ms)[0].text;
        assert_eq!(*text, format!("workers {} joined", list(&first)));
    }
}
