//! Validates a peer's exchanges, and accepts or refuses the peer. The first exchange on a link is the handshake.

use std::array::TryFromSliceError;

use covey_crdt::digest::Digest;
use covey_crdt::id::{GatewayName, ReplicaId, ZoneName};

use crate::class::Class;
use crate::context::Context;
use crate::members::Members;
use crate::mesh_event::MeshEvent;
use crate::node_config::NodeConfig;
use crate::output::Output;
use crate::phase::Phase;
use crate::version_vector::decode_positions;
use crate::wire::{Exchange, Message, OtherCluster};

/// How many characters of a foreign cluster's name are kept for display.
const CLUSTER_NAME_CHARS_MAX: usize = 64;

/// A valid exchange from an accepted peer, with its packed fields decoded.
pub(crate) struct Received<'a> {
    pub(super) from: ReplicaId,
    pub(super) exchange: &'a Exchange,
    pub(super) phase: Phase,
    pub(super) digest: Option<Digest>,
    pub(super) positions: Vec<(ReplicaId, u64)>,
    /// Whether the peer was accepted through this exchange.
    pub(crate) is_first: bool,
    /// Whether the exchange may change the peer's eligibility to own feeds, so that maintenance has to reassign owners.
    pub(crate) changes_eligibility: bool,
}

/// Validates an exchange, and accepts its sender into the mesh if it is not accepted already. Closes the link and
/// returns `None` if the exchange is invalid or comes from a different cluster.
pub(super) fn accept<'a>(
    ctx: &mut Context,
    members: &mut Members,
    config: &NodeConfig,
    from: ReplicaId,
    exchange: &'a Exchange,
) -> Option<Received<'a>> {
    let (Ok(name), Ok(zone), Some(phase), Some(positions), Ok(digest)) = (
        GatewayName::new(&exchange.name),
        exchange.zone.as_deref().map(ZoneName::new).transpose(),
        Phase::ALL.get(usize::from(exchange.phase)).copied(),
        decode_positions(&exchange.replica_ids),
        decode_digest(&exchange.digest),
    ) else {
        ctx.reject_frame(from);
        return None;
    };
    if exchange.cluster != config.cluster {
        refuse_other_cluster(ctx, members, config, from, name, &exchange.cluster);
        return None;
    }

    // A correct peer is always above its own watermark. Adopting a bogus watermark could force every gateway in the
    // mesh to take a new replica ID.
    if ReplicaId::from(exchange.watermark) >= from || !exchange.clock.is_valid() {
        ctx.reject_frame(from);
        return None;
    }

    let peer = members.peers.get_mut(&from)?;
    let is_first = !peer.is_accepted();
    let changes_eligibility = peer.last_exchange.is_none_or(|previous| {
        previous.phase != phase
            || previous.reads_events != exchange.reads_events
            || previous.is_leaving != exchange.is_leaving
    });

    if is_first {
        // Setting the name marks the peer as accepted.
        peer.name = Some(name.clone());
        peer.is_remote = zone.is_some() && config.zone.is_some() && zone != config.zone;
        peer.zone = zone;
        members.has_accepted_any_peer = true;
        members.refused_by_cluster = None;
        report_misconfiguration(ctx, config, from, name, exchange.block_bytes);
    }

    Some(Received {
        from,
        exchange,
        phase,
        digest,
        positions,
        is_first,
        changes_eligibility,
    })
}

/// Reports the settings of a new peer that are wrong, but do not prevent replication.
fn report_misconfiguration(
    ctx: &mut Context,
    config: &NodeConfig,
    peer: ReplicaId,
    name: GatewayName,
    peer_block_bytes: u32,
) {
    if name == config.name {
        ctx.record_event(MeshEvent::SameName {
            peer,
            name: name.clone(),
        });
    }
    if peer_block_bytes != config.block_bytes {
        ctx.record_event(MeshEvent::OtherBlockSize {
            peer,
            name,
            peer_block_bytes,
        });
    }
}

/// Tells a peer that it belongs to a different cluster, and closes the link.
fn refuse_other_cluster(
    ctx: &mut Context,
    members: &mut Members,
    config: &NodeConfig,
    peer: ReplicaId,
    name: GatewayName,
    raw_cluster: &str,
) {
    let peer_cluster = sanitize_cluster_name(raw_cluster);

    // The peer is refusing us at the same time, but its message may not arrive before the link closes. If we have
    // found no other peer, record that refusal now.
    if config.expect_peers && !members.has_accepted_any_peer {
        members.refused_by_cluster = Some(peer_cluster.clone());
    }
    ctx.record_event(MeshEvent::OtherCluster {
        peer,
        name,
        peer_cluster,
    });

    let refusal = Message::OtherCluster(OtherCluster {
        cluster: config.cluster.clone(),
    });
    ctx.send(peer, Class::Control, &refusal);
    ctx.output(Output::Close { peer });
}

/// Handles being refused by a peer from a different cluster.
pub(crate) fn on_cluster_refusal(
    ctx: &mut Context,
    members: &mut Members,
    peer: ReplicaId,
    refusal: &OtherCluster,
) {
    let peer_cluster = sanitize_cluster_name(&refusal.cluster);
    members.refused_by_cluster = Some(peer_cluster.clone());
    ctx.record_event(MeshEvent::RefusedBy { peer, peer_cluster });
    ctx.output(Output::Close { peer });
}

/// Makes a peer's cluster name safe to display, by removing control characters and truncating it.
fn sanitize_cluster_name(name: &str) -> String {
    name.chars()
        .filter(|c| !c.is_control())
        .take(CLUSTER_NAME_CHARS_MAX)
        .collect()
}

/// Decodes the optional digest in an exchange, which must be either empty or 16 bytes long.
fn decode_digest(bytes: &[u8]) -> Result<Option<Digest>, TryFromSliceError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(Digest(u128::from_be_bytes(bytes.try_into()?))))
}
