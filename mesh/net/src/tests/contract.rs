//! The transport contract: on one connection, all frames of a class arrive once, in order and without gaps. If a frame
//! cannot be delivered, both sides see that the link is down. `Writable` always follows `Blocked`.
//!
//! The test uses the links without a node. It sends numbered frames over bad paths, with slow readers and lost
//! connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use covey_mesh::input::{Input, Link};
use tokio::time::timeout_at;

use super::network::Paths;
use super::process::{Process, Simulation};
use super::rng::SeededRng;
use super::script::paths;
use super::world::{World, address, gateway};
use super::{now, run};
use crate::links::link_table::LinkTable;
use crate::links::network::Network;

const STEP: Duration = Duration::from_millis(10);
/// Class, number of the connection, number of the frame.
const HEADER_BYTES: usize = 1 + 8 + 8;

/// A gateway without a node, and its record of frames.
struct Endpoint {
    network: Network,
    links: LinkTable,
    /// Number of connections with each peer.
    connections: BTreeMap<ReplicaId, u64>,
    outgoing: BTreeMap<ReplicaId, Outgoing>,
    /// Number of the connection and of the next frame.
    incoming: BTreeMap<(ReplicaId, Class), (u64, u64)>,
    received: u64,
    pauses: u64,
}

/// Frames to one peer on the current connection.
#[derive(Default)]
struct Outgoing {
    next: [u64; 3],
    is_blocked: bool,
}

impl Endpoint {
    fn start(simulation: &Simulation, index: usize, others: &[usize]) -> Self {
        let (setup, _) = Process::setup(simulation, &gateway(index, others));
        let resources = setup.resources.expect("the mesh is on");
        let network = Network::start(
            &resources,
            &setup.shared,
            &setup.config.node,
            setup.state.replica_id(),
        )
        .expect("the network starts");
        let links = LinkTable::new(Arc::clone(&network.context));
        Self {
            network,
            links,
            connections: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            incoming: BTreeMap::new(),
            received: 0,
            pauses: 0,
        }
    }

    /// Handles up to `events_max` events within `time`.
    async fn work(&mut self, time: Duration, events_max: usize) {
        let until = now() + time;
        for _ in 0..events_max {
            let Ok(Some(event)) = timeout_at(until, self.network.events.recv()).await else {
                break;
            };
            self.links.on_event(event);
            self.handle_inputs();
        }
        tokio::time::sleep_until(until).await;
        let now = self.network.context.now();
        self.links.handle_timeouts(now);
        let _ = self.links.tick(now);
        self.handle_inputs();
    }

    fn handle_inputs(&mut self) {
        while let Some(input) = self.links.poll_input() {
            match input {
                Input::Link(Link::Up(replica_id)) => {
                    *self.connections.entry(replica_id).or_default() += 1;
                    self.outgoing.insert(replica_id, Outgoing::default());
                    for class in Class::ALL {
                        self.incoming.remove(&(replica_id, class));
                    }
                }
                Input::Link(Link::Down(replica_id)) => {
                    assert!(
                        self.outgoing.remove(&replica_id).is_some(),
                        "down without up"
                    );
                }
                Input::Link(Link::Blocked(replica_id)) => {
                    self.pauses += 1;
                    self.outgoing
                        .get_mut(&replica_id)
                        .expect("the peer is linked")
                        .is_blocked = true;
                }
                Input::Link(Link::Writable(replica_id)) => {
                    self.outgoing
                        .get_mut(&replica_id)
                        .expect("the peer is linked")
                        .is_blocked = false;
                }
                Input::Received { from, bytes } => self.receive(from, &bytes),
                Input::Member(_) | Input::Link(Link::Probe(_)) => {}
                Input::Local(_) | Input::ReplicaIdTaken | Input::Elapsed => {
                    unreachable!("unexpected input: {input:?}")
                }
            }
        }
    }

    fn receive(&mut self, from: ReplicaId, bytes: &[u8]) {
        assert!(
            self.outgoing.contains_key(&from),
            "a frame on a link that is down"
        );
        self.received += 1;
        let class = Class::ALL[usize::from(bytes[0])];
        let number =
            |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let (connection, frame) = (number(1), number(9));
        let (expected, next) = *self
            .incoming
            .entry((from, class))
            .or_insert((connection, 0));
        assert_eq!(
            expected, connection,
            "frames of two connections on one link"
        );
        assert_eq!(
            frame, next,
            "{class:?}, connection {connection}: lost, repeated or out of order"
        );
        self.incoming.insert((from, class), (connection, frame + 1));
    }

    fn send(&mut self, to: ReplicaId, class: Class, size: usize) {
        let connection = self.connections[&to];
        let Some(outgoing) = self.outgoing.get_mut(&to) else {
            return;
        };
        if outgoing.is_blocked && class == Class::Push {
            return;
        }
        let number = outgoing.next[class as usize];
        outgoing.next[class as usize] += 1;
        let mut frame = vec![0; HEADER_BYTES + size];
        frame[0] = class as u8;
        frame[1..9].copy_from_slice(&connection.to_le_bytes());
        frame[9..HEADER_BYTES].copy_from_slice(&number.to_le_bytes());
        self.links.send(to, class, Bytes::from(frame));
        self.handle_inputs();
    }
}

/// Exchanges frames between three endpoints for ten seconds, then waits until all have arrived. Returns the numbers of
/// frames, pauses and connections.
async fn exchange(seed: u64) -> [u64; 3] {
    let mut rng = SeededRng::new(seed, "contract");
    let bad = Paths {
        loss_permille: rng.between(0, 50),
        ..paths(&mut rng)
    };
    let world = World::new(seed, bad);
    let others = |index: usize| (0..3).filter(|other| *other != index).collect::<Vec<_>>();
    let mut endpoints: Vec<Endpoint> = (0..3)
        .map(|index| Endpoint::start(&world.simulation, index, &others(index)))
        .collect();
    let mut slow_until = [0u64; 3];
    for step in 0..1_000 {
        for (index, endpoint) in endpoints.iter_mut().enumerate() {
            if rng.happens(2) {
                slow_until[index] = step + rng.between(10, 200);
            }
            let events_max = if step < slow_until[index] {
                1
            } else {
                usize::MAX
            };
            for replica_id in endpoint.outgoing.keys().copied().collect::<Vec<_>>() {
                let class = rng.one_of(&Class::ALL);
                let size = usize::try_from(rng.log_between(1, 60_000)).expect("small");
                for _ in 0..rng.below(4) {
                    endpoint.send(replica_id, class, size);
                }
            }
            endpoint.work(STEP / 3, events_max).await;
        }
        if rng.happens(4) {
            world
                .simulation
                .network
                .cut(address(0), address(1 + usize::from(rng.happens(500))));
        }
        if rng.happens(4) {
            world.simulation.network.restore_all();
        }
    }
    world.simulation.network.restore_all();
    world.simulation.network.set_paths(Paths::healthy());
    for _ in 0..600 {
        for endpoint in &mut endpoints {
            endpoint.work(STEP, usize::MAX).await;
        }
    }
    for endpoint in &endpoints {
        assert_eq!(
            endpoint.outgoing.len(),
            2,
            "seed {seed}: a link is missing at the end"
        );
        assert!(
            endpoint
                .outgoing
                .values()
                .all(|outgoing| !outgoing.is_blocked),
            "seed {seed}: still blocked"
        );
    }
    let sum = |of: fn(&Endpoint) -> u64| endpoints.iter().map(of).sum();
    [
        sum(|endpoint| endpoint.received),
        sum(|endpoint| endpoint.pauses),
        sum(|one| one.connections.values().sum()),
    ]
}

#[test]
fn frames_arrive_once_and_in_order_or_the_link_goes_down() {
    sweep(2);
}

fn sweep(seeds: u64) {
    let mut total = [0; 3];
    for seed in 0..seeds {
        let one = run(exchange(seed));
        total = std::array::from_fn(|at| total[at] + one[at]);
    }
    eprintln!("frames, pauses, connections: {total:?}");
    assert!(
        total[0] > 2_500 * seeds && total[1] > seeds / 4 && total[2] > 6 * seeds,
        "too few situations: {total:?}"
    );
}

mod slow {
    use super::*;

    #[test]
    fn forty_seeds() {
        sweep(40);
    }
}
