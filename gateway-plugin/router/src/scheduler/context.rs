//! [`Context`] is the scheduler's view of the outside world during one event.

use std::sync::Arc;
use std::time::Duration;

use covey_prompt::Request;

use super::environment::Environment;
use super::queue::Group;
use super::reserve::Reserve;
use crate::clock::{Instant, Now, micros};
use crate::config::Role;
use crate::index::IndexSnapshot;
use crate::load::{SlotClass, SlotQuery};
use crate::scoring::{Attempt, Candidates, Moment};
use crate::workers::{FleetSnapshot, Model, Needs, Pool, Worker, eligibility};

/// The time and the snapshots that all decisions of one event share.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(super) environment: &'a Environment,
    pub(super) pool: &'a Arc<Pool>,
    pub(super) fleet: &'a FleetSnapshot,
    pub(super) index: &'a IndexSnapshot,
    /// Whether `index` is out of date, because the mesh thread is stalled or still joining.
    pub(super) is_stale: bool,
    /// Whether there will be no more ticks, so that no request may wait.
    pub(super) is_closed: bool,
    pub(super) now: Instant,
}

impl<'a> Context<'a> {
    /// Reads the clock again, to get the mesh time as well.
    pub(super) fn now_with_mesh_time(&self) -> Now {
        Now::from_clock(&self.environment.clock)
    }

    /// Returns a model, unless it has disappeared or moved to another pool.
    pub(super) fn model(&self, name: Option<&str>) -> Option<&'a Model> {
        let model = self.fleet.models().find(name)?;
        (model.pool().id == self.pool.id).then_some(model)
    }

    /// Returns all of the pool's workers.
    pub(super) fn workers(&self) -> impl Iterator<Item = &'a Arc<Worker>> + use<'a> {
        self.fleet.resolve(self.pool.workers())
    }

    /// Returns the healthy workers with a role. [`Role::Both`] includes decode workers.
    pub(super) fn healthy_workers(&self, role: Role) -> impl Iterator<Item = &'a Arc<Worker>> {
        let needs = Needs {
            role: Some(role),
            now: self.now,
            random: self.now.as_micros(),
            ..Needs::default()
        };
        self.workers()
            .filter(move |worker| eligibility(worker, self.index.record(worker), &needs).is_ok())
    }

    /// Returns the workers that an attempt could use, however busy they are.
    pub(super) fn candidates(
        &self,
        model: &'a Model,
        request: &'a Request,
        attempt: &Attempt<'a>,
    ) -> Candidates<'a> {
        let moment = Moment {
            now: self.now,
            random: self.now.as_micros(),
        };
        Candidates::new(self.fleet, self.index, model, request, attempt, moment)
    }

    /// Returns whether a group of tickets waits for a worker, whatever that worker's health. `cache_role` is the role of
    /// the workers that provide headroom.
    pub(super) fn is_awaited_by(&self, group: Group, worker: &Worker, cache_role: Role) -> bool {
        let target = group.target;
        if let Some(id_hash) = target.worker {
            return worker.id_hash() == id_hash;
        }

        let has_role = if group.needs_headroom && cache_role == Role::Prefill {
            worker.role() == Role::Prefill
        } else {
            worker.role().generates()
        };
        has_role
            && worker.context_tokens() >= target.context_tokens
            && self.fleet.models().is_in_scope(target.scope, worker.no())
    }

    /// Returns the inputs for counting a worker's free slots.
    pub(super) fn slot_query(&self, worker: &Worker, class: SlotClass) -> SlotQuery {
        let view = self.environment.link.view();
        SlotQuery {
            class: if worker.role().generates() {
                class
            } else {
                SlotClass::StatedOnly
            },
            peer_requests: self.index.peer_load(worker.no()).requests,
            is_peer_load_stale: self.is_stale || view.is_partitioned() || worker.health().is_down(),
            gateways: view.gateways(),
            now: self.now,
        }
    }

    pub(super) fn free_slots(&self, worker: &Worker, class: SlotClass) -> u32 {
        let query = self.slot_query(worker, class);
        worker.load.capacity.lock().free_slots(query)
    }

    pub(super) fn reserve(&self) -> Reserve<'a> {
        Reserve {
            pool: self.pool,
            accounts: &self.environment.accounts,
        }
    }

    /// Returns a tenant's recent usage of the pool, in weighted tokens.
    pub(super) fn usage(&self, tenant: u64) -> f64 {
        self.reserve().work(tenant, self.now)
    }

    pub(super) fn queue_timeout(&self) -> Duration {
        self.environment.config.load().queue_timeout
    }

    /// Returns how much longer a request that has `waited` may hold out for a cache hit, or a started conversation for
    /// headroom. The other half of the queue timeout is left for getting a slot.
    pub(super) fn patience(&self, waited: Duration) -> Duration {
        // Round down to the clock's resolution, so that the patience runs out at an instant that a timer can be set to.
        let half_timeout = Duration::from_micros(micros(self.queue_timeout()) / 2);
        half_timeout.saturating_sub(waited)
    }

    /// Returns how long the queue must stand still before a prompt may evict live conversations. This limits such
    /// evictions to a small share of the pool's prefill time.
    pub(super) fn eviction_interval(&self, tokens: u64) -> Duration {
        let pool_tokens_per_us =
            self.pool.state.prefill_rate.tokens_per_us() * self.pool.cache_count as f64;
        let interval_us = tokens as f64 / (self.pool.tuning.turn_share * pool_tokens_per_us);
        Duration::from_micros(interval_us as u64)
    }
}
