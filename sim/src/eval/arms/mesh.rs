//! Covey's arms: each gateway consists of the real node, index and policy.
//!
//! The network delivers the frames of each stream in order, each after a random delay. Not here: a single gateway (`gateway`), faults
//! (`faults`), other network faults (`world`).

mod event;
mod faults;
mod gateway;
mod syncer;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use covey::kv_events::Scope;
use covey::request::RequestKey;
use covey::router::REGISTERS_SETTLE;
use covey_crdt::chain::Address;
use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::lane::LaneId;
use covey_crdt::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};
use covey_mesh::class::Class;
use covey_mesh::feed::{FeedHealth, FeedReport};
use covey_mesh::input::{Input, Local};

use self::event::Event;
use self::gateway::Gateway;
use self::syncer::{CAPACITY_TOKENS, Update};
use super::{Arm, Arrival, Decision, Router, Setting};
use crate::eval::fleet::{Fleet, Sent};
use crate::eval::lru::Touched;
use crate::scenario::presets::diverged_holders;
use crate::workload::SeededRng;

// Times are in microseconds.
/// Time between the start of the mesh and the first request.
const LEAD_US: u64 = 10_000_000;
/// Time at which gateways start to probe workers, and at which feeds start.
const PROBE_US: u64 = 4_000_000;
const FEEDS_US: u64 = 8_000_000;
/// Interval of the probes of each worker, ±10 %: the default of real gateways.
const PROBE_EVERY_US: u64 = 3_000_000;
/// The interval while another gateway is unreachable.
const PROBE_EVERY_UNREACHABLE_US: u64 = 1_000_000;
/// Time between a step of an engine and the publication of its events by a gateway.
const EVENT_DELAY_US: u64 = 5_000;
/// Minimum delay of a frame, and the mean of the additional random delay.
const FRAME_DELAY_US: u64 = 250;
/// Time after a placement at which its pending prompt has ended.
const PENDING_US: u64 = 1_000_000;
/// Time between the last response and the comparison of replicas.
const SETTLE_US: u64 = 3_000_000;

/// Costs of the mesh and its state at the end.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MeshResults {
    /// Mean bytes per second that a gateway sends.
    pub bytes_per_gateway_per_s: f64,
    /// 99th percentile of the time between a placement and its application at another gateway, in milliseconds.
    pub propagation_p99_ms: u64,
    /// Holders that differ between gateways at the end.
    pub diverged_holders: u64,
}

/// All gateways and the network.
pub(in crate::eval) struct MeshRouter {
    reads_events: bool,
    keyspace: Arc<Keyspace>,
    gateways: Vec<Gateway>,
    workers: Vec<WorkerId>,
    boot_id: BootId,
    cache_tokens: u64,
    setting: Setting,
    /// Future events by time, then by number.
    events: BTreeMap<(u64, u64), Event>,
    event_count: u64,
    rng: SeededRng,
    /// Arrival of the last frame of each stream.
    streams: HashMap<(usize, usize, Class), u64>,
    /// For each block of the trace: the address of its parent, and its own.
    addresses: HashMap<u64, (Address, Address)>,
    /// Number of batches that each engine has published.
    positions: Vec<u64>,
    /// Number of requests at each worker.
    in_flight: Vec<u32>,
    /// Data that the gateways have not sent yet; only for the arm `peer-syncer`.
    updates: Option<Vec<Update>>,
    /// Whether the first gateway is isolated.
    is_isolated: bool,
    now_us: u64,
}

impl MeshRouter {
    pub(super) fn new(arm: Arm, fleet: &Fleet, setting: &Setting) -> Self {
        let config = fleet.config;
        let model = ModelName::new("eval").expect("a valid name");
        let keyspace = Keyspace::new(model, Unit::Tokens, config.block_tokens, HashKey::ZERO.id());
        let mut router = Self {
            reads_events: arm == Arm::CoveyEvents,
            keyspace: Arc::new(keyspace.expect("a valid block size")),
            gateways: (0..setting.gateways)
                .map(|nth| Gateway::new(nth, setting, 0))
                .collect(),
            workers: (0..config.workers)
                .map(|nth| WorkerId::new(&format!("w{nth}"), 0).expect("a valid name"))
                .collect(),
            boot_id: BootId::new("1").expect("a valid boot ID"),
            cache_tokens: if arm == Arm::PeerSyncer {
                CAPACITY_TOKENS
            } else {
                config.cache_tokens
            },
            setting: *setting,
            events: BTreeMap::new(),
            event_count: 0,
            rng: SeededRng::new(setting.seed, "eval network", 0),
            streams: HashMap::new(),
            addresses: HashMap::new(),
            positions: vec![0; config.workers],
            in_flight: vec![0; config.workers],
            updates: (arm == Arm::PeerSyncer)
                .then(|| (0..setting.gateways).map(|_| Update::default()).collect()),
            is_isolated: false,
            now_us: 0,
        };
        router.connect_all(true);
        if matches!(arm, Arm::CoveyIsolated | Arm::PeerSyncer) {
            router.at(PROBE_US, Event::IsolateAll);
        }
        router.schedule_fault();
        router.start();
        router
    }

    /// Runs until the first request can arrive.
    fn start(&mut self) {
        for nth in 0..self.gateways.len() {
            self.schedule_deadline(nth);
        }
        self.run_until(PROBE_US);
        for nth in 0..self.gateways.len() {
            self.add_workers(nth);
        }
        for gateway in 0..self.gateways.len() {
            for worker in 0..self.workers.len() {
                let first_us = PROBE_US + self.rng.below(PROBE_EVERY_US as usize) as u64;
                self.at(first_us, Event::Probe { gateway, worker });
            }
        }
        self.run_until(FEEDS_US);
        if self.reads_events {
            for worker in 0..self.workers.len() {
                let op = self.op(worker, true, Vec::new());
                self.publish_events(worker, &op);
                let report = FeedReport {
                    health: FeedHealth::Exact,
                    ..FeedReport::default()
                };
                for nth in 0..self.gateways.len() {
                    let worker = self.workers[worker].clone();
                    self.handle(nth, Input::Local(Local::FeedReport { worker, report }));
                }
            }
        }
        self.run_until(LEAD_US);
    }

    /// Adds all workers to a gateway, as if it had probed them.
    fn add_workers(&mut self, nth: usize) {
        for worker in self.workers.clone() {
            let (model, boot_id) = (&self.keyspace.model, self.boot_id.clone());
            self.gateways[nth].add_worker(&worker, model, boot_id, self.cache_tokens);
            if self.reads_events {
                self.handle(
                    nth,
                    Input::Local(Local::CanReadEvents { worker, can: true }),
                );
            }
        }
        self.drain(nth);
    }

    fn at(&mut self, at_us: u64, event: Event) {
        self.event_count += 1;
        self.events.insert((at_us, self.event_count), event);
    }

    fn run_until(&mut self, until_us: u64) {
        while let Some(entry) = self
            .events
            .first_entry()
            .filter(|entry| entry.key().0 <= until_us)
        {
            let ((at_us, _), event) = entry.remove_entry();
            self.now_us = at_us;
            self.run(event);
        }
        self.now_us = until_us;
    }

    fn run(&mut self, event: Event) {
        match event {
            Event::Frame { to, from, bytes } => {
                if let Some(to) = self.gateway_of(to) {
                    self.handle(to, Input::Received { from, bytes });
                }
            }
            Event::Deadline { gateway } => {
                if self.gateways[gateway].is_due(self.now_us) {
                    self.handle(gateway, Input::Elapsed);
                }
            }
            Event::Load { gateway } => {
                for local in self.gateways[gateway].sample() {
                    self.sync_later(gateway, &local);
                    self.handle(gateway, Input::Local(local));
                }
            }
            Event::Tick { gateway } => {
                self.gateways[gateway].set_time(self.now_us);
                self.gateways[gateway].router.tick();
                self.drain(gateway);
            }
            Event::Probe { gateway, worker } => self.probe(gateway, worker),
            Event::Report {
                gateway,
                worker,
                requests,
                accounted,
            } => {
                self.gateways[gateway].set_time(self.now_us);
                self.gateways[gateway].publish();
                let router = &self.gateways[gateway].router;
                let worker = router
                    .worker(&self.workers[worker])
                    .expect("a listed worker");
                router.probes().record_total(&worker, requests, accounted);
            }
            Event::ConnectFirst { is_up } => self.connect_first(is_up),
            Event::IsolateAll => self.connect_all(false),
            Event::Sync { gateway } => self.sync(gateway),
            Event::Synced { from, update } => self.synced(from, &update),
            Event::ReplaceFirst => self.replace_first(),
            Event::Unreachable { gateway, share } => {
                self.gateways[gateway].set_unreachable_share(share);
            }
            Event::Batch { worker, op } => self.publish_events(worker, &op),
        }
    }

    /// Requests the number of requests of a worker.
    fn probe(&mut self, gateway: usize, worker: usize) {
        self.gateways[gateway].publish();
        let router = &self.gateways[gateway].router;
        let listed = router
            .worker(&self.workers[worker])
            .expect("a listed worker");
        let (requests, accounted) = (
            self.in_flight[worker],
            router.link().accounted(&listed).requests,
        );
        let pause_us = if router.link().view().unreachable_share() == 0.0 {
            PROBE_EVERY_US
        } else {
            PROBE_EVERY_UNREACHABLE_US
        };
        let settled_us = self.now_us + REGISTERS_SETTLE.as_micros() as u64;
        self.at(
            settled_us,
            Event::Report {
                gateway,
                worker,
                requests,
                accounted,
            },
        );
        let next_us = self.now_us + (pause_us as f64 * (0.9 + 0.2 * self.rng.unit())) as u64;
        self.at(next_us, Event::Probe { gateway, worker });
    }

    fn gateway_of(&self, replica_id: ReplicaId) -> Option<usize> {
        self.gateways
            .iter()
            .position(|gateway| gateway.replica_id() == replica_id)
    }

    /// Passes an input to a gateway and sends the resulting frames.
    fn handle(&mut self, nth: usize, input: Input) {
        for (replica_id, class, bytes) in self.gateways[nth].handle(self.now_us, input) {
            let Some(to) = self.gateway_of(replica_id) else {
                continue;
            };
            if self.is_isolated && (nth == 0 || to == 0) {
                continue;
            }
            let delay_us = FRAME_DELAY_US + self.rng.exponential(FRAME_DELAY_US as f64) as u64;
            let last_us = self.streams.entry((nth, to, class)).or_default();
            *last_us = (self.now_us + delay_us).max(*last_us + 1);
            let at_us = *last_us;
            let from = self.gateways[nth].replica_id();
            self.at(
                at_us,
                Event::Frame {
                    to: replica_id,
                    from,
                    bytes,
                },
            );
        }
        self.schedule_deadline(nth);
    }

    fn schedule_deadline(&mut self, nth: usize) {
        if let Some(at_us) = self.gateways[nth].new_deadline(self.now_us) {
            self.at(at_us, Event::Deadline { gateway: nth });
        }
    }

    /// Passes the ops of a gateway's router to its node, and schedules the publication of its load.
    fn drain(&mut self, nth: usize) {
        for local in self.gateways[nth].take_locals() {
            self.sync_later(nth, &local);
            self.handle(nth, Input::Local(local));
        }
        if let Some(at_us) = self.gateways[nth].new_sample(self.now_us) {
            self.at(at_us, Event::Load { gateway: nth });
        }
    }

    /// Passes an op of an engine's feed to the gateways that read this engine.
    fn publish_events(&mut self, worker: usize, op: &StoredOp) {
        for nth in 0..self.gateways.len() {
            if self.gateways[nth].ingests(&self.workers[worker]) {
                self.handle(nth, Input::Local(Local::FeedOp(Box::new(op.clone()))));
            }
        }
    }

    /// Returns the next op of an engine's feed.
    fn op(&self, worker: usize, begins: bool, lanes: Vec<StoredLane>) -> StoredOp {
        let incarnation = Incarnation {
            counter: 1,
            boot_id: self.boot_id.clone(),
        };
        let position = self.positions[worker];
        let key = StoredKey {
            incarnation,
            generation: Generation::default(),
            position,
            part: 0,
        };
        StoredOp {
            worker: self.workers[worker].clone(),
            key,
            begins,
            is_last: true,
            is_complete: true,
            layout: None,
            lanes,
        }
    }

    /// Returns the key of a request. The tokens of each block are derived from its ID, so that equal IDs have equal blocks.
    fn key(&mut self, blocks: &[u64]) -> RequestKey {
        let block_tokens = self.keyspace.block_units as usize;
        let mut tokens = vec![0_u32; blocks.len() * block_tokens];
        for (id, tokens) in blocks.iter().zip(tokens.chunks_exact_mut(block_tokens)) {
            (tokens[0], tokens[1]) = (*id as u32, (*id >> 32) as u32);
        }
        let key = RequestKey::of_tokens(&self.keyspace, &HashKey::ZERO, Scope::default(), &tokens);
        let mut address = Address::ROOT;
        for (id, hash) in blocks.iter().zip(key.chain().iter()) {
            let before = address;
            address = before.extend(&[*hash]);
            self.addresses.insert(*id, (before, address));
        }
        key
    }

    /// Returns the changes of a cache as its feed reports them. Both lists have the deepest block of a chain first.
    fn changes(&self, touched: &Touched) -> StoredLane {
        let addresses = |ids: &[u64]| -> Vec<_> {
            ids.iter()
                .rev()
                .filter_map(|id| self.addresses.get(id))
                .collect()
        };
        let (new, gone) = (addresses(&touched.added), addresses(&touched.removed));
        let added = new.chunk_by(|one, next| one.1 == next.0).map(|path| Added {
            after: path[0].0,
            hashes: path.iter().map(|(_, block)| block.hash).collect(),
            skipped: 0,
        });
        let removed = gone.chunk_by(|one, next| one.1 == next.0);
        let removed = removed
            .map(|path| Removed {
                last: path[path.len() - 1].1,
                blocks: path.len() as u32,
            })
            .collect();
        StoredLane {
            keyspace: Arc::clone(&self.keyspace),
            lane: LaneId::PLAIN,
            added: added.collect(),
            removed,
        }
    }
}

impl Router for MeshRouter {
    fn is_ready(&mut self, now_us: u64, gateway: usize) -> bool {
        self.run_until(now_us + LEAD_US);
        self.gateways[gateway].publish();
        !self.gateways[gateway].router.link().is_stale()
    }

    fn route(&mut self, now_us: u64, arrival: &Arrival<'_>, _: &Fleet) -> Decision {
        self.run_until(now_us + LEAD_US);
        let key = self.key(&arrival.request.blocks);
        let gateway = &mut self.gateways[arrival.gateway];
        gateway.set_time(self.now_us);
        let (worker, is_degraded) = gateway.route(arrival.nth, key);
        self.drain(arrival.gateway);
        let worker = self
            .workers
            .iter()
            .position(|id| *id == worker)
            .expect("a worker of the fleet");
        Decision {
            worker,
            took_us: 0,
            is_degraded,
        }
    }

    fn sent(&mut self, _: u64, _: &Arrival<'_>, worker: usize) {
        self.in_flight[worker] += 1;
    }

    fn responded(&mut self, now_us: u64, arrival: &Arrival<'_>, worker: usize, sent: &Sent) {
        self.run_until(now_us + LEAD_US);
        self.in_flight[worker] -= 1;
        self.gateways[arrival.gateway].set_time(self.now_us);
        self.gateways[arrival.gateway].responded(arrival.nth);
        self.drain(arrival.gateway);
        let gateway = arrival.gateway;
        self.at(self.now_us + PENDING_US, Event::Tick { gateway });
        if self.reads_events {
            self.positions[worker] += 1;
            let lane = self.changes(&sent.touched);
            let op = Box::new(self.op(worker, false, vec![lane]));
            self.at(self.now_us + EVENT_DELAY_US, Event::Batch { worker, op });
        }
    }

    fn finish(&mut self) -> Option<MeshResults> {
        let seconds = self.now_us.saturating_sub(LEAD_US).max(1) as f64 / 1e6;
        let bytes: u64 = self.gateways.iter().map(|gateway| gateway.sent_bytes).sum();
        self.run_until(self.now_us + SETTLE_US);
        let mut delays: Vec<u64> = self
            .gateways
            .iter()
            .flat_map(|gateway| gateway.delays_ms.iter().copied())
            .collect();
        delays.sort_unstable();
        let p99 = (delays.len() * 99 / 100).min(delays.len().saturating_sub(1));
        Some(MeshResults {
            bytes_per_gateway_per_s: bytes as f64 / self.gateways.len() as f64 / seconds,
            propagation_p99_ms: delays.get(p99).copied().unwrap_or(0),
            diverged_holders: diverged_holders(self.gateways.iter().map(Gateway::node)),
        })
    }
}
