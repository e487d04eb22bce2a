//! Coverage counters, which show whether a batch of simulated runs exercised the rare code paths.
//!
//! A counter is a name that the simulator counts whenever the protocol reports an event or a fault is injected. This
//! file maps events to counter names and lists the counters that a large batch must hit. "Coverage" means test coverage
//! here, not cached blocks.

use covey_events::subscriber::{GenerationReason, SubscriberEvent};
use covey_mesh::mesh_event::{AbortReason, DropReason, MeshEvent, RepairReason};
use covey_mesh::output::NewReplicaId;

/// Returns the counter name for a mesh event. Drops and repairs get a separate counter for each reason.
#[must_use]
pub const fn for_mesh_event(event: &MeshEvent) -> &'static str {
    match event {
        MeshEvent::Applied { .. } => "applied",
        MeshEvent::Duplicate { .. } => "duplicate",
        MeshEvent::Dropped { reason } => match reason {
            DropReason::Incarnation => "dropped-incarnation",
            DropReason::Limit => "dropped-limit",
            DropReason::UnknownWorker => "dropped-unknown-worker",
        },
        MeshEvent::OtherCluster { .. } => "other-cluster",
        MeshEvent::RefusedBy { .. } => "refused-by",
        MeshEvent::SameName { .. } => "same-name",
        MeshEvent::OtherBlockSize { .. } => "other-block-size",
        MeshEvent::Malformed { .. } => "malformed",
        MeshEvent::NewerVersion { .. } => "newer-version",
        MeshEvent::Pulled { .. } => "pulled",
        MeshEvent::ContentRequested => "content-requested",
        MeshEvent::HeldOpsDropped { .. } => "held-ops-dropped",
        MeshEvent::RepairStarted { reason, .. } => match reason {
            RepairReason::Bootstrap => "repair-bootstrap",
            RepairReason::Trimmed => "repair-trimmed",
            RepairReason::Mismatch => "repair-mismatch",
            RepairReason::Unresolved => "repair-unresolved",
            RepairReason::Periodic => "repair-periodic",
        },
        MeshEvent::RepairDone { .. } => "repair-done",
        MeshEvent::RepairAborted { reason, .. } => match reason {
            AbortReason::Timeout => "repair-aborted-timeout",
            AbortReason::LinkDown => "repair-aborted-link",
            AbortReason::Refused => "repair-aborted-refused",
            AbortReason::FutureTimestamp => "repair-aborted-future",
            AbortReason::Malformed => "repair-aborted-malformed",
        },
        MeshEvent::RepairDeferred { .. } => "repair-deferred",
        MeshEvent::DigestMismatch { .. } => "digest-mismatch",
        MeshEvent::TargetsDropped { .. } => "targets-dropped",
        MeshEvent::VectorCut { .. } => "vector-cut",
        MeshEvent::Joined { .. } => "joined",
        MeshEvent::Clean => "clean",
        MeshEvent::Dirty => "dirty",
        MeshEvent::TimeAdopted { .. } => "time-adopted",
        MeshEvent::CoverageLost => "coverage-lost",
        MeshEvent::BootIdFlaps { .. } => "boot-id-flaps",
        MeshEvent::UnlistedRemoved { .. } => "unlisted-removed",
        MeshEvent::FeedApplied { .. } => "feed-applied",
        MeshEvent::FeedOpDropped => "feed-op-dropped",
        MeshEvent::Generation { .. } => "generation",
        MeshEvent::FeedConflict { .. } => "feed-conflict",
        MeshEvent::TakenOver { .. } => "taken-over",
        MeshEvent::FeedFetched { .. } => "feed-fetched",
        MeshEvent::Sent { .. } => "sent",
    }
}

/// Returns the counter name for the reason why a gateway switched to a new replica ID.
#[must_use]
pub const fn for_new_replica_id(reason: NewReplicaId) -> &'static str {
    match reason {
        NewReplicaId::ClockStepped => "new-replica-id-clock-stepped",
        NewReplicaId::Restored => "new-replica-id-restored",
        NewReplicaId::Cloned => "new-replica-id-cloned",
        NewReplicaId::BelowWatermark => "new-replica-id-below-watermark",
    }
}

/// Returns the counter name for an event from a subscriber, the part of a gateway that receives a worker's KV events.
///
/// A generation is one continuous numbering of those KV events. Each reason for starting a new one has its own counter.
#[must_use]
pub const fn for_subscriber_event(event: &SubscriberEvent) -> &'static str {
    match event {
        SubscriberEvent::Generation { reason, .. } => match reason {
            GenerationReason::Late => "generation-late",
            GenerationReason::Gap => "generation-gap",
            GenerationReason::Restart => "generation-restart",
            GenerationReason::Recovered => "generation-recovered",
            GenerationReason::Outrun => "generation-outrun",
            GenerationReason::Stranded => "generation-stranded",
            GenerationReason::Raised => "generation-raised",
            GenerationReason::BlockSize => "generation-block-size",
        },
        SubscriberEvent::Gap { .. } => "feed-gap",
        SubscriberEvent::HandedOff { .. } => "handed-off",
        SubscriberEvent::HandOffRefused => "hand-off-refused",
    }
}

/// Coverage counters that every batch of at least 300 seeds must hit.
const REQUIRED: &str = "
    applied blocked capacity-grew capacity-shrank clean time-adopted coverage-lost clock-far clock-frozen cloned cut dirty
    dropped-incarnation dropped-unknown-worker expiry-moved degrade flap frame-delayed generation-outrun generation-raised
    hash-collision heal held-for-clock inexact joined joint-start left-clock left-cut left-dead left-slow link-lost
    link-replaced link-timeout membership-wrong new-replica-id-below-watermark new-replica-id-clock-stepped new-replica-id-cloned
    new-replica-id-restored newer-version paused pulled queue-overflow unlisted-removed repair-aborted-future repair-aborted-link
    repair-bootstrap repair-deferred repair-done repair-periodic repair-trimmed restored rolling-restart same-name stagger
    targets-dropped boot-id-flaps boot-id-repeated tombstone-cut vector-cut worker-removed worker-replaced worker-returned
    writable content-requested repair-unresolved pending-burst partial-list hit-limited-by-lane hit-in-two-tiers
    worker-probed metrics-read owner-blocked owners-frozen restart-counted
    worker-killed request-rejected request-repeated request-queued room-awaited queue-full request-pushed-out key-passed-flood request-preempted
    request-text request-non-streaming request-second-pool request-transferred request-abandoned prefill-failed
    warm-restart warm-restart-in-sections restart-with-commands
    path-refused path-reset path-dropped path-forbidden worker-failing probe-timeout connect-timeout request-unanswered
    request-hedged hedge-won
    request-rate-limited request-adapter request-sequences request-ignored-sequences request-ignored-text request-computation
";

/// Returns the coverage counters that every batch of at least 300 seeds must hit.
pub fn required() -> impl Iterator<Item = &'static str> {
    REQUIRED.split_whitespace()
}
