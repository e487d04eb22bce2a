//! [`AdapterLoad`]: this gateway's requests at one worker, by LoRA adapter.
//!
//! Only recent vLLM versions report how many requests they defer. For other engines, these counts show which requests
//! can be deferred: neither those for the base model, nor those for an adapter that is already generating.

use std::collections::BTreeMap;

use covey_crdt::id::ModelName;

use crate::engine::{Deferred, Requests};

/// The sequences in flight for each adapter that has any.
#[derive(Debug, Default)]
pub(crate) struct AdapterLoad(BTreeMap<ModelName, Sequences>);

#[derive(Debug, Default)]
struct Sequences {
    in_flight: u32,
    /// The sequences in flight that have had their first token.
    started: u32,
}

impl AdapterLoad {
    pub(crate) fn add(&mut self, adapter: &ModelName, sequences: u32) {
        self.0.entry(adapter.clone()).or_default().in_flight += sequences;
    }

    pub(crate) fn mark_started(&mut self, adapter: &ModelName, sequences: u32) {
        self.sequences(adapter).started += sequences;
    }

    pub(crate) fn remove(&mut self, adapter: &ModelName, sequences: u32, have_started: bool) {
        let counts = self.sequences(adapter);
        counts.in_flight -= sequences;
        if have_started {
            counts.started -= sequences;
        }

        if counts.in_flight == 0 {
            self.0.remove(adapter);
        }
    }

    /// Returns how many of the engine's waiting requests are deferred. This gateway has sent it `own_requests` in total.
    ///
    /// In doubt, a request counts as deferred. Overestimating moves a queue from the gateway into the engine, whereas
    /// underestimating blocks requests that the engine could start.
    pub(crate) fn deferred(&self, reported: Requests, own_requests: u32) -> u32 {
        let idle_adapters = self.0.values().filter(|counts| counts.started == 0);
        let own_candidates: u32 = idle_adapters.map(|counts| counts.in_flight).sum();

        let deferred = match reported.deferred {
            Deferred::Exactly(count) => count,
            Deferred::AtAdapterLimit => {
                let foreign_requests = reported.all().saturating_sub(own_requests);
                own_candidates.saturating_add(foreign_requests)
            }
            Deferred::Unknown if self.0.len() > 1 => own_candidates,
            Deferred::Unknown => 0,
        };
        deferred.min(reported.waiting)
    }

    fn sequences(&mut self, adapter: &ModelName) -> &mut Sequences {
        self.0.get_mut(adapter).expect("the request was added")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_deferred_request_does_not_hide_a_queue_for_capacity() {
        let [running, blocked] = ["x", "y"].map(|name| ModelName::new(name).expect("a valid name"));

        for deferred in [Deferred::AtAdapterLimit, Deferred::Unknown] {
            let reported = Requests {
                running: 16,
                waiting: 84,
                deferred,
            };
            let mut load = AdapterLoad::default();
            load.add(&running, 50);
            load.mark_started(&running, 16);
            load.add(&blocked, 1);
            assert_eq!(load.deferred(reported, 100), 1);

            load.remove(&blocked, 1, false);
            assert_eq!(load.deferred(reported, 100), 0);
        }
    }
}
