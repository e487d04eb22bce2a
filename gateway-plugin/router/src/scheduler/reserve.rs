//! [`Reserve`]: the workers of a pool that stay fast for light tenants while a heavy one floods it.
//!
//! The queue can start a light tenant's request first. But an engine at its peak interleaves so many prompts that all its
//! streams are slow, and smaller batches everywhere would cost more than I15 allows. So only a few workers get smaller
//! batches. New conversations of heavy tenants fill them up to that size, and otherwise use the other workers.

use covey_crdt::mutant;
use covey_prompt::Tenant;

use crate::clock::{Instant, Now, seconds};
use crate::scoring::Moment;
use crate::tenants::{Accounts, Charge};
use crate::workers::{FleetSnapshot, Pool, Worker, WorkerNo};

/// The account for all of a pool's tokens. No tenant gets one of these three IDs by chance.
const ALL: u64 = u64::MAX;
/// The account for the light tenants' tokens.
const LIGHT: u64 = u64::MAX - 1;
/// The account for tokens weighted by their tenant's recent work.
const BY_WORK: u64 = u64::MAX - 2;
/// A tenant is light if its work is below this share of the token-weighted mean. Among equal tenants, none is light.
const LIGHT_RATIO: f64 = 0.85;
/// Share by which the limit of a reserved worker can grow in a second. New prompts first lower the output rate, which
/// would otherwise raise the limit further.
const GROWTH_PER_S: f64 = 0.04;
/// Time constant for smoothing the limit. Without smoothing, the limit would follow the lowest of the noisy rates.
const SETTLING_S: f64 = 3.0;
/// Share of the work from which light tenants get a reserve. It ends some minutes after their last request.
const LIGHT_SHARE_MIN: f64 = 0.000_1;
/// Share of a reserved worker's peak that light tenants should need, at most.
const UTILIZATION: f64 = 0.6;
/// Running requests from which a slow worker counts as overloaded, and not as a slow engine.
const RUNNING_MIN: f64 = 8.0;
/// Time per output token at which the other workers count as slow, as a multiple of the goal.
const SLOW_FACTOR: f64 = 1.25;
/// Other workers whose speed is averaged.
const SAMPLES: usize = 8;

/// The reserve of one pool.
#[derive(Clone, Copy)]
pub(crate) struct Reserve<'a> {
    pub(crate) pool: &'a Pool,
    pub(crate) accounts: &'a Accounts,
}

impl<'a> Reserve<'a> {
    /// Charges a tenant for `tokens` of work. A negative amount is a refund.
    pub(crate) fn charge(self, tenant: Tenant, tokens: f64, now: Now) {
        let work = if mutant::is_active("weights-ignored") {
            tokens
        } else {
            tokens / tenant.weight
        };

        self.add(tenant.id, work, now);
        if let Some(named) = tenant.named_id {
            self.add(named, work, now);
        }
    }

    /// Adds the estimated tokens of a request to the accounts of the pool.
    pub(crate) fn count(self, tenant: Tenant, tokens: f64, now: Now) {
        if self.is_light(tenant, now.instant) {
            self.add(LIGHT, tokens, now);
        }
        self.add(ALL, tokens, now);
        self.add(
            BY_WORK,
            tokens * self.work(tenant.share_id(), now.instant),
            now,
        );
    }

    /// Returns whether a tenant has had less work than most.
    pub(crate) fn is_light(self, tenant: Tenant, now: Instant) -> bool {
        tenant.has_competitors()
            && self.work(tenant.share_id(), now) * self.work(ALL, now)
                < LIGHT_RATIO * self.work(BY_WORK, now)
    }

    /// Returns the recent work of a tenant in the pool.
    pub(crate) fn work(self, id: u64, now: Instant) -> f64 {
        self.accounts
            .inspect(self.pool.account(id), now, |account| account.level().work)
    }

    fn add(self, id: u64, work: f64, now: Now) {
        let mut charge = Charge::default();
        charge.used.work = work;
        self.accounts.add(self.pool.account(id), charge, now);
    }

    /// Returns the workers that are reserved if the pool is slow. All gateways select the same ones.
    pub(crate) fn workers(self, now: Instant) -> &'a [WorkerNo] {
        let ring = &self.pool.ring;
        let light_share = self.work(LIGHT, now) / self.work(ALL, now).max(1.0);
        // If light tenants do most of the work, nobody is flooding the pool.
        if !(LIGHT_SHARE_MIN..0.5).contains(&light_share) {
            return &[];
        }

        let count = (ring.len() as f64 * light_share / UTILIZATION).ceil() as usize;
        &ring[..count.min(ring.len() / 2)]
    }

    /// Returns a random worker on the tenant's side of the reserve, if the pool has one. Sampling could miss that side.
    pub(super) fn suggest(
        self,
        tenant: Tenant,
        fleet: &FleetSnapshot,
        moment: Moment,
    ) -> Option<WorkerNo> {
        if !tenant.has_competitors() {
            return None;
        }
        let first = fleet.worker(*self.pool.ring.first()?)?;
        first.load.capacity.lock().heavy_limit?;

        let (reserved, others) = self.pool.ring.split_at(self.workers(moment.now).len());
        let side = if self.is_light(tenant, moment.now) {
            reserved
        } else {
            others
        };
        Some(side[(moment.random as usize).checked_rem(side.len())?])
    }

    /// Returns the number of requests up to which heavy tenants can fill a worker; `None` if it is not reserved.
    pub(crate) fn limit(self, worker: &Worker, fleet: &FleetSnapshot, now: Instant) -> Option<f64> {
        let reserved = self.workers(now);
        if !reserved.contains(&worker.no()) {
            return None;
        }

        let ring = &self.pool.ring;
        let others = fleet
            .resolve(&ring[reserved.len()..])
            .filter(|other| !other.health().is_down());
        let mut count = 0.0;
        let mut running = 0.0;
        let mut tokens_per_s = 0.0;
        for other in others.take(SAMPLES) {
            let decoding = *other.learned.decoding.lock();
            count += 1.0;
            running += decoding.running;
            tokens_per_s += decoding.tokens_per_s;
        }

        let tuning = &self.pool.tuning;
        let goal_s = tuning.reserve_token_ms / 1e3;
        let is_slow =
            running >= RUNNING_MIN * count && running > SLOW_FACTOR * goal_s * tokens_per_s;
        let is_needed = is_slow && tuning.reserve_cost > 0.0;
        if !is_needed {
            return None;
        }

        // By Little's law, the batch is the rate times the time per token. Some engines never reach the goal, so the
        // rate must not fall further than the pool can afford.
        let own = *worker.learned.decoding.lock();
        let kept = (1.0 - tuning.reserve_cost * ring.len() as f64 / reserved.len() as f64)
            .max(UTILIZATION);
        let batch = (goal_s * own.tokens_per_s).max(own.token_s()? * kept * tokens_per_s / count);
        let Some(previous) = own.heavy_limit else {
            return Some(batch.min(own.running).max(1.0));
        };

        // Light tenants' requests come on top of the limit, so the limit has to stay below the batch size.
        let error = batch - previous.max(own.running);
        let elapsed_s = seconds(now - own.updated_at);
        let smoothed = previous + error * elapsed_s / (elapsed_s + SETTLING_S);
        let ceiling = previous * (1.0 + GROWTH_PER_S * elapsed_s);
        Some(smoothed.max(batch / 2.0).min(ceiling).max(1.0))
    }
}
