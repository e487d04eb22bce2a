//! [`Network`] connects the accounts of several gateways over links that are slow, and can fail in either direction.
//!
//! As in the mesh, a short outage only delays registers. After a longer one, the reader first considers the writer
//! unreachable, and then withdraws its registers. When the link returns, it delivers all registers, however old they are.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::MeshMs;

use crate::clock::{Instant, Now};
use crate::random::mix;
use crate::registers::{Registers, Topic};
use crate::tenants::Accounts;
use crate::tenants::usage::TenantUsage;

pub(super) const STEP: Duration = Duration::from_millis(50);
const UNREACHABLE_AFTER: Duration = Duration::from_millis(2_500);
const WITHDRAWN_AFTER: Duration = Duration::from_secs(6);

type Values = BTreeMap<Topic, Arc<[u8]>>;

pub(super) struct Gateway {
    pub(super) accounts: Accounts,
    /// The gateway's clocks, which are up to an hour off.
    pub(super) now: Now,
    pub(super) published: Values,
    id: ReplicaId,
    registers: Arc<Registers>,
    /// The incoming links, by writer.
    links: BTreeMap<ReplicaId, Link>,
}

#[derive(Default)]
struct Link {
    in_transit: VecDeque<Values>,
    delivered: Values,
    silence: Duration,
}

#[derive(Default)]
pub(super) struct Network {
    pub(super) gateways: Vec<Gateway>,
    /// The links that are down, as indexes of writer and reader.
    pub(super) cuts: BTreeSet<[usize; 2]>,
    /// The number of register changes so far.
    pub(super) writes: usize,
    random: u64,
}

impl Network {
    pub(super) fn new(gateways: usize, seed: u64) -> Self {
        let mut network = Self {
            random: mix(seed),
            ..Self::default()
        };
        network.gateways = (0..gateways).map(|_| network.new_gateway()).collect();
        network.wait(Duration::from_secs(1));
        network
    }

    pub(super) fn random_below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(1);
        mix(self.random) % bound
    }

    pub(super) fn random_gateway(&mut self) -> usize {
        self.random_below(self.gateways.len() as u64) as usize
    }

    fn new_gateway(&mut self) -> Gateway {
        let id = ReplicaId(self.random_below(u64::MAX).into());
        let registers = Arc::default();
        let accounts = Accounts::new(&registers);
        accounts.start_mesh(id);

        let now = Now {
            instant: Instant::from_micros(self.random_below(3_600_000_000)),
            mesh_time: MeshMs(self.random_below(3_600_000)),
        };
        Gateway {
            accounts,
            now,
            published: Values::new(),
            id,
            registers,
            links: BTreeMap::new(),
        }
    }

    /// Replaces a gateway with a new process.
    pub(super) fn restart(&mut self, index: usize) {
        self.gateways[index] = self.new_gateway();
    }

    /// Restarts only a gateway's mesh node, under a new replica ID.
    pub(super) fn rejoin(&mut self, index: usize) {
        let id = ReplicaId(self.random_below(u64::MAX).into());
        let gateway = &mut self.gateways[index];
        gateway.id = id;
        gateway.links.clear();
        gateway.accounts.start_mesh(id);
    }

    /// Returns an account's level at each gateway.
    pub(super) fn levels(&self, id: u64) -> Vec<TenantUsage> {
        self.gateways
            .iter()
            .map(|gateway| {
                gateway
                    .accounts
                    .inspect(id, gateway.now.instant, |account| account.level())
            })
            .collect()
    }

    pub(super) fn wait(&mut self, duration: Duration) {
        for _ in 0..steps_in(duration) {
            for writer in 0..self.gateways.len() {
                self.send(writer);
            }
            for gateway in &mut self.gateways {
                gateway.receive();
                gateway.now.instant += STEP;
                gateway.now.mesh_time.0 += STEP.as_millis() as u64;
            }
        }
    }

    fn send(&mut self, writer: usize) {
        let gateway = &mut self.gateways[writer];
        gateway.accounts.sweep(gateway.now.instant);
        for register in gateway.registers.take_changes() {
            let topic = Topic::parse(&register.name).expect("a known topic");
            gateway.published.insert(topic, register.value);
            self.writes += 1;
        }
        gateway.published.retain(|_, value| !value.is_empty());

        let id = gateway.id;
        let values = gateway.published.clone();
        for (reader, gateway) in self.gateways.iter_mut().enumerate() {
            if reader != writer && !self.cuts.contains(&[writer, reader]) {
                let link = gateway.links.entry(id).or_default();
                link.in_transit.push_back(values.clone());
                link.silence = Duration::ZERO;
            }
        }
    }
}

impl Gateway {
    fn receive(&mut self) {
        for (peer, link) in &mut self.links {
            link.silence += STEP;
            let latency_steps = ((peer.0 ^ self.id.0) % 3) as usize;
            let values = if link.silence >= WITHDRAWN_AFTER {
                Values::new()
            } else if link.in_transit.len() > latency_steps {
                link.in_transit.pop_front().expect("the link is not empty")
            } else {
                continue;
            };

            let topics: BTreeSet<_> = values.keys().chain(link.delivered.keys()).collect();
            for topic in topics {
                if values.get(topic) == link.delivered.get(topic) {
                    continue;
                }

                let value = values.get(topic).cloned().unwrap_or_default();
                if let Topic::Account(id) = topic {
                    self.accounts
                        .receive_usage(*id, *peer, &value, self.now.instant);
                } else if let Topic::RelayedUsage(id) = topic {
                    self.accounts
                        .receive_relays(*id, *peer, &value, self.now.instant);
                } else {
                    self.accounts.receive_request(&value);
                }
            }
            link.delivered = values;
        }

        self.links.retain(|_, link| link.silence < WITHDRAWN_AFTER);
        let reachable = self
            .links
            .iter()
            .filter(|(_, link)| link.silence < UNREACHABLE_AFTER)
            .map(|(peer, _)| *peer);
        self.accounts
            .set_reachable(reachable.collect(), self.now.instant);
    }
}

/// Returns how many whole steps fit in `duration`.
pub(super) fn steps_in(duration: Duration) -> u128 {
    duration.as_micros() / STEP.as_micros()
}
