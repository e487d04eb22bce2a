//! Peer discovery with the chitchat gossip library.
//!
//! Chitchat identifies each gateway by its address, because names need not be unique, and by a *generation* that
//! increases with every restart. A gateway gossips only one key, its replica ID, to keep messages small.
//!
//! Regular gossip is slow, so a new connection or member triggers a few extra rounds, called *introductions*. A peer's
//! message can make chitchat panic, in which case it is restarted with a higher generation.

use std::collections::BTreeSet;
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
use tracing::{info, warn};

use super::members::{LiveEntry, LiveMembers};
use super::service::{MemberChange, Membership, MembershipConfig};
use super::tunnel::{Tunnel, forward};
use crate::framing::FrameError;
use crate::platform::{Task, random_seed};
use crate::transport::canonical;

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
const SETTLE_MS: u64 = 4 * GOSSIP_INTERVAL.as_millis() as u64;
const RESTART_DELAY: Duration = Duration::from_secs(1);
const REPLICA_ID_KEY: &str = "life";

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
    /// Peers remember this gateway under a generation that is at least as high as the current one.
    HigherGeneration(u64),
}

impl Membership for Service {
    fn run(self: Arc<Self>, changes: mpsc::Sender<MemberChange>) -> Task<()> {
        Box::pin(async move { self.run_instances(&changes).await })
    }

    fn serve(
        self: Arc<Self>,
        connection: Connection,
        is_dialler: bool,
        peer: SocketAddr,
    ) -> Task<Result<(), FrameError>> {
        Box::pin(async move {
            forward(
                &self.tunnel,
                &self.config.shared.counters,
                &connection,
                is_dialler,
                peer,
            )
            .await
        })
    }
}

impl Service {
    fn now(&self) -> MonoTime {
        self.config.shared.platform.mono()
    }

    /// Runs chitchat, restarting it whenever it ends, until the receiver of `changes` is dropped.
    async fn run_instances(&self, changes: &mpsc::Sender<MemberChange>) {
        let mut members = LiveMembers::default();
        let mut last_generation = 0;
        let mut settled_at = self.now();
        loop {
            // Using the wall clock keeps generations increasing across process restarts.
            let wall_ms = self.config.shared.platform.wall().0;
            let generation = wall_ms.max(last_generation + 1);
            last_generation = generation;
            let replica_id = self.config.local.identity.replica_id;
            let keys = vec![
                (REPLICA_ID_KEY.to_owned(), replica_id.to_string()),
                #[cfg(feature = "next-wire")]
                ("added".to_owned(), "ignored by older versions".to_owned()),
            ];

            match spawn_chitchat(self.chitchat_config(generation), keys, &self.tunnel).await {
                Ok(handle) => {
                    let ended = self.watch(&handle, &mut members, settled_at, changes).await;
                    handle.abort();
                    match ended {
                        ExitReason::ReceiverDropped => return,
                        ExitReason::Failed(error) => {
                            warn!(%error, "the membership service failed; restarting it")
                        }
                        ExitReason::HigherGeneration(higher) => {
                            info!(
                                generation,
                                higher,
                                "an earlier replica ID has a higher generation; raising the generation"
                            );
                            last_generation = last_generation.max(higher);
                        }
                    }
                }
                Err(error) => warn!(%error, "cannot start the membership service; retrying"),
            }

            self.config.shared.counters.membership_restarts.add(1);
            sleep(RESTART_DELAY).await;
            settled_at = self.now().plus_ms(SETTLE_MS);
        }
    }

    /// Configures chitchat without seeds, since it can only talk to peers that are already connected.
    fn chitchat_config(&self, generation: u64) -> ChitchatConfig {
        let local = &self.config.local;
        ChitchatConfig {
            chitchat_id: ChitchatId::new(
                local.advertised.to_string(),
                generation,
                local.advertised,
            ),
            cluster_id: self.config.cluster.clone(),
            gossip_interval: GOSSIP_INTERVAL,
            listen_addr: local.advertised,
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
        let mut known_members = BTreeSet::new();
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
            if let Some(generation) = handle
                .with_chitchat(|chitchat| higher_generation(chitchat))
                .await
            {
                return ExitReason::HigherGeneration(generation);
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

            let entries: Vec<LiveEntry> = live_watcher
                .borrow_and_update()
                .iter()
                .filter_map(|(id, state)| self.entry(id, state))
                .collect();
            member_changes.extend(members.update(&entries, self.now() >= settled_at));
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
        changes.iter().any(|change| matches!(change, MemberChange::Discovered(_, address) if !linked.contains(address)))
    }

    /// Converts chitchat's state for one gateway. Returns `None` for this gateway itself.
    fn entry(&self, id: &ChitchatId, state: &NodeState) -> Option<LiveEntry> {
        let replica_id = state
            .get(REPLICA_ID_KEY)
            .and_then(|hex| u128::from_str_radix(hex, 16).ok())
            .map(ReplicaId);
        let address = canonical(id.gossip_advertise_addr);
        (address != self.config.local.advertised).then_some(LiveEntry {
            address,
            generation: id.generation_id,
            replica_id,
        })
    }

    /// Replaces `known` with all members that chitchat has heard of, and returns the new ones. These are reported
    /// immediately, because confirming that they are live takes several gossip rounds.
    fn discover(
        &self,
        chitchat: &Chitchat,
        known: &mut BTreeSet<(SocketAddr, ReplicaId)>,
    ) -> Vec<MemberChange> {
        let previously_known = std::mem::take(known);
        let mut found = Vec::new();

        // Visit the highest generation first, because the dial plan keeps the first replica ID it sees at an address.
        for (id, state) in chitchat.node_states().iter().rev() {
            let Some(entry) = self.entry(id, state) else {
                continue;
            };
            let Some(replica_id) = entry.replica_id else {
                continue;
            };

            known.insert((entry.address, replica_id));
            if !previously_known.contains(&(entry.address, replica_id)) {
                found.push(MemberChange::Discovered(replica_id, entry.address));
            }
        }
        found
    }

    /// Starts a gossip round with a random connected peer that chitchat does not know yet. If it knows them all, any
    /// connected peer is used, but only when there are changes to spread.
    fn introduce_peers(
        &self,
        handle: &ChitchatHandle,
        known: &BTreeSet<(SocketAddr, ReplicaId)>,
        has_changes: bool,
    ) {
        let known: BTreeSet<_> = known.iter().map(|(address, _)| address).collect();
        let (known_peers, unknown_peers): (Vec<_>, Vec<_>) = self
            .tunnel
            .peers()
            .into_iter()
            .partition(|peer| known.contains(peer));
        let peers = if unknown_peers.is_empty() && has_changes {
            known_peers
        } else {
            unknown_peers
        };

        let random = random_seed(&*self.config.shared.platform) as usize;
        if !peers.is_empty() {
            // This fails only if chitchat has ended, which its termination watcher reports.
            let _ = handle.gossip(peers[random % peers.len()]);
        }
    }
}

/// Returns the highest generation that competes with this gateway's current one, if any. Such a generation is left over
/// from an earlier run whose clock was ahead.
fn higher_generation(chitchat: &Chitchat) -> Option<u64> {
    let local_id = chitchat.self_chitchat_id();
    let others = chitchat
        .node_states()
        .keys()
        .filter(|id| id.node_id == local_id.node_id && *id != local_id);
    others
        .map(|id| id.generation_id)
        .filter(|generation| *generation >= local_id.generation_id)
        .max()
}
