//! The membership service based on chitchat. A gateway is identified by its address, because names need not be unique.
//! The only key is the replica ID, because each message contains all keys.
//!
//! A message from a peer can make chitchat panic. It is then restarted with a higher generation.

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

/// Each message lists all members, so regular rounds are rare. Changes spread with the introductions.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(50);
/// Time after which dead members and deleted keys are removed. With a longer time, digests can exceed the size of a
/// message if gateways restart often.
const GRACE: Duration = Duration::from_secs(900);
const SAMPLES: usize = 1_000;
const PHI: f64 = 8.0;
/// Interval of the additional rounds after a new link or member.
const INTRODUCTION_INTERVAL: Duration = Duration::from_millis(250);
/// Number of these rounds. One is not enough: gateways that join together can ask a seed before it knows the others.
const INTRODUCTIONS: u32 = 4;
/// Time after a restart in which no member is reported as down. Chitchat needs two heartbeats of each one.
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

/// Reason for the end of one chitchat instance.
enum Ended {
    /// The receiver of the changes was dropped.
    ReceiverDropped,
    /// Chitchat failed.
    Failed(String),
    /// Chitchat contains a generation of this gateway that is at least as high as the current one.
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

    async fn run_instances(&self, changes: &mpsc::Sender<MemberChange>) {
        let mut members = LiveMembers::default();
        let mut last_generation = 0;
        let mut settled_at = self.now();
        loop {
            let generation = self
                .config
                .shared
                .platform
                .wall()
                .0
                .max(last_generation + 1);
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
                        Ended::ReceiverDropped => return,
                        Ended::Failed(error) => {
                            warn!(%error, "the membership service failed; restarting it")
                        }
                        Ended::HigherGeneration(higher) => {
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

    /// Reports changes of the live members until the instance ends.
    async fn watch(
        &self,
        handle: &ChitchatHandle,
        members: &mut LiveMembers,
        settled_at: MonoTime,
        changes: &mpsc::Sender<MemberChange>,
    ) -> Ended {
        let terminated = handle.termination_watcher();
        tokio::pin!(terminated);
        let mut live = handle
            .with_chitchat(|chitchat| chitchat.live_nodes_watcher())
            .await;
        let (mut known, mut introductions) = (BTreeSet::new(), INTRODUCTIONS);
        let mut has_news = false;
        loop {
            tokio::select! {
                ended = &mut terminated => {
                    // The text can contain a backtrace. Its first line states the error.
                    let text = ended.map_or_else(|error| error.to_string(), |()| "shut down".to_owned());
                    return Ended::Failed(text.lines().next().unwrap_or_default().to_owned());
                }
                changed = live.changed() => if changed.is_err() {
                    return Ended::Failed("the watcher of live members has ended".to_owned());
                },
                () = self.tunnel.connected.notified(), if introductions == 0 => introductions = INTRODUCTIONS,
                () = sleep(if introductions > 0 { INTRODUCTION_INTERVAL } else { GOSSIP_INTERVAL }) => {}
            }
            if let Some(higher) = handle.with_chitchat(|it| higher_generation(it)).await {
                return Ended::HigherGeneration(higher);
            }
            let mut found = handle
                .with_chitchat(|it| self.discover(it, &mut known))
                .await;
            let linked = self.tunnel.peers();
            let is_unlinked = |it: &MemberChange| matches!(it, MemberChange::Discovered(_, address) if !linked.contains(address));
            if found.iter().any(is_unlinked) {
                (introductions, has_news) = (INTRODUCTIONS, true);
            }
            introductions = introductions.saturating_sub(1);
            has_news &= introductions > 0;
            // A new gateway dials all members. If each of them gossiped then, one start would cost N² entries.
            let is_urgent = has_news || known.len() <= GROUP_PEERS;
            if is_urgent || introductions == 0 {
                self.introduce_peers(handle, &known, introductions > 0);
            }
            let entries: Vec<LiveEntry> = live
                .borrow_and_update()
                .iter()
                .filter_map(|(id, state)| self.entry(id, state))
                .collect();
            found.extend(members.update(&entries, self.now() >= settled_at));
            for change in found {
                if changes.send(change).await.is_err() {
                    return Ended::ReceiverDropped;
                }
            }
        }
    }

    /// Converts an entry of another gateway.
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

    /// Updates `known`, and returns the new members. Waiting until chitchat finds them live would take several rounds.
    fn discover(
        &self,
        chitchat: &Chitchat,
        known: &mut BTreeSet<(SocketAddr, ReplicaId)>,
    ) -> Vec<MemberChange> {
        let (before, mut found) = (std::mem::take(known), Vec::new());
        // The highest generation of an address comes first, so that the plan expects it there.
        for (id, state) in chitchat.node_states().iter().rev() {
            if let Some(LiveEntry {
                address,
                replica_id: Some(replica_id),
                ..
            }) = self.entry(id, state)
            {
                known.insert((address, replica_id));
                if !before.contains(&(address, replica_id)) {
                    found.push(MemberChange::Discovered(replica_id, address));
                }
            }
        }
        found
    }

    /// Gossips with a linked peer. Chitchat has no seeds, so one that it does not contain yet is preferred.
    fn introduce_peers(
        &self,
        handle: &ChitchatHandle,
        known: &BTreeSet<(SocketAddr, ReplicaId)>,
        has_changes: bool,
    ) {
        let known: BTreeSet<_> = known.iter().map(|(address, _)| address).collect();
        let (present, missing): (Vec<_>, Vec<_>) = self
            .tunnel
            .peers()
            .into_iter()
            .partition(|peer| known.contains(peer));
        let peers = if missing.is_empty() && has_changes {
            present
        } else {
            missing
        };
        if let Some(nth) =
            (random_seed(&*self.config.shared.platform) as usize).checked_rem(peers.len())
        {
            // This fails only if chitchat has ended, which its termination watcher reports.
            let _ = handle.gossip(peers[nth]);
        }
    }
}

/// Returns the highest other generation of this gateway that is not lower than the current one. It belongs to an
/// earlier replica ID with a clock that was ahead.
fn higher_generation(chitchat: &Chitchat) -> Option<u64> {
    let own = chitchat.self_chitchat_id();
    let others = chitchat
        .node_states()
        .keys()
        .filter(|id| id.node_id == own.node_id && *id != own);
    others
        .map(|id| id.generation_id)
        .filter(|generation| *generation >= own.generation_id)
        .max()
}
