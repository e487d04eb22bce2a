//! [`Capacity`] combines a worker's concurrency limits with this gateway's reservations.
//!
//! Upholds I18: both are behind one lock, so checking for a free slot and taking it is a single step, even if the
//! schedulers of several pools share the worker.

use covey_crdt::id::ModelName;
use covey_crdt::mutant;
use covey_mesh::input::Load;

use super::concurrency_limit::{ConcurrencyLimit, DelayLimit, Gauges, SCRAPE_VALIDITY, most_of};
use super::kv_usage::{KvUsageHistory, Sample};
use super::reservations::{Evidence, ReservationId, Reservations};
use crate::clock::Instant;
use crate::engine::{Report, Requests};

/// The requests that the gateways may always have at a worker, per request that bypasses them. An engine serves its
/// clients in proportion to their requests, so the gateways can get three quarters of a shared engine.
const REQUESTS_PER_EXTERNAL: u32 = 3;

/// Selects the limits that apply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlotClass {
    /// Only a limit that follows from stated slots. This is the default for a single tenant (I20). It also applies at
    /// prefill and encode workers, which queue for compute, so that their batch size reveals no slots.
    StatedOnly,
    /// Only the concurrency limit, whether it is stated or learned.
    SingleTenant,
    /// Also the limits that protect tenants from each other.
    MultiTenant {
        /// A request that need not queue may slightly exceed the delay limit, so that light tenants never wait.
        skips_queue: bool,
        /// Whether the request may use the capacity that is set aside for light tenants.
        may_use_reserve: bool,
    },
}

/// The inputs for counting a worker's free slots.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlotQuery {
    pub(crate) class: SlotClass,
    /// The requests that the other gateways announce.
    pub(crate) peer_requests: u32,
    /// Whether `peer_requests` may be out of date, because of a partition or a stalled mesh thread, or because the
    /// worker has gone down and lost them.
    pub(crate) is_peer_load_stale: bool,
    pub(crate) gateways: u32,
    pub(crate) now: Instant,
}

/// A worker's metrics, with what is needed to interpret them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scrape<'a> {
    pub(crate) report: &'a Report,
    /// The scrape may have overtaken anything that happened after this time.
    pub(crate) as_of: Instant,
    /// The size of the cache that the KV usage gauge refers to, or `None` if either is unknown.
    pub(crate) cache_tokens: Option<u64>,
    /// The KV usage gauge, converted to tokens.
    pub(crate) used_tokens: Option<u64>,
    /// The requests that all gateways had in flight at the worker.
    pub(crate) sent: u32,
    /// The number of requests that may wait in the engine without exceeding the target delay.
    pub(crate) target_queue: u32,
    pub(crate) websockets: u32,
    pub(crate) peers: Load,
    pub(crate) gateways: u32,
    /// Whether requests are waiting for a slot at any gateway.
    pub(crate) has_backlog: bool,
    /// If `false`, requests that are not in `sent` may come from other gateways.
    pub(crate) sees_all_gateways: bool,
}

/// The limits and reservations of one worker.
#[derive(Debug, Default)]
pub(crate) struct Capacity {
    pub(crate) reservations: Reservations,
    pub(crate) limit: ConcurrencyLimit,
    delay_limit: DelayLimit,
    /// The limit for heavy tenants, while this worker is set aside for light ones.
    pub(crate) heavy_limit: Option<u32>,
    pub(crate) kv_history: KvUsageHistory,
    /// The gateways' requests that the engine deferred in the last scrape. They count against no limit.
    deferred: u32,
    /// Since when all scrapes have lacked most of the requests that the peers announce.
    contradicted_since: Option<Instant>,
    /// Since when the requests that no gateway has sent have been enough to fill the engine.
    crowded_since: Option<Instant>,
    /// The lower bound for all limits. See [`Self::track_external_load`].
    limit_min: u32,
    last_scrape: Option<LastScrape>,
}

#[derive(Clone, Copy, Debug)]
struct LastScrape {
    received_at: Instant,
    as_of: Instant,
    requests: u32,
    cache_tokens: Option<u64>,
    used_tokens: Option<u64>,
    running: u32,
    progress: Option<u64>,
    prompt_tokens: u64,
    generated_tokens: u64,
}

impl LastScrape {
    /// Returns whether the engine has generated tokens between this scrape and the `next` one, but has prefilled nothing.
    fn is_followed_only_by_decoding(&self, next: &Scrape<'_>) -> bool {
        let report = next.report;
        let generated = report
            .generated_tokens
            .saturating_sub(self.generated_tokens);

        // A prompt may be counted only after its prefill, but its KV blocks show up at once. Decoding needs whole blocks too.
        let new_blocks = u64::from(self.running) * u64::from(report.block_tokens.unwrap_or(1));
        let used_max = self
            .used_tokens
            .map(|used| used.saturating_add(generated).saturating_add(new_blocks));
        generated > 0 && report.prompt_tokens == self.prompt_tokens && next.used_tokens <= used_max
    }
}

/// A worker's current limits in requests, for logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CurrentLimits {
    concurrency: u32,
    basis: &'static str,
    /// The limit that keeps the engine's queue short if there are several tenants.
    delay: Option<u32>,
    heavy_tenants: Option<u32>,
}

impl Capacity {
    /// Returns how many more requests this gateway may start.
    pub(crate) fn free_slots(&mut self, query: SlotQuery) -> u32 {
        let limit = self.limit_for(query.class, query.now).max(self.limit_min);
        let own = self.reservations.total().requests;
        let peers = if mutant::is_active("limit-ignores-peers") {
            0
        } else {
            query.peer_requests
        };

        let competing = own.saturating_add(peers).saturating_sub(self.deferred);
        if competing < limit || limit == u32::MAX {
            return (limit - competing).max(1);
        }
        self.limit.on_full(query.now);

        // The peers' requests may have ended long ago, and must not keep this gateway from its share (I11).
        if query.is_peer_load_stale || self.doubts_peers() {
            return limit.div_ceil(query.gateways).saturating_sub(own);
        }
        0
    }

    /// Returns the most requests that all gateways together may send, which is `u32::MAX` if there is no limit.
    pub(crate) fn concurrency_limit(&self) -> u32 {
        self.limit.get().max(self.limit_min)
    }

    pub(crate) fn current_limits(&self, now: Instant) -> CurrentLimits {
        CurrentLimits {
            concurrency: self.concurrency_limit(),
            basis: if self.limit_min > self.limit.get() {
                "external load"
            } else {
                self.limit.basis()
            },
            delay: self.delay_limit.get(now),
            heavy_tenants: self.heavy_limit,
        }
    }

    fn limit_for(&self, class: SlotClass, now: Instant) -> u32 {
        match class {
            SlotClass::StatedOnly if !self.limit.is_stated() => u32::MAX,
            SlotClass::StatedOnly | SlotClass::SingleTenant => self.limit.get(),
            SlotClass::MultiTenant {
                skips_queue,
                may_use_reserve,
            } => {
                let mut delay_limit = self.delay_limit.get(now).unwrap_or(u32::MAX);
                if skips_queue {
                    delay_limit = delay_limit.saturating_add((delay_limit / 8).max(2));
                }

                let tenant_limit = match self.heavy_limit {
                    // This worker's batch is kept small, so even a burst fares better here than on any other.
                    Some(_) if may_use_reserve => u32::MAX,
                    Some(heavy_limit) => heavy_limit.min(delay_limit),
                    None => delay_limit,
                };
                tenant_limit.min(self.limit.get())
            }
        }
    }

    /// Adds a reservation. To respect the limits, check [`Self::free_slots`] without releasing the lock in between.
    pub(crate) fn reserve(
        &mut self,
        estimate: Load,
        adapter: Option<ModelName>,
        now: Instant,
    ) -> ReservationId {
        // An unconfirmed claim of many sequences must not fill the worker on its own.
        let sequences_max = self.limit.get() / 2;
        self.reservations.add(estimate, sequences_max, adapter, now)
    }

    /// Returns the length that the engine's queue would have with `new` in addition to `load`, as a multiple of the
    /// requests that it runs at once. By Little's law, `new` waits for that many service times.
    pub(crate) fn excess(&self, load: Load, new: Load, now: Instant) -> f64 {
        let memory_excess = self.excess_over(self.requests_in_memory(load, new, now), load, new);
        self.slot_excess(load, new).max(memory_excess)
    }

    /// Returns [`Self::excess`] as if the engine had enough memory for all its slots.
    pub(crate) fn slot_excess(&self, load: Load, new: Load) -> f64 {
        self.excess_over(self.limit.estimated_slots().unwrap_or(u32::MAX), load, new)
    }

    fn excess_over(&self, running_max: u32, load: Load, new: Load) -> f64 {
        let requests = load.plus(new).requests.saturating_sub(self.deferred);
        let running = running_max.max(1);

        f64::from(requests.saturating_sub(running)) / f64::from(running)
    }

    /// Returns how many requests of the same mean size as `load` and `new` fit into the GPU's KV cache. Without a usage
    /// gauge that corrects their estimated sizes, any number does.
    fn requests_in_memory(&self, load: Load, new: Load, now: Instant) -> u32 {
        let Some(cache_tokens) = self.last_scrape.and_then(|last| last.cache_tokens) else {
            return u32::MAX;
        };
        let all = load.plus(new);
        if all.pinned_tokens <= cache_tokens {
            return u32::MAX;
        }

        let measured = self.pinned_tokens_max(load, now).unwrap_or(u64::MAX);
        let tokens = load.pinned_tokens.min(measured) as f64 + new.pinned_tokens as f64;
        (f64::from(all.requests) * cache_tokens as f64 / tokens) as u32
    }

    /// Returns whether the engine contradicts the peers' load, for example because a peer's connections hang.
    ///
    /// A scrape may have overtaken the peers' requests, so it must be confirmed by one that started after they arrived.
    /// Counting scrapes would not do, because a worker's two owners can scrape it at the same moment.
    pub(crate) fn doubts_peers(&self) -> bool {
        self.contradicted_since
            .zip(self.last_scrape)
            .is_some_and(|(since, last)| last.as_of > since)
    }

    /// Returns the most KV cache tokens that `load` plausibly needs, judging by the mean request in the last scrape.
    /// Unlike the reservations, the engine counts a prefix once, however many requests share it.
    pub(crate) fn pinned_tokens_max(&self, load: Load, now: Instant) -> Option<u64> {
        const SAMPLE_MIN: u32 = 3;
        const TOLERANCE: f64 = 1.1;

        let last = self.last_scrape?;
        if now >= last.received_at + SCRAPE_VALIDITY || last.running < SAMPLE_MIN {
            return None;
        }

        let mean_tokens = last.used_tokens? as f64 / f64::from(last.running);
        let tokens = TOLERANCE * mean_tokens * f64::from(load.requests.max(last.running));
        Some((tokens as u64).saturating_add(load.queued_tokens))
    }

    /// Returns the KV cache tokens in use at the last scrape, if the engine had clearly more requests than this gateway
    /// knows of.
    pub(crate) fn used_tokens_if_unaccounted(&self, peers: Load, now: Instant) -> Option<u64> {
        let last = self
            .last_scrape
            .filter(|last| now < last.received_at + SCRAPE_VALIDITY)?;
        let known = self.reservations.total().plus(peers).requests;
        if known < most_of(last.requests) {
            last.used_tokens
        } else {
            None
        }
    }

    /// Returns whether an early scrape could show that requests need not wait. `load` is the sum over all gateways.
    pub(crate) fn needs_scrape(&self, load: Load, cache_tokens: u64, now: Instant) -> bool {
        let Some(last) = self.last_scrape else {
            return false;
        };

        let has_unconfirmed_requests =
            load.requests >= self.limit.get() / 2 && last.requests < most_of(load.requests);
        let has_unconfirmed_tokens = last
            .used_tokens
            .is_some_and(|used| load.pinned_tokens.saturating_sub(used) > cache_tokens / 4);

        self.limit.is_tested_by(load.requests)
            || has_unconfirmed_requests
            || has_unconfirmed_tokens
            || self.delay_limit.get(now).is_some()
    }

    /// Returns how many of the requests that the gateways have `sent` use a slot or wait for one. The rest are deferred.
    pub(crate) fn competing(&self, reported: Requests, sent: u32) -> u32 {
        // In a full batch, every waiting request also lacks a slot. A learned slot count can be too low to prove that.
        if self.limit.is_stated() && Some(reported.running) >= self.limit.slots() {
            return sent;
        }

        // Other clients' deferred requests must not make room for more requests from the gateways.
        let external = reported.all().saturating_sub(sent);
        let own_deferred = self
            .reservations
            .deferred(reported)
            .saturating_sub(external);
        sent.saturating_sub(own_deferred)
    }

    /// Adapts the limits to a scrape, and corrects the reservations.
    pub(crate) fn on_scrape(&mut self, scrape: &Scrape<'_>, now: Instant) {
        let previous = self.last_scrape.take();
        let Some(requests) = scrape.report.requests else {
            self.limit.skip_slow_start();
            self.forget_external_load();
            return;
        };

        let progress = scrape.report.progress;
        let is_fresh =
            progress.is_none() || previous.is_none_or(|previous| previous.progress != progress);
        self.last_scrape = Some(LastScrape {
            received_at: now,
            as_of: scrape.as_of,
            requests: requests.all(),
            cache_tokens: scrape.cache_tokens,
            used_tokens: scrape.used_tokens,
            running: requests.running,
            progress,
            prompt_tokens: scrape.report.prompt_tokens,
            generated_tokens: scrape.report.generated_tokens,
        });

        let gauges = Gauges {
            running: requests.running,
            waiting: self.waiting_for_slots(requests, scrape),
            sent: self.competing(requests, scrape.sent),
            is_fresh,
            has_only_decoded: previous
                .is_some_and(|previous| previous.is_followed_only_by_decoding(scrape)),
        };
        self.deferred = scrape.sent - gauges.sent;
        self.limit.on_scrape(gauges, now);
        self.delay_limit
            .on_scrape(gauges, scrape.target_queue, scrape.has_backlog, now);

        self.track_external_load(gauges, scrape, now);

        if requests.all() < scrape.peers.requests.div_ceil(2) {
            self.contradicted_since.get_or_insert(now);
        } else {
            self.contradicted_since = None;
        }

        if is_fresh && !mutant::is_active("metrics-ignored") {
            self.correct_estimates(requests, scrape, now);
        }
    }

    /// Raises the limits while clients that bypass the gateways keep the engine full. Those clients respect no limit, so
    /// holding requests back would only leave the engine to them.
    fn track_external_load(&mut self, gauges: Gauges, scrape: &Scrape<'_>, now: Instant) {
        // The gateway that scraped may have counted fewer of this gateway's requests than the engine runs.
        let claimed = self
            .reservations
            .claimed_requests()
            .saturating_add(scrape.peers.requests);
        let external = gauges
            .external()
            .saturating_sub(claimed.saturating_sub(scrape.sent));

        let slots = self.limit.slots().unwrap_or(gauges.running).max(1);
        if external < slots || !scrape.sees_all_gateways {
            return self.forget_external_load();
        }

        // For a short time, they may be the requests of a gateway whose announcements are late.
        if now >= *self.crowded_since.get_or_insert(now) + SCRAPE_VALIDITY {
            self.limit_min = external.saturating_mul(REQUESTS_PER_EXTERNAL);
        }
    }

    /// Discards the limits that were learned from scrapes.
    pub(crate) fn forget_limits(&mut self) {
        self.limit.forget();
        self.delay_limit = DelayLimit::default();
    }

    /// Returns to the normal limits until external load has been seen for a while again.
    pub(crate) const fn forget_external_load(&mut self) {
        self.crowded_since = None;
        self.limit_min = 0;
    }

    /// Returns the engine's queue length without deferred requests and idle WebSocket sessions, which vLLM includes.
    fn waiting_for_slots(&self, requests: Requests, scrape: &Scrape<'_>) -> u32 {
        // Sessions that an engine does not report must not hide the gateways' waiting requests.
        let certain = scrape
            .sent
            .saturating_sub(requests.running)
            .min(requests.waiting);
        let without_sessions = requests
            .waiting
            .saturating_sub(scrape.websockets)
            .max(certain);

        without_sessions.min(requests.waiting - self.reservations.deferred(requests))
    }

    fn correct_estimates(&mut self, requests: Requests, scrape: &Scrape<'_>, now: Instant) {
        self.reservations.reconcile(&Evidence {
            requests,
            used_tokens: scrape.used_tokens,
            as_of: scrape.as_of,
            peers: scrape.peers,
            gateways: scrape.gateways,
        });

        let report = scrape.report;
        let counts_prompts = report.prompt_tokens > 0 || report.generated_tokens == 0;
        if counts_prompts
            && report.progress.is_some()
            && let Some(used_tokens) = scrape.used_tokens
        {
            self.kv_history.record(Sample {
                as_of: scrape.as_of,
                received_at: now,
                used_tokens,
                processed_tokens: report.prompt_tokens.saturating_add(report.generated_tokens),
            });
        }
    }
}
