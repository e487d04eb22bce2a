//! Names and descriptions of the metrics of the mesh and its feeds. They follow the rules of [`super::names`].

use super::names::Named;

pub(super) const PHASE: Named = ("covey_mesh_phase", "1 for the phase of the replica");
pub(super) const SILENT: Named = (
    "covey_mesh_silent_seconds",
    "Seconds since the mesh thread responded; above 1, routing uses load alone",
);
pub(super) const PEERS: Named = ("covey_mesh_peers", "Other gateways by state");
pub(super) const LAG: Named = (
    "covey_mesh_lag_ops",
    "Ops that the peer has and this gateway is missing",
);
pub(super) const PEER_LAG: Named = (
    "covey_mesh_peer_lag_ops",
    "Ops that this gateway has and the peer is missing",
);
pub(super) const EXCHANGE_RTT: Named = (
    "covey_mesh_exchange_rtt_seconds",
    "Round-trip time of the last exchange with a peer",
);
pub(super) const EXCHANGE_AGE: Named = (
    "covey_mesh_last_seen_seconds",
    "Seconds since the last exchange with a peer",
);
pub(super) const CLOCK_AHEAD: Named = (
    "covey_mesh_clock_ahead_seconds",
    "Offset of this clock from the median of all gateways",
);
pub(super) const WORKERS: Named = ("covey_mesh_workers", "Workers in the replica");
pub(super) const HOLDERS: Named = ("covey_mesh_holders", "Holders with coverage");
pub(super) const BLOCKS: Named = ("covey_mesh_blocks", "Covered blocks, over all holders");
pub(super) const OPS_APPLIED: Named = (
    "covey_mesh_ops_applied",
    "Ops applied under this replica ID",
);
pub(super) const OPS_HELD: Named = (
    "covey_mesh_ops_held",
    "Ops that wait for earlier ops, chain content or the clock",
);
pub(super) const LOG_BYTES: Named = ("covey_mesh_log_bytes", "Size of the retained logs");
pub(super) const REPLICA_IDS: Named = ("covey_mesh_replica_ids", "Replica IDs in the vector");
pub(super) const REPAIRING: Named = (
    "covey_mesh_repairing",
    "1 during a repair session of this gateway",
);
pub(super) const PROPAGATION: Named = (
    "covey_mesh_propagation_seconds",
    "Time from the creation of an op on a peer to its application here",
);
pub(super) const PROPAGATION_QUANTILES: Named = (
    "covey_mesh_propagation_quantile_seconds",
    "Quantiles of the same since the process started",
);
pub(super) const MESH_EVENTS: Named = (
    "covey_mesh_events",
    "Events of the mesh without a separate counter, by kind and reason",
);
pub(super) const QUIC_RTT: Named = (
    "covey_mesh_quic_rtt_seconds",
    "Quantiles of the round-trip times of all connections",
);
pub(super) const RESTARTS: Named = (
    "covey_mesh_restarts",
    "New replica IDs; the reasons panicked and stalled are faults of the mesh thread",
);
pub(super) const STATE_SAVES: Named = ("covey_state_saves", "Saves of the replica in state_dir");
pub(super) const STATE_BYTES: Named = (
    "covey_state_file_bytes",
    "Size of the saved replica that was last read or written",
);
pub(super) const QUEUE_DROPS: Named = (
    "covey_mesh_queue_dropped",
    "Frames and commands dropped because a queue was full",
);
pub(super) const FRAMES_OUT: Named = ("covey_mesh_frames_sent", "Frames sent, by class");
pub(super) const BYTES_OUT: Named = ("covey_mesh_sent_bytes", "Bytes sent in frames, by class");
pub(super) const FRAMES_IN: Named = ("covey_mesh_frames_received", "Frames received, by class");
pub(super) const BYTES_IN: Named = (
    "covey_mesh_received_bytes",
    "Bytes received in frames, by class",
);
pub(super) const DIALS: Named = ("covey_mesh_dials", "Connection attempts");
pub(super) const DIALS_FAILED: Named = (
    "covey_mesh_dials_failed",
    "Failed connection attempts, by reason",
);
pub(super) const HANDSHAKES_REFUSED: Named = (
    "covey_mesh_handshakes_refused",
    "Failed incoming handshakes, by reason",
);
pub(super) const FRAMES_MALFORMED: Named = (
    "covey_mesh_frames_malformed",
    "Connections closed because of a malformed frame",
);

pub(super) const ENABLED: Named = (
    "covey_mesh_enabled",
    "1 if the mesh is on, 0 if the gateway is alone",
);
pub(super) const VERDICT: Named = ("covey_mesh_verdict", "1 for the verdict about the mesh");
pub(super) const CONVERGED: Named = (
    "covey_mesh_converged",
    "1 if the verdict is converged; absent if it is unknown",
);
pub(super) const LAST_CONVERGED: Named = (
    "covey_mesh_last_converged_timestamp_seconds",
    "Time of the last verdict converged",
);
pub(super) const STATE_GROUPS: Named = (
    "covey_mesh_state_groups",
    "Number of different states among the gateways; normally 1",
);
pub(super) const CLOCK_STATE: Named = (
    "covey_mesh_clock_state",
    "1 for the state of this clock; a gateway that is ahead publishes nothing",
);
pub(super) const MEMBERS_LIVE: Named = (
    "covey_mesh_members_live",
    "Other gateways that are live by the membership protocol",
);
pub(super) const MEMBERSHIP_RESTARTS: Named = (
    "covey_mesh_membership_restarts",
    "Restarts of the membership protocol",
);
pub(super) const MEMBERSHIP_MESSAGES: Named = (
    "covey_mesh_membership_messages",
    "Membership messages, by direction",
);
pub(super) const MEMBERSHIP_BYTES: Named = (
    "covey_mesh_membership_sent_bytes",
    "Bytes of membership messages sent",
);
pub(super) const MEMBERSHIP_REFUSED: Named = (
    "covey_mesh_membership_refused",
    "Invalid membership messages received",
);

pub(super) const LINKED: Named = ("covey_mesh_peer_linked", "1 if the peer is connected");
pub(super) const LAG_SECONDS: Named = (
    "covey_mesh_lag_seconds",
    "Time for which this gateway has been missing ops of the peer",
);
pub(super) const REPLICATED: Named = (
    "covey_mesh_replicated_timestamp_seconds",
    "Time up to which all ops of the peer are applied here",
);
pub(super) const PEER_LAG_SECONDS: Named = (
    "covey_mesh_peer_lag_seconds",
    "Time for which the peer has been missing ops of this gateway",
);
pub(super) const EXCHANGE_TIME: Named = (
    "covey_mesh_last_seen_timestamp_seconds",
    "Time of the last exchange with a peer",
);
pub(super) const CLOCK_OFFSET: Named = (
    "covey_mesh_peer_clock_offset_seconds",
    "Offset of the clock of a peer from this one",
);
pub(super) const LINK_RTT: Named = (
    "covey_mesh_peer_quic_rtt_seconds",
    "Smoothed round-trip time of the connection with a peer",
);
pub(super) const LINK_LOST: Named = (
    "covey_mesh_peer_packets_lost",
    "Packets lost on the present connection with a peer",
);
pub(super) const LINK_WINDOW: Named = (
    "covey_mesh_peer_congestion_window_bytes",
    "Congestion window of the connection with a peer",
);
pub(super) const LINK_QUEUED: Named = (
    "covey_mesh_peer_queued_bytes",
    "Bytes in the send queues to a peer",
);
pub(super) const LINK_AGE: Named = (
    "covey_mesh_peer_connection_age_seconds",
    "Age of the present connection with a peer",
);

pub(super) const OPS_RECEIVED: Named = (
    "covey_mesh_ops_received",
    "Ops received from peers: applied, or already known (duplicate)",
);
pub(super) const OPS_UNPUBLISHED: Named = (
    "covey_mesh_ops_unpublished",
    "Local ops that were not published, by reason",
);
pub(super) const MISMATCHES: Named = (
    "covey_mesh_digest_mismatches",
    "Clean peers with the same ops and another digest; must be 0",
);
pub(super) const PEERS_REFUSED: Named = (
    "covey_mesh_peers_refused",
    "Peers of another cluster that were refused",
);
pub(super) const NAME_SHARED: Named = (
    "covey_mesh_name_shared",
    "1 while another live gateway has the same name",
);
pub(super) const REPAIRS_STARTED: Named = (
    "covey_mesh_repairs_started",
    "Repair sessions started by this gateway, by reason",
);
pub(super) const REPAIRS_ENDED: Named = (
    "covey_mesh_repairs_ended",
    "Results of these sessions: done, or the reason for the abort",
);
pub(super) const REPAIRS_DEFERRED: Named = (
    "covey_mesh_repairs_deferred",
    "Repair requests that a busy donor deferred",
);
pub(super) const REPAIR_REPLIES: Named = (
    "covey_mesh_repair_replies",
    "Replies received in completed repair sessions",
);
pub(super) const REPAIR_SEGMENTS: Named = (
    "covey_mesh_repair_segments",
    "Segments received in completed repair sessions: new, or already known",
);
pub(super) const REPAIR_BYTES: Named = (
    "covey_mesh_repair_bytes",
    "Bytes of completed repair sessions: requests, replies, chain content",
);
pub(super) const PULLED_LOGS: Named = (
    "covey_mesh_pulled_logs",
    "Logs requested from a peer because of a gap",
);
pub(super) const HANDSHAKES_IGNORED: Named = (
    "covey_mesh_handshakes_ignored",
    "Incoming handshakes ignored because too many were in progress",
);

pub(super) const FEED_STATE: Named = (
    "covey_feed_state",
    "Feeds that this gateway reads, by role and state",
);
pub(super) const FEED_LAG: Named = (
    "covey_feed_lag_seconds",
    "Longest delay between the creation of an event and its reading",
);
pub(super) const FEED_OPS: Named = (
    "covey_feed_ops_applied",
    "Ops of feeds applied from other gateways",
);
pub(super) const FEED_HASHES: Named = (
    "covey_feed_hashes_applied",
    "Block hashes that these ops added or removed",
);
pub(super) const FEED_GENERATIONS: Named = (
    "covey_feed_generations",
    "New generations of feeds, after lost events or a conflict",
);
pub(super) const FEED_CONFLICTS: Named = (
    "covey_feed_conflicts",
    "Peers with another state at the same position of a feed; must be 0",
);
pub(super) const FEED_TAKEN_OVER: Named = (
    "covey_feed_taken_over",
    "Ops published by this gateway as standby",
);
pub(super) const FEED_OPS_DROPPED: Named = (
    "covey_feed_ops_dropped",
    "Ops of feeds dropped: the feed moved to another gateway, or a queue was full",
);
pub(super) const FEED_FETCHED: Named = (
    "covey_feed_fetched_bytes",
    "Bytes of complete feeds received from peers",
);
