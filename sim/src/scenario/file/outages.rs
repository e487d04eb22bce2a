//! Combines the downtimes from all faults into stop and restart events for gateways and workers.
//!
//! A process stays down as long as any fault keeps it down. Overlapping outages are merged, so that the end of a short
//! fault does not restart a process in the middle of a longer one.

use std::collections::BTreeMap;
use std::ops::Range;

use super::targets::Role;
use crate::scenario::{Event, Fault};

/// A period during which one process is down.
#[derive(Clone, Debug)]
pub(super) struct Outage {
    pub(super) during_ms: Range<u64>,
    /// Whether a gateway shuts down gracefully. Workers are always killed.
    pub(super) is_graceful: bool,
}

/// The outages from all faults, keyed by process role and number.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<(Role, usize), Vec<Outage>>);

impl Outages {
    pub(super) fn add(&mut self, role: Role, number: usize, outage: Outage) {
        self.0.entry((role, number)).or_default().push(outage);
    }

    /// Returns the events that stop and restart the processes. Each process's events are in chronological order.
    pub(super) fn into_events(self) -> Vec<Event> {
        let mut events = Vec::new();
        let mut workers_by_window = BTreeMap::<(u64, u64), Vec<usize>>::new();
        for ((role, number), outages) in self.0 {
            for outage in merge_overlapping(outages) {
                let window = (outage.during_ms.start, outage.during_ms.end);
                match role {
                    Role::Gateway => events.extend(gateway_events(number, &outage)),
                    Role::Worker => workers_by_window.entry(window).or_default().push(number),
                }
            }
        }

        // Consecutively numbered workers with the same downtime share one event.
        for ((at_ms, end_ms), workers) in workers_by_window {
            for range in workers.chunk_by(|worker, next| worker + 1 == *next) {
                let fault = Fault::WorkersDown {
                    worker: range[0],
                    count: range.len(),
                    for_ms: end_ms - at_ms,
                };
                events.push(Event { at_ms, fault });
            }
        }
        events
    }
}

/// Merges one process's overlapping or adjacent outages. The earliest one determines how the process stops.
fn merge_overlapping(mut outages: Vec<Outage>) -> Vec<Outage> {
    outages.sort_by_key(|outage| outage.during_ms.start);
    outages.dedup_by(|later, earlier| {
        let overlaps = later.during_ms.start <= earlier.during_ms.end;
        if overlaps {
            earlier.during_ms.end = earlier.during_ms.end.max(later.during_ms.end);
        }
        overlaps
    });
    outages
}

/// Returns the events that stop a gateway and restart it.
fn gateway_events(node: usize, outage: &Outage) -> [Event; 2] {
    let stop = Fault::stop(node, outage.is_graceful);
    let Range { start, end } = outage.during_ms;
    [(start, stop), (end, Fault::Restart { node })].map(|(at_ms, fault)| Event { at_ms, fault })
}
