//! Selects the donor of a repair session for ops that are no longer retained.
//!
//! All gateways pull a log from its writer, so all of them ask the writer first. If they waited for
//! it, they would be served one after the other, although each finished session creates another
//! donor. A deferred receiver therefore asks another peer at once. Upholds I10.

use covey_crdt::id::ReplicaId;

use super::Repair;
use crate::context::Context;
use crate::log::Logs;
use crate::members::Members;
use crate::observe::mesh_event::RepairReason;
use crate::phase::Phase;

impl Repair {
    /// Starts a session for ops that a peer no longer retains. If this peer is unavailable, the
    /// donor is another peer with such ops.
    pub(crate) fn on_trimmed(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        members: &Members,
        from: ReplicaId,
        trimmed: Vec<ReplicaId>,
    ) {
        if self.session.is_some() {
            return;
        }
        let is_available = members
            .get(from)
            .is_some_and(|peer| peer.is_available(ctx.now));
        let other = if is_available {
            None
        } else {
            donor_of(ctx, logs, members, &trimmed)
        };
        self.start_for_trimmed(ctx, logs, other.unwrap_or(from), trimmed);
    }

    /// Asks another donor after a deferral, if one has ops of these logs.
    pub(super) fn retry_trimmed(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        members: &Members,
        trimmed: Vec<ReplicaId>,
    ) {
        if let Some(donor) = donor_of(ctx, logs, members, &trimmed) {
            self.start_for_trimmed(ctx, logs, donor, trimmed);
        }
    }

    fn start_for_trimmed(
        &mut self,
        ctx: &mut Context,
        logs: &Logs,
        donor: ReplicaId,
        trimmed: Vec<ReplicaId>,
    ) {
        self.start(ctx, logs, donor, RepairReason::Trimmed);
        if let Some(session) = &mut self.session {
            session.trimmed = trimmed;
        }
    }
}

/// Returns the number of ops of these logs that a peer has and this replica does not.
pub(super) fn missing_ops(logs: &Logs, peer: ReplicaId, writers: &[ReplicaId]) -> u64 {
    let lead = |writer: &ReplicaId| {
        let claimed = logs.gateways.claimed(peer, writer)?;
        Some(claimed.saturating_sub(logs.vector.seq(*writer)))
    };
    writers.iter().filter_map(lead).fold(0, u64::saturating_add)
}

/// Returns a random one of the available peers that have the most missing ops of these logs, or
/// `None` if none has any.
fn donor_of(
    ctx: &mut Context,
    logs: &Logs,
    members: &Members,
    writers: &[ReplicaId],
) -> Option<ReplicaId> {
    let available = members
        .peers
        .iter()
        .filter(|(_, peer)| peer.is_available(ctx.now) && peer.phase() != Some(Phase::Joining));
    let offers: Vec<_> = available
        .map(|(peer, _)| (*peer, missing_ops(logs, *peer, writers)))
        .collect();
    let most = offers
        .iter()
        .map(|(_, ops)| *ops)
        .max()
        .filter(|ops| *ops > 0)?;
    let best: Vec<_> = offers
        .into_iter()
        .filter(|(_, ops)| *ops == most)
        .map(|(peer, _)| peer)
        .collect();
    ctx.pick(&best)
}
