//! A [`Finding`] is a problem that is visible in one snapshot. [`super::tracker`] turns it into an incident if it
//! persists.
//!
//! - [`links`] detects network problems.
//! - [`replicas`] detects problems with individual gateways.
//! - [`settings`] detects configuration drift between gateways.
//! - [`clashes`] detects worker IDs that are used in several zones.
//! - [`reported`] merges the problems that each gateway detected locally.
//! - [`symptoms`] detects traffic that has begun to fail, with the help of [`surges`] and [`baseline`].
//! - [`history`] compares pools and workers with their own past.
//! - [`pool_sizes`] detects workers that have left a busy pool for an idle one.
//! - [`cache_hits`] compares the engines' cache hits with the predicted ones.
//! - [`latency`] explains why requests are slow.

pub(super) mod baseline;
pub(super) mod cache_hits;
pub(super) mod clashes;
pub(super) mod history;
pub(super) mod latency;
pub(super) mod links;
pub(super) mod pool_sizes;
pub(super) mod replicas;
pub(super) mod reported;
pub(super) mod settings;
pub(super) mod surges;
pub(super) mod symptoms;

use std::collections::BTreeSet;

use super::changes::KEYS_SETTING;
use super::incident::{Incident, OUT_OF_SYNC_EFFECT, Text};
use super::incident_kind::IncidentKind;
use super::reports::Reporter;
use super::text::{list, plural};

/// The time within which peers take over a silent gateway's KV event subscriptions.
const TAKEOVER_MS: u64 = 30_000;

/// A problem that is visible in one snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) kind: IncidentKind,
    /// Identifies the same problem across consecutive snapshots.
    pub(super) dedup_key: String,
    /// What the problem is about, such as a model or a setting. May be empty.
    pub(super) subject: String,
    /// The affected gateways, workers or models, for display.
    pub(super) location: String,
    /// How long the problem is known to have lasted.
    pub(super) duration_ms: u64,
    pub(super) text: Text,
    /// Whether the problem fails enough requests to change the serving verdict.
    pub(super) fails_requests: bool,
    /// Whether this problem results from predicted cache hits that miss, rather than explaining them.
    is_due_to_mispredictions: bool,
    /// The IDs of all affected workers. Empty if they are not all known.
    pub(super) workers: Vec<String>,
    /// The names of the independent faults that this finding combines, if any. It only becomes an incident if one of
    /// them persists.
    pub(super) parts: BTreeSet<String>,
    /// The paths that a cut has severed, or those on which gateways fail to reach workers. Empty without zones.
    pub(super) failed_paths: BTreeSet<ZonePath>,
}

/// The network path from the gateways of one zone to another zone, or to their own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ZonePath {
    /// `None` for gateways without a zone.
    from: Option<String>,
    to: String,
}

impl ZonePath {
    pub(super) fn new(from: Option<&str>, to: &str) -> Self {
        Self {
            from: from.map(str::to_owned),
            to: to.to_owned(),
        }
    }
}

impl Finding {
    fn new(kind: IncidentKind, subject: &str, location: String, text: Text) -> Self {
        Self {
            kind,
            dedup_key: format!("{} {subject}", kind.name()),
            subject: subject.to_owned(),
            location,
            duration_ms: 0,
            fails_requests: kind.fails_requests(),
            is_due_to_mispredictions: false,
            workers: Vec::new(),
            parts: BTreeSet::new(),
            failed_paths: BTreeSet::new(),
            text,
        }
    }

    const fn with_duration(mut self, duration_ms: u64) -> Self {
        self.duration_ms = duration_ms;
        self
    }

    /// Returns whether this finding applies to a model. An empty subject stands for all models.
    pub(super) fn affects(&self, model: &str) -> bool {
        self.subject.is_empty() || self.subject == model
    }

    /// Returns whether `other` is merely a symptom of this finding, and should be hidden. This is the equivalent of an
    /// inhibition rule in Alertmanager.
    pub(super) fn explains(&self, other: &Self) -> bool {
        use IncidentKind::{
            CacheMisses, CrashLoop, DiscoveryFailed, EventsUnread, GatewaySilent, KeysMissing,
            Lagging, MeshFull, NoSeed, NoWorker, Overload, PairCut, Partition, PredictionsWrong,
            Refused, RequestsFailing, SeedUnreachable, SelfCheckFailed, SettingsDiffer,
            TenantFailing, WorkerDisputed, WorkerDown, WorkerFailing, WorkerStalled,
        };

        let is_same_pool = self.affects(&other.subject);
        match (self.kind, other.kind) {
            (NoWorker, RequestsFailing | Overload | TenantFailing | WorkerDown | WorkerStalled) => {
                is_same_pool
            }
            (CrashLoop, WorkerDown | WorkerFailing) => {
                !other.workers.is_empty()
                    && other.workers.iter().all(|id| self.workers.contains(id))
            }
            // Routers also notice that two engines answer, but a clash between zones names the cause.
            (WorkerDisputed, WorkerDisputed) => {
                self.subject == clashes::SUBJECT
                    && other.subject != clashes::SUBJECT
                    && other.workers.iter().all(|id| self.workers.contains(id))
            }
            // When a gateway has no workers at all, that incident already quotes the discovery error.
            (NoWorker, DiscoveryFailed) => self.subject.is_empty(),
            (KeysMissing, SettingsDiffer) => other.subject == KEYS_SETTING,
            // A gateway that is denied entry to the mesh looks isolated.
            (Refused, NoSeed) | (MeshFull, NoSeed | Partition | GatewaySilent | PairCut) => true,
            // The address of a gateway that is known to be unreachable does not answer either.
            (Partition | GatewaySilent | PairCut, SeedUnreachable) => true,
            // Workers that only look down from the other side of a cut are probably running.
            (Partition | GatewaySilent | PairCut, WorkerDown) => {
                !other.failed_paths.is_empty() && other.failed_paths.is_subset(&self.failed_paths)
            }
            // One gateway may notice mispredicted cache hits before its self-check fails like those of its peers.
            (SelfCheckFailed, PredictionsWrong) => self.subject == other.subject,
            (IncidentKind::CacheHitsLost, PredictionsWrong) => is_same_pool,
            // A prompt can be evicted while its request waits in the engine.
            (Overload | CacheMisses, PredictionsWrong) => {
                is_same_pool && !self.is_due_to_mispredictions
            }
            // These problems can last for days while the connected gateways replicate and receive KV events as usual.
            (SettingsDiffer | SeedUnreachable, _) | (Refused, EventsUnread) => false,
            (GatewaySilent, EventsUnread) => self.duration_ms < TAKEOVER_MS,
            // Any other mesh problem can keep replicas from converging, or cut off the gateways that receive KV events.
            (kind, Lagging | EventsUnread) => kind.verdict().is_some(),
            _ => false,
        }
    }

    /// Converts the finding to an incident that started at `since_ms`.
    pub(super) fn to_incident(&self, since_ms: u64) -> Incident {
        Incident {
            kind: self.kind.name().to_owned(),
            severity: self.kind.severity(),
            is_about_mesh: self.kind.is_about_mesh(),
            summary: self.text.summary.clone(),
            location: self.location.clone(),
            since_ms,
            effect: self.text.effect.clone(),
            action: self.text.action.clone(),
            changes: Vec::new(),
        }
    }

    /// Describes the workers whose KV events no gateway receives. Returns `None` if there are none.
    pub(super) fn unread_events(workers: &[String]) -> Option<Self> {
        if workers.is_empty() {
            return None;
        }

        let count = workers.len();
        let subject_and_verb = plural(count, "worker publishes", "workers publish");
        let text = Text::new(
            format!("{count} {subject_and_verb} KV events that no gateway receives"),
            "No requests fail. Evictions on these workers can only be estimated.",
            "Check the workers' `events` setting, and whether the gateways can reach that port.",
        );
        Some(Self::new(
            IncidentKind::EventsUnread,
            "",
            list(workers),
            text,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_problems_of_the_mesh_do_not_hide_unread_events() {
        let of = |kind| Finding::new(kind, "", String::new(), Text::new("", "", ""));
        let unread = of(IncidentKind::EventsUnread);
        assert!(of(IncidentKind::Partition).explains(&unread));
        assert!(!of(IncidentKind::Refused).explains(&unread));
        let silent = |ms| of(IncidentKind::GatewaySilent).with_duration(ms);
        assert!(silent(5_000).explains(&unread) && !silent(60_000).explains(&unread));
        assert!(!of(IncidentKind::SeedUnreachable).explains(&unread));
        assert!(!of(IncidentKind::SettingsDiffer).explains(&unread));
        assert!(!of(IncidentKind::SettingsDiffer).explains(&of(IncidentKind::Lagging)));
    }
}
