//! Peer discovery with the chitchat gossip library.
//!
//! Chitchat identifies each gateway by its replica ID. A gateway gossips only one key, its advertised address, to keep
//! messages small.
//!
//! Regular gossip is slow, so a new connection or member triggers a few extra rounds, called *introductions*. A peer's
//! message can make chitchat panic, in which case it is restarted with a higher generation.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState,
    ProtocolVersion, spawn_chitchat,
};
use covey_crdt::id::ReplicaId;
use covey_mesh::input::MonoTime;
use covey_mesh::limits::GROUP_PEERS;
use quinn::Connection;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::warn;

use super::members::{LiveMembers, Members};
use super::service::{MemberChange, Membership, MembershipConfig};
use super::tunnel::{Tunnel, forward, replica_id_at, tunnel_address};
use crate::platform::{Task, random_seed};
use crate::transport::framing::FrameError;
use crate::transport::quic::canonical;

/// Regular rounds are infrequent, because every message lists all members.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(5);
/// The longest heartbeat interval that chitchat's failure detector takes into account.
const INTERVAL_MAX: Duration = Duration::from_secs(50);
/// How long dead members and deleted keys are remembered. With a longer period, frequent restarts could make chitchat's
/// digest too large for one message.
const GRACE: Duration = Duration::from_secs(900);
/// The sampling window and threshold of chitchat's phi accrual failure detector.
const SAMPLES: usize = 1_000;
const PHI: f64 = 8.0;
/// The interval between introductions.
const INTRODUCTION_INTERVAL: Duration = Duration::from_millis(250);
/// Introductions per trigger. One is not enough, because a seed may not yet know about gateways that join together.
const INTRODUCTIONS: u32 = 4;
/// No member is reported as down for this long after a restart, because chitchat needs two heartbeats from each.
const SETTLING_TIME: Duration = GOSSIP_INTERVAL.saturating_mul(4);
const RESTART_DELAY: Duration = Duration::from_secs(1);
const ADDRESS_KEY: &str = "address";

/// Creates the membership service.
pub(crate) fn chitchat(config: MembershipConfig) -> Arc<dyn Membership> {
    Arc::new(Service {
        config,
        tunnel: Tunnel::default(),
    })
}

#[derive(Debug)]
struct Service {
    config: MembershipConfig,
    tunnel: Tunnel,
}

/// Why a chitchat instance ended.
enum ExitReason {
    /// The receiver of the changes was dropped.
    ReceiverDropped,
    /// Chitchat failed.
    Failed(String),
}

impl Membership for Service {
    fn run(self: Arc<Self>, changes: mpsc::Sender<MemberChange>) -> Task<()> {
        Box::pin(async move { self.run_instances(&changes).await })
    }

    fn serve(
        self: Arc<Self>,
        connection: Connection,
        peer: ReplicaId,
    ) -> Task<Result<(), FrameError>> {
        Box::pin(async move {
            forward(
                &self.tunnel,
                &self.config.counters,
                &connection,
                tunnel_address(peer),
            )
            .await
        })
    }
}

impl Service {
    fn now(&self) -> MonoTime {
        self.config.platform.mono()
    }

    /// Runs chitchat, restarting it whenever it ends, until the receiver of `changes` is dropped.
    async fn run_instances(&self, changes: &mpsc::Sender<MemberChange>) {
        let mut members = LiveMembers::default();
        let mut settled_at = self.now();
        for generation in 0.. {
            match spawn_chitchat(self.chitchat_config(generation), Vec::new(), &self.tunnel).await {
                Ok(handle) => {
                    let ended = self.watch(&handle, &mut members, settled_at, changes).await;
                    handle.abort();
                    match ended {
                        ExitReason::ReceiverDropped => return,
                        ExitReason::Failed(error) => {
                            warn!(%error, "the membership service failed; restarting it")
                        }
                    }
                }
                Err(error) => warn!(%error, "cannot start the membership service; retrying"),
            }

            self.config.counters.membership_restarts.add(1);
            sleep(RESTART_DELAY).await;
            settled_at = self.now() + SETTLING_TIME;
        }
    }

    /// Configures chitchat without seeds, since it can only talk to peers that are already connected.
    fn chitchat_config(&self, generation: u64) -> ChitchatConfig {
        let address = tunnel_address(self.config.local.identity.replica_id);
        ChitchatConfig {
            chitchat_id: ChitchatId::new("", generation, address),
            cluster_id: self.config.cluster.clone(),
            gossip_interval: GOSSIP_INTERVAL,
            listen_addr: address,
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig::new(
                PHI,
                SAMPLES,
                INTERVAL_MAX,
                GOSSIP_INTERVAL,
                GRACE,
            ),
            marked_for_deletion_grace_period: GRACE,
            catchup_callback: None,
            extra_liveness_predicate: None,
            protocol_version: ProtocolVersion::V1,
        }
    }

    /// Reports membership changes and sends introductions until this chitchat instance ends.
    ///
    /// No member is reported as down before `settled_at`.
    async fn watch(
        &self,
        handle: &ChitchatHandle,
        members: &mut LiveMembers,
        settled_at: MonoTime,
        changes: &mpsc::Sender<MemberChange>,
    ) -> ExitReason {
        let terminated = handle.termination_watcher();
        tokio::pin!(terminated);
        let mut live_watcher = handle
            .with_chitchat(|chitchat| chitchat.live_nodes_watcher())
            .await;
        let mut known_members = Members::new();
        let mut introductions_left = INTRODUCTIONS;
        let mut found_unlinked_member = false;

        loop {
            tokio::select! {
                ended = &mut terminated => {
                    // Keep only the first line, because the rest may be a backtrace.
                    let text = ended.map_or_else(|error| error.to_string(), |()| "shut down".to_owned());
                    return ExitReason::Failed(text.lines().next().unwrap_or_default().to_owned());
                }
                changed = live_watcher.changed() => if changed.is_err() {
                    return ExitReason::Failed("the live member watcher has stopped".to_owned());
                },
                () = self.tunnel.connected.notified(), if introductions_left == 0 => introductions_left = INTRODUCTIONS,
                () = sleep(if introductions_left > 0 { INTRODUCTION_INTERVAL } else { GOSSIP_INTERVAL }) => {}
            }
            if handle
                .with_chitchat(|chitchat| self.publish_address(chitchat))
                .await
            {
                introductions_left = INTRODUCTIONS;
            }

            let mut member_changes = handle
                .with_chitchat(|chitchat| self.discover(chitchat, &mut known_members))
                .await;
            if self.has_unlinked_member(&member_changes) {
                introductions_left = INTRODUCTIONS;
                found_unlinked_member = true;
            }
            introductions_left = introductions_left.saturating_sub(1);
            if introductions_left == 0 {
                found_unlinked_member = false;
            }

            // A new gateway dials every member. If they all gossiped in response, one join would cost N² entries. So a
            // large mesh sends the extra rounds only after discovering a member that is not connected yet.
            let is_urgent = found_unlinked_member || known_members.len() <= GROUP_PEERS;
            if is_urgent || introductions_left == 0 {
                self.introduce_peers(handle, &known_members, introductions_left > 0);
            }

            let live: Members = live_watcher
                .borrow_and_update()
                .iter()
                .filter_map(|(id, state)| self.entry(id, state))
                .collect();
            member_changes.extend(members.update(&live, self.now() >= settled_at));
            for change in member_changes {
                if changes.send(change).await.is_err() {
                    return ExitReason::ReceiverDropped;
                }
            }
        }
    }

    /// Returns whether `changes` includes a newly discovered member that we have no connection to.
    fn has_unlinked_member(&self, changes: &[MemberChange]) -> bool {
        let linked = self.tunnel.peers();
        changes.iter().any(|change| matches!(change, MemberChange::Discovered(id, _) if !linked.contains(&tunnel_address(*id))))
    }

    /// Puts the current advertised address into the gossip state. Returns whether it has changed.
    fn publish_address(&self, chitchat: &mut Chitchat) -> bool {
        let Some(address) = self.config.local.address.advertised() else {
            return false;
        };
        let address = address.to_string();

        let state = chitchat.self_node_state();
        let has_changed = state.get(ADDRESS_KEY) != Some(&address);
        if has_changed {
            state.set(ADDRESS_KEY, address);
        }
        has_changed
    }

    /// Returns a gateway's replica ID and advertised address. Returns `None` for this gateway itself, and for one whose
    /// address has not arrived yet.
    fn entry(&self, id: &ChitchatId, state: &NodeState) -> Option<(ReplicaId, SocketAddr)> {
        let replica_id = replica_id_at(id.gossip_advertise_addr)?;
        let address = state.get(ADDRESS_KEY)?.parse().ok()?;
        (replica_id != self.config.local.identity.replica_id)
            .then_some((replica_id, canonical(address)))
    }

    /// Replaces `known` with all members that chitchat has heard of, and returns the new ones. These are reported
    /// immediately, because confirming that they are live takes several gossip rounds.
    fn discover(&self, chitchat: &Chitchat, known: &mut Members) -> Vec<MemberChange> {
        let states = chitchat.node_states().iter();
        let current = states
            .filter_map(|(id, state)| self.entry(id, state))
            .collect();
        let previous = std::mem::replace(known, current);

        known
            .iter()
            .filter(|(replica_id, address)| previous.get(replica_id) != Some(address))
            .map(|(replica_id, address)| MemberChange::Discovered(*replica_id, *address))
            .collect()
    }

    /// Starts a gossip round with a random connected peer that chitchat does not know yet. If it knows them all, any
    /// connected peer is used, but only when there are changes to spread.
    fn introduce_peers(&self, handle: &ChitchatHandle, known: &Members, has_changes: bool) {
        let (known_peers, unknown_peers): (Vec<_>, Vec<_>) = self
            .tunnel
            .peers()
            .into_iter()
            .partition(|peer| replica_id_at(*peer).is_some_and(|id| known.contains_key(&id)));
        let peers = if unknown_peers.is_empty() && has_changes {
            known_peers
        } else {
            unknown_peers
        };

        let random = random_seed(&*self.config.platform) as usize;
        if !peers.is_empty() {
            // This fails only if chitchat has ended, which its termination watcher reports.
            let _ = handle.gossip(peers[random % peers.len()]);
        }
    }
}
