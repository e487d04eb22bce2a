//! Runs a fault script, then checks that the mesh converges in time, stays stable and leaks no tasks.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::sleep;

use super::now;
use super::rng::SeededRng;
use super::script::{Event, Fault, HEALED, Script};
use super::socket::Gates;
use super::world::{World, address, gateway, probe};
use crate::statistics::link_failure::LinkFailure;

/// Limit for convergence after the last fault. QUIC closes the connection with a dead peer after 3 s, the backoff of
/// the next dial is up to 5 s, and a dirty replica drops its targets after 5 s (P6).
pub(super) const CONVERGED_WITHIN: Duration = Duration::from_secs(20);
/// Time after which dead connections have been closed and duplicate ones have been resolved.
const SETTLED: Duration = Duration::from_secs(5);
/// How long the links must then stay unchanged.
const STEADY: Duration = Duration::from_secs(3);
/// How long tasks may linger after the last process exits.
const ENDED_WITHIN: Duration = Duration::from_secs(5);
const STEP_MS: u64 = 50;

/// Results of a run, to check that the runs cover enough situations.
#[derive(Clone, Debug, Default)]
pub(super) struct Played {
    pub(super) converged: Duration,
    pub(super) datagrams: u64,
    pub(super) trace: u64,
    pub(super) stalled: u64,
    pub(super) new_replica_ids: u64,
    pub(super) overflowed: u64,
    pub(super) duplicate_links: u64,
    pub(super) dials_timed_out: u64,
    pub(super) placed_bytes: u64,
}

struct Player {
    world: World,
    script: Script,
    rng: SeededRng,
    /// The active faults, each with its end time in milliseconds and any gates that it closed.
    open: Vec<(u64, Event, Option<Gates>)>,
    moves: u8,
    played: Played,
}

/// Runs a script.
pub(super) async fn play(script: &Script) -> Played {
    let mut world = World::new(script.seed, script.paths);
    for index in 0..script.gateways {
        let others = (0..script.gateways)
            .filter(|other| *other != index && (script.all_seeds || *other == 0));
        let mut config = gateway(index, &others.collect::<Vec<_>>());
        config.report_quality = script.report_quality;
        world.start(config);
    }

    let rng = SeededRng::new(script.seed, "traffic");
    let mut player = Player {
        world,
        script: script.clone(),
        rng,
        open: Vec::new(),
        moves: 0,
        played: Played::default(),
    };

    player.disturb().await;
    player.heal();
    player.converge().await;
    player.end().await
}

impl Player {
    /// Generates traffic while starting and ending faults on schedule.
    async fn disturb(&mut self) {
        let events = std::mem::take(&mut self.script.events);
        let mut coming = events.into_iter().peekable();
        let mut at_ms = 0;
        while Duration::from_millis(at_ms) < HEALED {
            let expired: Vec<_> = self
                .open
                .extract_if(.., |(until, _, _)| *until <= at_ms)
                .collect();
            for (_, event, gates) in expired {
                self.end_fault(event.fault, gates);
            }
            while let Some(event) = coming.next_if(|event| event.at_ms <= at_ms) {
                let gates = self.begin_fault(event.fault).await;
                self.open.push((event.at_ms + event.for_ms, event, gates));
            }

            self.traffic();
            self.world.pass(Duration::from_millis(STEP_MS)).await;
            at_ms += STEP_MS;
        }
    }

    /// Submits one time step's worth of random probes and placements to each gateway.
    fn traffic(&mut self) {
        for index in 0..self.script.gateways {
            if self.world.processes[index].is_some() && self.rng.happens(100) {
                let _ = self.world.process(index).mesh.submit(probe());
            }

            let chains = 1 + STEP_MS / self.script.place_every_ms;
            let chance = (1_000 * STEP_MS / self.script.place_every_ms).min(1_000);
            for _ in 0..chains {
                if self.rng.happens(chance) {
                    let blocks = self.rng.between(1, self.script.blocks_max);
                    self.played.placed_bytes +=
                        u64::from(self.world.place(index, blocks)) * blocks * 8;
                }
            }
        }
    }

    /// Injects a fault. For a stall, returns the gates that must be opened to end it.
    async fn begin_fault(&mut self, fault: Fault) -> Option<Gates> {
        match fault {
            Fault::Cut(..) | Fault::OneWay(..) | Fault::Isolate(_) | Fault::Halves(_) => {
                for (from, to) in self.cuts(fault) {
                    self.world.simulation.network.cut(from, to);
                }
            }
            Fault::Crash(who) | Fault::Swap(who) | Fault::Move(who) => {
                self.count(who);
                self.world.crash(who);
            }
            Fault::Leave(who) => {
                self.count(who);
                self.world.leave(who).await;
            }
            Fault::StallLoop(who) | Fault::StallAll(who) => {
                let process = self.world.processes[who].as_ref()?;
                return Some(process.stall(matches!(fault, Fault::StallAll(_))));
            }
            Fault::ChangeAddress(who) => {
                let process = self.world.processes[who].as_ref()?;
                let mut appears = process.address();
                appears.set_port(40_000);
                self.world
                    .simulation
                    .network
                    .change_address(process.address(), appears);
            }
        }
        None
    }

    /// Undoes a fault, restarting the affected process if necessary.
    fn end_fault(&mut self, fault: Fault, gates: Option<Gates>) {
        match fault {
            Fault::Cut(..) | Fault::OneWay(..) | Fault::Isolate(_) | Fault::Halves(_) => {
                for (from, to) in self.cuts(fault) {
                    self.world.simulation.network.restore(from, to);
                }
            }
            Fault::Crash(who) | Fault::Swap(who) | Fault::Leave(who) => self.world.restart(who),
            Fault::Move(who) => {
                if let Some(config) = self.world.down.get_mut(&who) {
                    self.moves += 1;
                    config.address.set_port(8_000 + u16::from(self.moves));
                }
                self.world.restart(who);
            }
            Fault::StallLoop(_) | Fault::StallAll(_) => {
                if let Some(gates) = gates {
                    gates.turns.open();
                    gates.quic.open();
                }
            }
            // A NAT keeps the new address.
            Fault::ChangeAddress(_) => {}
        }
    }

    /// Returns the (source, destination) pairs that a network fault blocks.
    fn cuts(&self, fault: Fault) -> Vec<(std::net::SocketAddr, std::net::SocketAddr)> {
        let all = self.script.gateways;
        let at = |index: usize| {
            self.world.processes[index]
                .as_ref()
                .map_or(address(index), |process| process.address())
        };

        let mut cuts = Vec::new();
        for (from, to) in (0..all)
            .flat_map(|from| (0..all).map(move |to| (from, to)))
            .filter(|(from, to)| from != to)
        {
            let low = from.min(to);
            let high = from.max(to);
            let is_cut = match fault {
                Fault::Cut(a, b) => (low, high) == (a.min(b), a.max(b)),
                Fault::OneWay(a, b) => (from, to) == (a, b),
                Fault::Isolate(a) => from == a || to == a,
                Fault::Halves(n) => low < n && high >= n,
                Fault::Crash(_) | Fault::Swap(_) | Fault::Leave(_) | Fault::Move(_) => false,
                Fault::StallLoop(_) | Fault::StallAll(_) | Fault::ChangeAddress(_) => false,
            };
            if is_cut {
                cuts.push((at(from), at(to)));
            }
        }
        cuts
    }

    /// Adds the counters of a process before it ends.
    fn count(&mut self, who: usize) {
        let Some(process) = &self.world.processes[who] else {
            return;
        };
        let counters = process.mesh.counters();
        self.played.stalled += counters.restarts_stalled.get();
        self.played.duplicate_links += counters.dials_failed.get(LinkFailure::Duplicate);
        self.played.dials_timed_out += counters.dials_failed.get(LinkFailure::TimedOut);
        self.played.new_replica_ids += counters.new_replica_ids.get();
    }

    /// Ends all faults. The paths keep their properties, but lose at most 1 % of the datagrams.
    fn heal(&mut self) {
        for (_, event, gates) in std::mem::take(&mut self.open) {
            self.end_fault(event.fault, gates);
        }

        self.world.simulation.network.restore_all();
        let paths = self.script.paths;
        self.world
            .simulation
            .network
            .set_paths(super::network::Paths {
                loss_permille: paths.loss_permille.min(10),
                ..paths
            });
        for process in self.world.running() {
            process.platform.report_quality.lock().wrong_permille = 0;
        }

        let down: Vec<usize> = self.world.down.keys().copied().collect();
        for index in down {
            self.world.restart(index);
        }

        // Add new state that must reach every gateway, so that stale but equal statuses cannot pass for convergence.
        for index in 0..self.script.gateways {
            self.world.add_worker(index);
        }
    }

    /// Waits for convergence, then checks that the replicas stay equal and no link flaps.
    async fn converge(&mut self) {
        let took = self
            .world
            .until(
                "all clean, equal and linked",
                CONVERGED_WITHIN,
                World::has_converged,
            )
            .await;
        self.played.converged = took;

        self.world.pass(SETTLED).await;
        let before: Vec<_> = self
            .world
            .running()
            .map(|process| process.linked())
            .collect();
        self.world.pass(STEADY).await;

        assert!(
            self.world.agrees(),
            "seed {}: the replicas diverged again\n{}",
            self.script.seed,
            self.world.describe()
        );
        assert!(
            self.world.has_placed(),
            "seed {}: lost\n{}",
            self.script.seed,
            self.world.describe()
        );
        for (process, before) in self.world.running().zip(before) {
            for ((name, up_ms), (was, was_ms)) in process.linked().into_iter().zip(before) {
                assert!(
                    name == was && up_ms > was_ms,
                    "seed {}: a link flapped\n{}",
                    self.script.seed,
                    self.world.describe()
                );
            }
        }
    }

    /// Ends all processes, and checks that all tasks end.
    async fn end(mut self) -> Played {
        for index in 0..self.script.gateways {
            self.count(index);
            if self.rng.happens(500) {
                self.world.crash(index);
            } else {
                self.world.leave(index).await;
            }
        }

        let counts = self.world.simulation.network.counts();
        self.played.datagrams = counts.sent;
        self.played.overflowed = counts.overflowed;
        self.played.trace = self.world.simulation.network.trace();

        let until = now() + ENDED_WITHIN;
        // One task remains, which runs the simulated network.
        while Handle::current().metrics().num_alive_tasks() > 1 {
            let left = Handle::current().metrics().num_alive_tasks() - 1;
            assert!(
                now() < until,
                "seed {}: {left} tasks are left after {ENDED_WITHIN:?}",
                self.script.seed
            );
            sleep(Duration::from_millis(100)).await;
        }
        self.played
    }
}
