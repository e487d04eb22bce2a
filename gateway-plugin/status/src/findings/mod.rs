//! [`Finding`]: a problem that one snapshot shows. [`super::tracker`] decides when it is an incident.
//!
//! [`links`] finds the problems of the network, [`replicas`] those of single gateways, [`settings`] differences between
//! gateways, and [`reported`] merges what each gateway has found by itself. [`failures`] and [`latency`] judge what
//! clients experience.

pub(super) mod failures;
pub(super) mod latency;
pub(super) mod links;
pub(super) mod replicas;
pub(super) mod reported;
pub(super) mod settings;

use super::incident::{Incident, SEPARATE, Text};
use super::incident_kind::IncidentKind;
use super::reports::Reporter;
use super::text::{list, plural};

/// Time after which the other gateways read the KV events that a silent one has read, in milliseconds.
const TAKEN_OVER_MS: u64 = 30_000;

/// A problem in one snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) kind: IncidentKind,
    /// Findings with equal keys in successive snapshots are the same problem.
    pub(super) key: String,
    /// What it is about, such as a model; can be empty.
    pub(super) subject: String,
    pub(super) location: String,
    /// Milliseconds for which it is known to have lasted.
    pub(super) for_ms: u64,
    pub(super) text: Text,
}

impl Finding {
    fn new(kind: IncidentKind, subject: &str, location: String, text: Text) -> Self {
        Self {
            kind,
            key: format!("{} {subject}", kind.name()),
            subject: subject.to_owned(),
            location,
            for_ms: 0,
            text,
        }
    }

    const fn lasting(mut self, for_ms: u64) -> Self {
        self.for_ms = for_ms;
        self
    }

    /// Returns whether `other` is only a consequence of this finding.
    pub(super) fn explains(&self, other: &Self) -> bool {
        use IncidentKind::{
            CacheMisses, DiscoveryFailed, EventsUnread, GatewaySilent, Lagging, MeshFull, NoSeed,
            NoWorker, Overload, PairCut, Partition, PredictionsWrong, Refused, RequestsFailing,
            SelfCheckFailed, SettingsDiffer, WorkerDown, WorkerStalled,
        };
        let is_same_pool = self.subject == other.subject || self.subject.is_empty();
        match (self.kind, other.kind) {
            (NoWorker, RequestsFailing | Overload | WorkerDown | WorkerStalled) => is_same_pool,
            // The text of a gateway without any worker names the failed lookup.
            (NoWorker, DiscoveryFailed) => self.subject.is_empty(),
            (Refused, NoSeed) | (MeshFull, NoSeed | Partition | GatewaySilent | PairCut) => true,
            // A gateway can notice wrong predictions before its own check has failed.
            (SelfCheckFailed, PredictionsWrong) => self.subject == other.subject,
            // A prompt can be evicted while its request waits in the engine.
            (Overload | CacheMisses, PredictionsWrong) => is_same_pool,
            // These can last for days, while the linked gateways replicate and read events as usual.
            (SettingsDiffer, _) | (Refused, EventsUnread) => false,
            (GatewaySilent, EventsUnread) => self.for_ms < TAKEN_OVER_MS,
            // Replicas cannot become equal before the mesh works, and the subscribers of a feed can be on the other
            // side.
            (kind, Lagging | EventsUnread) => kind.verdict().is_some(),
            _ => false,
        }
    }

    /// Returns the incident.
    pub(super) fn incident(&self, since_ms: u64) -> Incident {
        let Text {
            what,
            effect,
            action,
        } = self.text.clone();
        Incident {
            kind: self.kind.name().to_owned(),
            severity: self.kind.severity(),
            what,
            location: self.location.clone(),
            since_ms,
            effect,
            action,
        }
    }

    /// Describes workers whose events no gateway receives; `None` if there are none.
    pub(super) fn of_unread(workers: &[String]) -> Option<Self> {
        let count = workers.len();
        let publish = plural(count, "worker publishes", "workers publish");
        let text = Text::new(
            format!("{count} {publish} KV events that no gateway receives"),
            "This fails no request. Evictions at these workers are only estimated.",
            "Check the setting `events` of the workers, and whether the gateways can reach that port.",
        );
        let location = list(workers);
        (count > 0).then(|| Self::new(IncidentKind::EventsUnread, "", location, text))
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
        let silent = |ms| of(IncidentKind::GatewaySilent).lasting(ms);
        assert!(silent(5_000).explains(&unread) && !silent(60_000).explains(&unread));
        assert!(!of(IncidentKind::SettingsDiffer).explains(&unread));
        assert!(!of(IncidentKind::SettingsDiffer).explains(&of(IncidentKind::Lagging)));
    }
}
