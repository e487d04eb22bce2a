//! [`Outages`]: the times in which gateways and workers are down.
//!
//! Upholds: a process is down while any fault keeps it down. The end of a short fault does not start it during a longer
//! one.

use std::collections::BTreeMap;
use std::ops::Range;

use super::targets::Role;
use crate::scenario::{Event, Fault};

/// A time in which one process is down.
#[derive(Clone, Debug)]
pub(super) struct Outage {
    pub(super) during_ms: Range<u64>,
    /// Whether a gateway shuts down gracefully. Workers are always killed.
    pub(super) is_graceful: bool,
}

/// The outages of all faults, by the role and number of their process.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<(Role, usize), Vec<Outage>>);

impl Outages {
    pub(super) fn add(&mut self, role: Role, number: usize, outage: Outage) {
        self.0.entry((role, number)).or_default().push(outage);
    }

    /// Returns the events that stop and start the processes. Those of one process are in the order of their times.
    pub(super) fn into_events(self) -> Vec<Event> {
        let mut events = Vec::new();
        let mut workers = BTreeMap::<(u64, u64), Vec<usize>>::new();
        for ((role, number), outages) in self.0 {
            for outage in merged(outages) {
                let Range { start, end } = outage.during_ms;
                match role {
                    Role::Gateway => events.extend(gateway_events(number, &outage)),
                    Role::Worker => workers.entry((start, end)).or_default().push(number),
                }
            }
        }
        for ((at_ms, to_ms), numbers) in workers {
            for run in numbers.chunk_by(|one, next| one + 1 == *next) {
                let fault = Fault::WorkersDown {
                    worker: run[0],
                    count: run.len(),
                    for_ms: to_ms - at_ms,
                };
                events.push(Event { at_ms, fault });
            }
        }
        events
    }
}

/// Joins the outages of one process that overlap or touch. The earliest one determines how the process stops.
fn merged(mut outages: Vec<Outage>) -> Vec<Outage> {
    outages.sort_by_key(|outage| outage.during_ms.start);
    outages.dedup_by(|later, earlier| {
        let is_joined = later.during_ms.start <= earlier.during_ms.end;
        if is_joined {
            earlier.during_ms.end = earlier.during_ms.end.max(later.during_ms.end);
        }
        is_joined
    });
    outages
}

fn gateway_events(node: usize, outage: &Outage) -> [Event; 2] {
    let stop = if outage.is_graceful {
        Fault::Leave { node }
    } else {
        Fault::Crash { node }
    };
    let Range { start, end } = outage.during_ms;
    [(start, stop), (end, Fault::Restart { node })].map(|(at_ms, fault)| Event { at_ms, fault })
}
