//! Detects worker IDs that different gateways place in different zones.
//!
//! The mesh identifies a worker by its ID alone, so two such workers would share their coverage and their load. If a
//! worker has no zone, only its engine's boot ID can reveal a clash. Each gateway's router checks that by itself.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, Text};
use crate::incident_kind::IncidentKind;
use crate::results::worker_lists::WorkerLists;
use crate::text::{list, plural};

/// The subject that distinguishes this finding from the disputes that routers report.
pub(super) const SUBJECT: &str = "zones";

/// Returns a finding if any worker ID occurs in several zones.
pub(crate) fn finding(lists: &WorkerLists) -> Option<Finding> {
    let mut zones_by_id: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for listing in lists.listings() {
        if let Some(zone) = &listing.entry.zone {
            let zones = zones_by_id.entry(&listing.entry.id).or_default();
            zones.insert(zone);
        }
    }
    zones_by_id.retain(|_, zones| zones.len() > 1);
    if zones_by_id.is_empty() {
        return None;
    }

    let count = zones_by_id.len();
    let subject_and_verb = plural(count, "worker ID is", "worker IDs are");
    let text = Text::new(
        format!("{count} {subject_and_verb} used in more than one zone"),
        "Gateways take these workers for one, and mix up their caches, load and health.",
        "Give each worker an ID that no other zone uses. If it is one worker, give it the same `zone` on every gateway.",
    );

    let mut clashes = Vec::new();
    for (id, zones) in &zones_by_id {
        let zones: Vec<&str> = zones.iter().copied().collect();
        clashes.push(format!("{id} (in {})", list(&zones)));
    }
    let mut finding = Finding::new(IncidentKind::WorkerDisputed, SUBJECT, list(&clashes), text);
    finding.workers = zones_by_id.into_keys().map(str::to_owned).collect();
    Some(finding)
}
