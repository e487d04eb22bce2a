//! Faults: gateways are isolated or replaced.

use covey_crdt::id::ReplicaId;
use covey_mesh::input::{Input, Link, Member};

use super::gateway::Gateway;
use super::{Event, LEAD_US, MeshRouter};
use crate::eval::arms::{Fault, FaultKind, Setting};

/// Time after which an isolated gateway counts as unreachable, in microseconds.
const UNREACHABLE_US: u64 = 1_200_000;

impl MeshRouter {
    pub(super) fn schedule_fault(&mut self) {
        match self.setting.fault.filter(|_| self.setting.gateways > 1) {
            Some(Fault {
                kind: FaultKind::Isolated,
                from_us,
                to_us,
            }) => {
                self.at(from_us + LEAD_US, Event::ConnectFirst { is_up: false });
                self.at(to_us + LEAD_US, Event::ConnectFirst { is_up: true });
            }
            Some(Fault {
                kind: FaultKind::Replaced,
                from_us,
                ..
            }) => self.at(from_us + LEAD_US, Event::ReplaceFirst),
            None => {}
        }
    }

    /// Connects a gateway to a peer or disconnects it.
    fn connect(&mut self, nth: usize, peer: ReplicaId, is_up: bool) {
        let (link, member) = if is_up {
            (Link::Up(peer), Member::Up(peer))
        } else {
            (Link::Down(peer), Member::Down(peer))
        };
        self.handle(nth, Input::Link(link));
        self.handle(nth, Input::Member(member));
    }

    /// Connects all gateways or isolates each of them.
    pub(super) fn connect_all(&mut self, is_up: bool) {
        let replica_ids: Vec<_> = self.gateways.iter().map(Gateway::replica_id).collect();
        for nth in 0..replica_ids.len() {
            for replica_id in replica_ids
                .iter()
                .filter(|replica_id| **replica_id != replica_ids[nth])
            {
                self.connect(nth, *replica_id, is_up);
            }
            if !is_up && self.updates.is_none() {
                self.gateways[nth].set_unreachable_share(1.0);
            }
        }
    }

    /// Connects the first gateway to the others or isolates it.
    pub(super) fn connect_first(&mut self, is_up: bool) {
        self.is_isolated = !is_up;
        let replica_ids: Vec<_> = self.gateways.iter().map(Gateway::replica_id).collect();
        for other in 1..replica_ids.len() {
            self.connect(0, replica_ids[other], is_up);
            self.connect(other, replica_ids[0], is_up);
        }
        let at_us = self.now_us + if is_up { 0 } else { UNREACHABLE_US };
        for gateway in 0..replica_ids.len() {
            let unreachable = if gateway == 0 {
                1.0
            } else {
                1.0 / (replica_ids.len() - 1) as f64
            };
            self.at(
                at_us,
                Event::Unreachable {
                    gateway,
                    share: if is_up { 0.0 } else { unreachable },
                },
            );
        }
    }

    /// Replaces the process of the first gateway. The requests of the old process are lost for the new one.
    pub(super) fn replace_first(&mut self) {
        let old = self.gateways[0].replica_id();
        let setting = Setting {
            seed: self.setting.seed ^ (1 << 63),
            ..self.setting
        };
        self.gateways[0] = Gateway::new(0, &setting, self.now_us);
        let replica_id = self.gateways[0].replica_id();
        for nth in 1..self.gateways.len() {
            let other = self.gateways[nth].replica_id();
            self.connect(nth, old, false);
            self.connect(nth, replica_id, true);
            self.connect(0, other, true);
        }
        self.schedule_deadline(0);
        self.add_workers(0);
    }
}
