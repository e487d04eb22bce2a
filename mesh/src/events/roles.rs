//! Assigning roles: which feeds this gateway publishes, which it reads as standby, and when it stops reading.
//!
//! A gateway can own feeds after it has been reachable and ready for a while, so an unstable gateway owns none. During a partition,
//! each side assigns all workers to its own gateways.
//!
//! The owners of a feed are the first two gateways in rendezvous order that list its worker and can
//! read its events, as their load registers show. The first one publishes the feed, the second is
//! the standby.
//!
//! The first of all live gateways expires the idle placements of a worker. If gateways disagree
//! about an owner, no harm is done: both publish watermark raises and feed ops that do not depend on
//! the publisher.
//!
//! Not here: publishing (`events`).

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::feed::{FeedReport, Role};
use super::{Events, Feed};
use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{EXCHANGE_MS, FEED_STARTS, LINGER_MS, SETTLE_MS};
use crate::load::Loads;
use crate::log::Logs;
use crate::members::Members;
use crate::node_config::NodeConfig;
use crate::output::{FeedCommand, Output};
use crate::phase::Phase;

/// Roles are assigned again at least this often, in milliseconds. They follow changes of the worker lists within this time.
const ASSIGN_MS: u64 = 1_000;

/// A gateway that can own feeds: the hash of its name, its name and its replica ID.
type Fit<'a> = (u64, &'a GatewayName, ReplicaId);

impl Events {
    /// Records whether this gateway can read a worker's events.
    pub(crate) fn set_readable(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        worker: WorkerId,
        can: bool,
    ) {
        if can && self.readable.len() < WORKERS_MAX {
            self.readable.insert(worker);
            self.assign_at = ctx.now;
        } else if !can && self.readable.remove(&worker) {
            self.set_role(ctx, logs, &worker, Role::Off);
            self.feeds.remove(&worker);
        }
    }

    /// Runs maintenance of all feeds.
    pub(crate) fn maintain(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &mut Members,
        loads: &Loads,
        config: &NodeConfig,
        is_ready: bool,
    ) {
        if self.readable.is_empty() && members.peers.is_empty() {
            return;
        }
        self.update_fitness(ctx.now, members, is_ready);
        self.assign(ctx, logs, members, loads, config);
        self.take_over(ctx, logs);
        self.republish_lost(ctx, logs);
        self.maintain_transfers(ctx, logs, members);
    }

    fn update_fitness(&mut self, now: MonoTime, members: &mut Members, is_ready: bool) {
        for peer in members.peers.values_mut() {
            let reads = peer.last.is_some_and(|last| {
                last.reads_events && !last.leaves && last.phase != Phase::Joining
            });
            peer.fit_since = (peer.is_live() && reads).then(|| peer.fit_since.unwrap_or(now));
        }
        let is_fit = is_ready && !self.readable.is_empty();
        self.fit_since = is_fit.then(|| self.fit_since.unwrap_or(now));
    }

    /// Returns the gateways that can own feeds, this one first.
    fn fit_gateways(
        &self,
        ctx: &Context,
        members: &Members,
        config: &NodeConfig,
    ) -> Vec<(GatewayName, ReplicaId)> {
        // This gateway waits a little longer than its peers do, so that it does not own every feed for a moment.
        let own = self
            .fit_since
            .map(|since| (&config.name, ctx.replica_id, since.plus_ms(2 * EXCHANGE_MS)));
        let peers = members.peers.iter().filter_map(|(replica_id, peer)| {
            Some((peer.name.as_ref()?, *replica_id, peer.fit_since?))
        });
        let is_settled =
            |since: MonoTime| ctx.now.since_ms(since) >= SETTLE_MS || !config.expect_peers;
        let settled = own
            .into_iter()
            .chain(peers)
            .filter(|(_, _, since)| is_settled(*since));
        settled
            .map(|(name, replica_id, _)| (name.clone(), replica_id))
            .collect()
    }

    fn assign(
        &mut self,
        ctx: &mut Context,
        logs: &mut Logs,
        members: &Members,
        loads: &Loads,
        config: &NodeConfig,
    ) {
        if self.readable.is_empty() {
            return;
        }
        let fit = self.fit_gateways(ctx, members, config);
        if fit == self.fit && ctx.now < self.assign_at {
            return;
        }
        self.assign_at = ctx.now.plus_ms(ASSIGN_MS);
        // A subscriber without a state requests a replay from its engine, so only a few start at a time.
        let mut starts = self.fetches.subscriber_states();
        let mut roles = Vec::new();
        let ranked: Vec<_> = fit
            .iter()
            .map(|(name, id)| (name_hash(name), name, *id))
            .collect();
        for worker in &self.readable {
            let next = self.next_role(ctx, logs, loads, worker, &ranked);
            if next == self.role(worker) {
                continue;
            }
            if self.role(worker) == Role::Off {
                starts += 1;
                if starts > FEED_STARTS {
                    self.assign_at = ctx.now;
                    continue;
                }
            }
            roles.push((worker.clone(), next));
        }
        self.fit = fit;
        for (worker, role) in roles {
            self.set_role(ctx, logs, &worker, role);
        }
    }

    fn next_role(
        &self,
        ctx: &Context,
        logs: &Logs,
        loads: &Loads,
        worker: &WorkerId,
        fit: &[Fit<'_>],
    ) -> Role {
        let can_own = |gateway| {
            if gateway == ctx.replica_id {
                loads.own.can_own_feed(worker)
            } else {
                loads.can_own_feed(worker, gateway)
            }
        };
        let wanted = wanted_role(worker, ctx.replica_id, fit, can_own);
        let (role, since) = self
            .feeds
            .get(worker)
            .map_or((Role::Off, ctx.now), |feed| (feed.role, feed.role_since));
        if (role, wanted) == (Role::Off, Role::Off) {
            return Role::Off;
        }
        let is_removed = logs
            .replica
            .record(worker)
            .is_some_and(|record| record.incarnation.is_removed());
        match (role, wanted) {
            _ if is_removed || self.fit_since.is_none() => Role::Off,
            (Role::Standby | Role::Publisher, Role::Off) => Role::Leaving,
            (Role::Leaving, Role::Off) if ctx.now.since_ms(since) < LINGER_MS => Role::Leaving,
            _ => wanted,
        }
    }

    fn set_role(&mut self, ctx: &mut Context, logs: &mut Logs, worker: &WorkerId, role: Role) {
        if !self.feeds.contains_key(worker)
            && (role == Role::Off || self.feeds.len() >= WORKERS_MAX)
        {
            return;
        }
        let feed = self.feeds.entry(worker.clone()).or_default();
        if feed.role == role {
            return;
        }
        self.version += 1;
        (feed.role, feed.role_since, feed.version) = (role, ctx.now, self.version);
        if role == Role::Off {
            feed.unpublished.clear();
            feed.report = FeedReport::default();
        }
        self.has_news = true;
        logs.vector.set_own_feed(worker, role.ingests());
        ctx.output(Output::Feed(FeedCommand::Role {
            worker: worker.clone(),
            role,
        }));
        if role == Role::Publisher {
            let _has_ops = self.publish(ctx, logs, worker);
        }
    }

    /// Keeps roles and subscribers in a new replica ID. They are assigned again once the gateway is reachable.
    pub(crate) fn adopt_replica_id(&mut self, now: MonoTime) {
        self.fetches = super::Fetches::default();
        self.exports = super::Exports::default();
        (self.fit_since, self.assign_at) = (None, now);
        self.feeds.retain(|_, feed: &mut Feed| feed.role.ingests());
    }
}

fn worker_hash(worker: &WorkerId) -> u64 {
    xxh3_64_with_seed(worker.name().as_bytes(), u64::from(worker.rank()))
}

fn name_hash(name: &GatewayName) -> u64 {
    xxh3_64(name.as_str().as_bytes())
}

/// Returns the rank of a gateway for a worker. The highest rank is the first owner.
fn rank(worker_hash: u64, name_hash: u64) -> u64 {
    xxh3_64_with_seed(&name_hash.to_le_bytes(), worker_hash)
}

/// Returns the first owner of a worker.
fn owner<'a>(
    worker: &WorkerId,
    names: impl Iterator<Item = &'a GatewayName>,
) -> Option<&'a GatewayName> {
    let seed = worker_hash(worker);
    names.max_by_key(|name| (rank(seed, name_hash(name)), *name))
}

/// Returns whether this gateway is the first owner of a worker.
pub(crate) fn is_owner(config: &NodeConfig, members: &Members, worker: &WorkerId) -> bool {
    owner(worker, members.live_names().chain([&config.name])) == Some(&config.name)
}

/// Returns the role of the gateway `own` for a worker's feed, by its rank among the gateways that can own it. `fit` starts with `own` if
/// it contains it. Of two replica IDs with one name, the newer one counts.
fn wanted_role(
    worker: &WorkerId,
    own: ReplicaId,
    fit: &[Fit<'_>],
    can_own: impl Fn(ReplicaId) -> bool,
) -> Role {
    let Some((&(own_hash, own_name, _), peers)) =
        fit.split_first().filter(|(first, _)| first.2 == own)
    else {
        return Role::Off;
    };
    let seed = worker_hash(worker);
    let (own_rank, mut above) = ((rank(seed, own_hash), own_name, own), None);
    // The search ends at the second name with a higher rank, so it visits about 8 of 64 gateways.
    for &(hash, name, peer) in peers {
        if (rank(seed, hash), name, peer) < own_rank || !can_own(peer) {
            continue;
        }
        if name == own_name || above.is_some_and(|above| above != name) {
            return Role::Off;
        }
        above = Some(name);
    }
    match above {
        _ if !can_own(own) => Role::Off,
        None => Role::Publisher,
        Some(_) => Role::Standby,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losing_a_gateway_moves_only_its_own_workers() {
        let names: Vec<_> = ["a", "b", "c"]
            .iter()
            .map(|name| GatewayName::new(name).expect("a name"))
            .collect();
        let mut owned = [0; 3];
        for nth in 0..300 {
            let worker = WorkerId::new(&format!("w{nth}"), 0).expect("a name");
            let first = owner(&worker, names.iter()).expect("an owner");
            owned[names
                .iter()
                .position(|name| name == first)
                .expect("one of them")] += 1;
            let without =
                owner(&worker, names.iter().filter(|name| *name != &names[0])).expect("an owner");
            assert!(first == &names[0] || without == first);
        }
        assert!(owned.iter().all(|count| *count > 60), "{owned:?}");
    }
}
