//! Admission: when a request waits in its pool's queue, and what the workers offer to the requests there.
//!
//! A request waits for a *slot* while requests already wait in every engine. In the queue of an engine, it would be
//! bound to that engine, and urgent requests could not overtake it.
//!
//! It waits for *room* if it would evict live conversations (I15). Otherwise, LRU would evict each conversation just
//! before its next turn, and the misses would keep the queues long after the overload has ended. A *warm* request
//! continues a conversation that its worker has, and needs no room.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_prompt::{Request, Tenant};

use super::caches::{Cache, Caches};
use super::queue::{Aging, Headroom, Offer};
use super::reserve::Reserve;
use crate::clock::{Clock, Now, micros};
use crate::config::Config;
use crate::index::IndexSnapshot;
use crate::mesh::{MeshLink, Topic};
use crate::tenants::Limit;
use crate::workers::{FleetSnapshot, Model, Needs, Pool, Role, Worker, WorkerNo, eligibility};

/// A request is warm if its worker has this share of its own tokens. The result of a tool can be long.
const WARM_SHARE: f64 = 0.25;
/// Workers from which the mean size of a pool's caches is estimated.
const SIZE_SAMPLES: usize = 16;

/// What a selection has to check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Gate {
    /// Nothing: the request does not wait, or is being repeated.
    #[default]
    Open,
    /// The request has just arrived.
    Arrival { has_slot: bool, standing: Standing },
    /// The queue has admitted it, because this worker has room.
    Admitted(WorkerNo),
}

/// The position of a new request among those that wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    Behind,
    /// None waits, or it would be before all of them.
    First,
    /// Its key also has little work, so it can use the reserve.
    Light,
}

impl Gate {
    pub(crate) const fn standing(self) -> Standing {
        match self {
            Self::Arrival { standing, .. } => standing,
            Self::Open | Self::Admitted(_) => Standing::Behind,
        }
    }

    pub(crate) const fn admitted(self) -> Option<WorkerNo> {
        match self {
            Self::Admitted(worker) => Some(worker),
            Self::Open | Self::Arrival { .. } => None,
        }
    }
}

/// Where the other requests of the queue are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiters {
    None,
    Ahead,
    Behind,
}

/// The size of a request at one worker, in tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Footprint {
    /// Its prompt without the prefix that many conversations share.
    pub(crate) own: u64,
    /// The part of its prompt that the worker lacks.
    pub(crate) uncached: u64,
    /// Whether it is known to start a conversation, whatever is cached.
    pub(crate) is_first_turn: bool,
}

impl Footprint {
    pub(crate) fn is_warm(self) -> bool {
        !self.is_first_turn && (self.uncached as f64) < (1.0 - WARM_SHARE) * self.own as f64
    }

    /// Returns whether a cache can take the request.
    pub(crate) fn fits(self, cache: Cache, pool: &Pool, waiters: Waiters) -> bool {
        if self.is_warm() {
            // Conversations grow. If the running ones fill the cache, this one would be evicted in the engine's queue.
            // Outside an overload, a short wait there is better than losing its place in the cache.
            let own = if waiters == Waiters::None {
                0
            } else {
                self.own
            };
            cache.pinned == 0.0
                || cache.pinned + own as f64 <= pool.tuning.pinned_share * cache.size
        } else {
            // A queue refills each cache to its limit. Without one, a peak can use the room that is kept for growth.
            let peak_room = if waiters == Waiters::None {
                cache.peak_room
            } else {
                0.0
            };
            waiters != Waiters::Ahead && self.uncached as f64 <= cache.room + peak_room
        }
    }
}

/// The queue of a pool with the workers that it waits for.
#[derive(Clone, Copy)]
pub(crate) struct Admission<'a> {
    pub(crate) pool: &'a Pool,
    pub(crate) roster: &'a FleetSnapshot,
    pub(crate) link: &'a MeshLink,
    pub(crate) reserve: Reserve<'a>,
}

impl Admission<'_> {
    /// Returns the gate of a new request. `has_slot` tells that the queue has already given it one.
    pub(crate) fn arrive(
        self,
        model: &Model,
        request: &Request,
        has_slot: bool,
        clock: &Clock,
    ) -> Gate {
        let (state, tenant, now_us) = (&self.pool.state, request.tenant, clock.now_us());
        state
            .is_multi_tenant
            .store(!tenant.is_single_tenant, Ordering::Relaxed);
        let leads = !state.queue.is_awaited()
            || (!tenant.is_single_tenant
                && state.queue.would_lead(
                    tenant,
                    request.priority,
                    self.reserve.work(tenant.id, now_us),
                    Now::from_clock(clock),
                ));

        let standing = match leads {
            false => Standing::Behind,
            true if self.reserve.is_light(tenant, now_us) => Standing::Light,
            true => Standing::First,
        };
        Gate::Arrival {
            has_slot: has_slot || self.has_slot(model, standing, now_us),
            standing,
        }
    }

    /// Returns whether a warm conversation with these tokens has to give its room to another key.
    pub(crate) fn preempts(
        self,
        tenant: Tenant,
        tokens: u64,
        horizon_us: u64,
        clock: &Clock,
    ) -> bool {
        let queue = &self.pool.state.queue;
        !tenant.is_single_tenant && queue.is_awaited() && {
            // Its room becomes free only after the horizon.
            let still_us = horizon_us
                .max((self.turn_us_per_token(self.pool.workers().len()) * tokens as f64) as u64);
            queue.preempts(
                tenant,
                self.reserve.work(tenant.id, clock.now_us()),
                still_us,
                Now::from_clock(clock),
            )
        }
    }

    fn turn_us_per_token(self, workers: usize) -> f64 {
        (self.pool.tuning.turn_share
            * self.pool.state.prefill_rate.tokens_per_us()
            * workers as f64)
            .recip()
    }

    fn has_slot(self, model: &Model, standing: Standing, now_us: u64) -> bool {
        let reading = self.link.index_snapshot();
        let mut eligible = self
            .roster
            .resolve(model.workers())
            .filter(|it| is_eligible(it, Role::Both, &reading, now_us))
            .peekable();
        let is_rival =
            |scope, is_slot_only| is_slot_only && self.roster.models().covers(scope, model);
        let is_next = standing > Standing::Behind || !self.pool.state.queue.has_rival(is_rival);
        eligible.peek().is_none()
            || (is_next
                && eligible.any(|worker| {
                    self.free_slots(worker, &reading, standing.max(Standing::First), now_us) > 0
                }))
    }

    /// Returns whether no worker of the pool can get a request.
    pub(crate) fn is_cold(self, now_us: u64) -> bool {
        self.eligible(Role::Both, &self.link.index_snapshot(), now_us)
            .next()
            .is_none()
    }

    /// Exchanges the head of the queue with the other gateways, and admits the requests that the workers can take.
    pub(crate) fn tick(self, config: &Config, now: Now) {
        let (state, reading, none) = (
            &self.pool.state,
            self.link.index_snapshot(),
            BTreeMap::new(),
        );
        let registers = reading
            .registers(&self.pool.register)
            .filter(|_| !self.link.is_stale());
        state.queue.expire(now.us);
        state
            .queue
            .read_peers(registers.unwrap_or(&none), &state.working_set, now);
        state
            .working_set
            .conclude(&self.pool.tuning, state.queue.is_room_awaited(), || {
                Some(
                    1e6 * self.mean_cache_tokens(&reading)?
                        / state.prefill_rate.least_tokens_per_s(),
                )
            });
        if self.pool.waiting() > 0 {
            self.offer(&reading, config, now);
        }
        // Peers get the new virtual times before the next offer uses them.
        if self.pool.waiting() > 0 && state.is_multi_tenant.load(Ordering::Relaxed) {
            state
                .queue
                .update_virtual_times(|tenant| self.reserve.work(tenant, now.us), now);
        }
        if state.queue.publish(&state.working_set, now) {
            self.link
                .publish(Topic::Queue(self.pool.id), state.queue.register());
        }
    }

    /// Offers the free slots of one worker without waiting for the next tick.
    pub(crate) fn offer_slots(self, worker: &Worker, now: Now) {
        let reading = self.link.index_snapshot();
        let room = self.room(worker, &reading, 0, now.us);
        if room.slots > 0
            && self.roster.is_listed(worker.no())
            && is_eligible(worker, Role::Both, &reading, now.us)
        {
            self.pool.state.queue.admit(
                Offer {
                    rooms: vec![room],
                    is_in_scope: &|scope, worker| self.roster.models().is_in_scope(scope, worker),
                    turns: None,
                },
                now,
            );
        }
    }

    /// Returns how long a request would wait if it joined the queue now; `None` if that is not known yet.
    pub(crate) fn expected_wait(self, request: &Request, now_us: u64) -> Option<Duration> {
        let in_flight = || {
            self.roster
                .resolve(self.pool.workers())
                .map(|it| u64::from(it.local_load().requests))
                .sum()
        };
        let us = self.pool.state.queue.expected_wait_us(
            request.tenant,
            request.priority,
            in_flight,
            now_us,
        );
        us.map(Duration::from_micros)
    }

    /// Returns the working set as a share of the caches; `None` if they are not protected.
    pub(crate) fn working_set_share(self, now_us: u64) -> Option<f64> {
        let reading = self.link.index_snapshot();
        let caches = Caches::new(self.pool, &reading, self.link.view(), now_us)?;
        let all = self
            .eligible(self.pool.cache_role, &reading, now_us)
            .filter_map(|worker| caches.at(worker));
        let (live, size) = all.fold((0.0, 0.0), |(live, size), it| {
            (live + it.working_set, size + it.size)
        });
        (size > 0.0).then(|| live / size)
    }

    fn offer(self, reading: &IndexSnapshot, config: &Config, now: Now) {
        let (queue, now_us) = (&self.pool.state.queue, now.us);
        let is_on = || {
            self.roster
                .models()
                .iter()
                .any(|model| model.has_admission && model.pool().name() == self.pool.name())
        };
        let caches = Caches::new(self.pool, reading, self.link.view(), now_us)
            .filter(|_| !self.link.is_stale() && is_on());
        let room_at = |worker: &Arc<Worker>| {
            let tokens = caches
                .and_then(|it| it.at(worker))
                .map_or(i64::MAX, |cache| cache.room as i64);
            // A request stops counting as load a moment before its placement appears. That must not look like room.
            let before = worker.load.last_room_tokens.swap(tokens, Ordering::Relaxed);
            self.room(worker, reading, tokens.min(before), now_us)
        };
        let mut rooms: Vec<_> = self
            .eligible(Role::Both, reading, now_us)
            .map(room_at)
            .collect();
        if self.pool.cache_role == Role::Prefill && !rooms.is_empty() {
            rooms = with_slots_of(
                self.eligible(Role::Prefill, reading, now_us)
                    .map(room_at)
                    .collect(),
                rooms,
            );
        }
        let is_in_scope = &|scope, worker| self.roster.models().is_in_scope(scope, worker);
        queue.release(|scope| rooms.iter().any(|room| is_in_scope(scope, room.worker)));
        let turns = Aging {
            after_us: starvation_limit_us(config),
            us_per_token: self.turn_us_per_token(rooms.len()),
        };
        queue.admit(
            Offer {
                rooms,
                is_in_scope,
                turns: Some(turns),
            },
            now,
        );
    }

    fn room(self, worker: &Worker, reading: &IndexSnapshot, tokens: i64, now_us: u64) -> Headroom {
        Headroom {
            tokens,
            id_hash: worker.id_hash(),
            worker: worker.no(),
            slots: self.free_slots(worker, reading, Standing::Behind, now_us),
        }
    }

    fn free_slots(
        self,
        worker: &Worker,
        reading: &IndexSnapshot,
        standing: Standing,
        now_us: u64,
    ) -> u32 {
        let (slots, own, view) = (
            &worker.load.slots,
            worker.local_load().requests,
            self.link.view(),
        );
        let is_shared = self.pool.state.is_multi_tenant.load(Ordering::Relaxed);
        let free_with = |sent| {
            let requests = slots.competing(sent);
            let free = slots.free(requests, now_us);
            if is_shared {
                let unreserved = if standing == Standing::Light {
                    u32::MAX
                } else {
                    worker.load.unreserved(requests)
                };
                free.min(unreserved).min(slots.free_under_limit(
                    requests,
                    standing > Standing::Behind,
                    now_us,
                ))
            } else {
                free
            }
        };
        let free = free_with(own.saturating_add(reading.peer_load(worker.no()).requests));
        if free > 0
            || !(view.is_partitioned() || worker.load.doubts_others() || self.link.is_stale())
        {
            return free;
        }
        // The requests of other gateways may have ended long ago, so this one can always use its share (I11).
        free_with(0).div_ceil(view.gateways()).saturating_sub(own)
    }

    fn eligible<'a>(
        &'a self,
        role: Role,
        reading: &'a IndexSnapshot,
        now_us: u64,
    ) -> impl Iterator<Item = &'a Arc<Worker>> {
        self.roster
            .resolve(self.pool.workers())
            .filter(move |worker| is_eligible(worker, role, reading, now_us))
    }

    /// Returns `None` unless all caches can be measured. Otherwise, the others would get every request without room.
    fn mean_cache_tokens(self, reading: &IndexSnapshot) -> Option<f64> {
        let (workers, mut sum, mut count) = (self.pool.workers(), 0.0, 0.0);
        let is_holder = |it: &&Arc<Worker>| {
            it.role() == self.pool.cache_role
                || (self.pool.cache_role == Role::Both && it.role().generates())
        };
        for worker in self
            .roster
            .resolve(workers)
            .filter(is_holder)
            .take(SIZE_SAMPLES)
        {
            if worker.role() == Role::Decode {
                return None;
            }
            if let Some(record) = reading.worker(worker.no()) {
                (sum, count) = (sum + record.capacity_tokens? as f64, count + 1.0);
            }
        }
        (count > 0.0).then(|| sum / count)
    }
}

/// Returns the rooms of prefill workers with the slots of the decode workers, because a request needs both.
fn with_slots_of(mut prefill: Vec<Headroom>, decode: Vec<Headroom>) -> Vec<Headroom> {
    if prefill.is_empty() {
        return decode;
    }
    let slots = decode
        .iter()
        .map(|it| it.slots)
        .fold(0, u32::saturating_add);
    let count = prefill.len() as u32;
    // The largest rooms get the remainder.
    prefill.sort_unstable();
    for (nth, room) in (0..).zip(prefill.iter_mut().rev()) {
        room.slots = slots / count + u32::from(nth < slots % count);
    }
    prefill
}

/// Returns the time for which warm requests can keep a cold one waiting, in microseconds.
pub(crate) fn starvation_limit_us(config: &Config) -> u64 {
    micros(config.queue_timeout / 4)
}

/// Returns the number of requests that can wait for one pool.
pub(crate) fn places(roster: &FleetSnapshot, config: &Config, tenant: Tenant) -> Limit {
    // An overloaded pool must leave room for the requests of the others.
    let parts = roster.models().pools().len().clamp(1, 2);
    Limit {
        amount: config.waiting_max.div_ceil(parts) as u64,
        is_multi_tenant: !tenant.is_single_tenant,
    }
}

fn is_eligible(worker: &Worker, role: Role, reading: &IndexSnapshot, now_us: u64) -> bool {
    let needs = Needs {
        role: Some(role),
        now_us,
        random: now_us,
        ..Needs::default()
    };
    eligibility(worker, reading.record(worker), &needs).is_ok()
}
