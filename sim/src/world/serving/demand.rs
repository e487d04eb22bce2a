//! [`Demand`]: what the clients ask of the engines, and what they get. The checks of waiting times and fair shares
//! (I16) judge the gateways by it.
//!
//! Nothing here reads a router's estimates or its reasons for a wait, because those could be the bug.

use std::collections::{BTreeMap, BTreeSet};

use super::clients::Clients;
use super::requests::InFlight;
use crate::check::invariants::Violation;
use crate::check::invariants::i16_cache_room::{CacheSize, CacheUse};
use crate::check::invariants::i16_fair_shares::{Attempt, FairShares};
use crate::workload::{ClientPlan, RequestForm};

/// The use of each engine's cache, and the service of each tenant.
#[derive(Default)]
pub(super) struct Demand {
    caches: BTreeMap<usize, CacheUse>,
    /// Whether any request has continued a conversation or had a cache hit.
    has_reuse: bool,
    /// The tokens of the largest waiting request for each model.
    largest_waiting: BTreeMap<String, u64>,
    shares: BTreeMap<Class, FairShares>,
}

/// Identifies the tenants that must get equal shares.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    model: String,
    priority_min: Option<i32>,
}

impl Class {
    pub(super) fn of(client: &ClientPlan) -> Self {
        Self {
            model: client.model.clone(),
            priority_min: client.priority_min,
        }
    }
}

impl Demand {
    pub(super) const fn has_reuse(&self) -> bool {
        self.has_reuse
    }

    /// Records the cache use of the running requests, and the size of the waiting ones.
    pub(super) fn record_requests(
        &mut self,
        in_flight: &BTreeMap<usize, InFlight>,
        clients: &Clients,
        now_us: u64,
    ) {
        self.largest_waiting.clear();

        for request in in_flight.values() {
            if request.worker.is_some() {
                self.record_cache_use(request, clients, now_us);
            } else if request.is_waiting() {
                let model = clients.plan(&request.sent).model.clone();
                let largest = self.largest_waiting.entry(model).or_default();
                *largest = apparent_tokens(request, clients).max(*largest);
            }
        }
    }

    fn record_cache_use(&mut self, request: &InFlight, clients: &Clients, now_us: u64) {
        let served = &clients.served[request.sent.served];
        let Some(worker) = served.worker else { return };
        self.has_reuse |= served.is_followup || served.cached_tokens > 0;

        let sequences = clients.plan(&request.sent).form.actual_sequences();
        let tokens = u64::from(sequences) * u64::from(served.prompt_tokens + served.output_tokens);
        let cache = self.caches.entry(worker).or_default();
        cache.record(request.sent.session, tokens, now_us);
    }

    /// Measures the live conversations in a worker's cache.
    pub(super) fn measure_cache(&mut self, worker: usize, mut size: CacheSize, now_us: u64) {
        if !self.has_reuse {
            size.refill_us = 0;
        }
        self.caches.entry(worker).or_default().measure(size, now_us);
    }

    /// Returns whether a worker's cache clearly has room for any request that waits for its `model`. The largest one
    /// counts, because the gateways may save up the room for it, so that smaller requests cannot starve it.
    pub(super) fn has_cache_room(&self, worker: usize, model: &str) -> bool {
        let tokens = self.largest_waiting.get(model).copied().unwrap_or(0);
        let cache = self.caches.get(&worker);
        cache.is_some_and(|cache| cache.has_room_for(tokens))
    }

    /// Records the backlogged tenants of each class. Shares are only compared for the `fair_models`. Returns whether any
    /// two tenants are being compared.
    pub(super) fn record_backlogs(
        &mut self,
        backlogs: &BTreeMap<Class, BTreeSet<u64>>,
        fair_models: &BTreeSet<String>,
        now_us: u64,
    ) -> bool {
        let no_tenants = BTreeSet::new();
        for (class, shares) in &mut self.shares {
            if fair_models.contains(&class.model) {
                shares.set_backlogged(backlogs.get(class).unwrap_or(&no_tenants), now_us);
            } else {
                shares.suspend();
            }
        }

        self.shares.values().any(|shares| shares.is_active(now_us))
    }

    /// Checks that a request that has just got a worker does not take another tenant's share.
    pub(super) fn check_start(
        &mut self,
        started: &InFlight,
        in_flight: &BTreeMap<usize, InFlight>,
        clients: &Clients,
        now_us: u64,
    ) -> Option<Violation> {
        let running = |tenant| {
            let requests = in_flight.values();
            requests
                .filter(|request| request.sent.request.tenant == tenant && request.worker.is_some())
                .map(|request| service(request, clients))
                .sum()
        };

        let class = Class::of(clients.plan(&started.sent));
        let shares = self.shares.entry(class).or_default();
        let shortfall = shares.check_start(started.sent.request.tenant, running, now_us)?;

        let mut requests = in_flight.values().map(|request| &request.sent);
        let victim = requests.find(|sent| sent.request.tenant == shortfall.tenant)?;
        Some(shortfall.to_violation(
            &clients.tenant_label(victim),
            &clients.tenant_label(&started.sent),
        ))
    }

    /// Records a request that has ended. It was not served if it was still waiting, or if no router accepted it.
    pub(super) fn record_end(&mut self, request: &InFlight, clients: &Clients, now_us: u64) {
        if request.exchange.is_none() || request.is_waiting() {
            return;
        }
        self.record_cache_use(request, clients, now_us);

        let attempt = Attempt {
            tenant: request.sent.request.tenant,
            service: service(request, clients),
            started_us: request.granted_us,
            is_completed: clients.served[request.sent.served].completed_us.is_some(),
        };
        let class = Class::of(clients.plan(&request.sent));
        let shares = self.shares.entry(class).or_default();
        shares.record(attempt, now_us);
    }
}

/// Returns a request's uncached prompt tokens and output tokens, divided by its tenant's weight.
fn service(request: &InFlight, clients: &Clients) -> f64 {
    let client = clients.plan(&request.sent);
    let served = &clients.served[request.sent.served];

    let uncached_tokens = served.prompt_tokens.saturating_sub(served.cached_tokens);
    f64::from(uncached_tokens + served.output_tokens) / client.weight.unwrap_or(1.0)
}

/// Returns how many tokens a request can seem to have. A byte of text is at most one token.
fn apparent_tokens(request: &InFlight, clients: &Clients) -> u64 {
    let ignored_bytes = if let RequestForm::IgnoredText(bytes) = clients.plan(&request.sent).form {
        u64::from(bytes)
    } else {
        0
    };
    u64::from(request.job.prompt_tokens() + request.job.output_tokens()) + ignored_bytes
}
