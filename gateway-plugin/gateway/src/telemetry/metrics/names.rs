//! Names and descriptions of all metrics: `covey_<subsystem>_<noun>_<unit>`. The encoder adds `_total` to counters.
//!
//! Unknown values are absent. Not here: the values (`metrics`). Labels are closed enums, or names of peers, workers, keys and known models.

/// Name and description of a metric.
pub(super) type Named = (&'static str, &'static str);

pub(super) const BUILD_INFO: Named = (
    "covey_gateway_build_info",
    "Always 1; the label is the version of Covey",
);
pub(super) const UPTIME: Named = (
    "covey_gateway_uptime_seconds",
    "Seconds since the process started",
);
pub(super) const READY: Named = ("covey_gateway_ready", "1 if the gateway accepts clients");
pub(super) const DECISIONS: Named = (
    "covey_gateway_decisions",
    "Routing decisions by outcome; a retried request has several",
);
pub(super) const ERRORS: Named = (
    "covey_gateway_errors",
    "Failed requests and attempts, by reason",
);
pub(super) const KEY_REQUESTS: Named =
    ("covey_gateway_key_requests", "Accepted requests by API key");
pub(super) const KEY_REJECTED: Named = (
    "covey_gateway_key_rejected",
    "Requests beyond the limits of their API key",
);
pub(super) const KEY_IN_FLIGHT: Named = (
    "covey_gateway_key_requests_in_flight",
    "Requests in flight by API key",
);
pub(super) const KEY_TOKENS: [Named; 3] = [
    (
        "covey_gateway_key_prompt_tokens",
        "Prompt tokens by API key: reported by workers, or estimated",
    ),
    (
        "covey_gateway_key_cached_tokens",
        "Prompt tokens that workers reported as cached, by API key",
    ),
    (
        "covey_gateway_key_output_tokens",
        "Output tokens by API key: reported by workers, or estimated",
    ),
];
pub(super) const RETRIES: Named = ("covey_gateway_retries", "Requests sent to a second worker");
pub(super) const CLIENT_ABORTS: Named = (
    "covey_gateway_client_aborts",
    "Clients that disconnected before the end of the response",
);
pub(super) const RESPONSES_UNREAD: Named = (
    "covey_gateway_answers_unread",
    "Responses in a compression that the gateway cannot read",
);
pub(super) const IN_FLIGHT: Named = ("covey_gateway_requests_in_flight", "Requests in flight");
pub(super) const BODY_MEMORY: Named = (
    "covey_gateway_body_memory_bytes",
    "Memory for request bodies and unread responses, at most limits.body_memory",
);
pub(super) const STATUSES: Named = (
    "covey_upstream_responses",
    "Responses of workers by status class",
);
pub(super) const LOOKUP: Named = (
    "covey_gateway_lookup_seconds",
    "Duration of a decision: hashing, lookup and selection",
);
pub(super) const WAITING: Named = (
    "covey_gateway_waiting_requests",
    "Requests that wait in the gateway because all engines are full",
);
pub(super) const WAITED: Named = (
    "covey_gateway_waited_seconds",
    "Waiting time of requests that had to wait in the gateway",
);
pub(super) const SHADOW_REQUESTS: Named = (
    "covey_gateway_shadow_requests",
    "Decisions in shadow mode: the mesh would select the same worker, or another one",
);
pub(super) const SHADOW_TOKENS: Named = (
    "covey_gateway_shadow_tokens",
    "Predicted cached tokens in shadow mode: of the selected workers, and of those that the mesh would select",
);
pub(super) const MODEL_REQUESTS: Named = (
    "covey_model_requests",
    "Ended requests by model and status; 499: the client disconnected",
);
pub(super) const MODEL_FIRST_TOKEN: Named = (
    "covey_model_time_to_first_token_seconds",
    "Time from the arrival of a streaming request to its first generated token",
);
pub(super) const MODEL_PER_OUTPUT_TOKEN: Named = (
    "covey_model_time_per_output_token_seconds",
    "Mean time between the output tokens of a streaming request",
);
pub(super) const MODEL_TOKENS: [Named; 3] = [
    (
        "covey_model_prompt_tokens",
        "Prompt tokens by model: reported by workers, or estimated",
    ),
    (
        "covey_model_cached_tokens",
        "Prompt tokens that workers reported as cached, by model",
    ),
    (
        "covey_model_output_tokens",
        "Output tokens by model: reported by workers, or estimated",
    ),
];
pub(super) const MODEL_COLD_START: Named = (
    "covey_model_cold_start_requests",
    "Requests that wait because their model has no healthy worker",
);
pub(super) const MODEL_WAITING: Named = (
    "covey_model_waiting_requests",
    "Requests that wait because all engines of the pool are full",
);
pub(super) const MODEL_WORKERS: Named = (
    "covey_model_workers",
    "Workers of the model that are eligible, and that are not",
);
pub(super) const MEASURED: Named = (
    "covey_cache_measured_requests",
    "Requests whose worker reported cached tokens",
);
pub(super) const PROMPT_TOKENS: Named = (
    "covey_cache_prompt_tokens",
    "Prompt tokens of the measured requests",
);
pub(super) const PREDICTED_TOKENS: Named = (
    "covey_cache_predicted_tokens",
    "Of these, tokens that were predicted to be cached",
);
pub(super) const CACHED_TOKENS: Named = (
    "covey_cache_reported_tokens",
    "Of these, tokens that the worker reported as cached",
);
pub(super) const TOKENIZE: Named = (
    "covey_gateway_tokenize_seconds",
    "Time to convert a request to token ids",
);
pub(super) const TOKENIZER_CACHE: Named = (
    "covey_gateway_tokenizer_cache_bytes",
    "Size of the cache of token ids",
);
pub(super) const UNTOKENIZED: Named = (
    "covey_gateway_untokenized_requests",
    "Requests looked up by text for lack of token ids, by reason",
);
pub(super) const UNKNOWN_LANES: Named = (
    "covey_gateway_unknown_lanes_requests",
    "Requests routed without KV events because the lanes of their worker are not fully known, by what is missing",
);
pub(super) const PENDING: Named = (
    "covey_gateway_pending_prompts",
    "Prompts that this gateway announces until their placements arrive",
);
pub(super) const PENDING_DROPPED: Named = (
    "covey_gateway_dropped_pending_prompts",
    "Pending prompts that were dropped at the bound of a key or worker",
);
pub(super) const MODEL_TOKEN_SIZE: Named = (
    "covey_model_token_size_bytes",
    "Mean size of a token in the texts of the pool, learned from reports",
);
pub(super) const MODEL_SELF_CHECK: Named = (
    "covey_model_self_check_passed",
    "1 if KV events overrule placements for this kind of request; else 0, with the likely cause",
);
pub(super) const PREDICTIONS: Named = (
    "covey_gateway_prediction_requests",
    "Predictions by token ids: exact, too high (over), too low (under)",
);
pub(super) const PREDICTION_TOKENS: Named = (
    "covey_gateway_prediction_tokens",
    "Tokens predicted and reported, only predicted, only reported",
);
pub(super) const PREDICTION_ERROR: Named = (
    "covey_gateway_prediction_error_tokens",
    "Tokens between prediction and report",
);
pub(super) const WORKER_MISMATCH: Named = (
    "covey_worker_prediction_mismatch",
    "1 for the probable cause of wrong predictions",
);
pub(super) const WORKER_UP: Named = (
    "covey_worker_up",
    "1 if the worker can be reached and is neither asleep nor stalled",
);
pub(super) const WORKER_INELIGIBLE: Named = (
    "covey_worker_ineligible",
    "1 for the reason why the worker gets no requests",
);
pub(super) const WORKER_EXTERNAL_LOAD: Named = (
    "covey_worker_external_requests",
    "Requests on the worker that no connected gateway has sent",
);
pub(super) const PLACEMENTS: Named = (
    "covey_router_placements",
    "Placements sent to the mesh thread",
);
pub(super) const OPS_DROPPED: Named = (
    "covey_router_ops_dropped",
    "Local ops dropped because the queue to the mesh thread was full",
);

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

pub(super) const WORKER_CAPACITY: Named = (
    "covey_worker_capacity_tokens",
    "Capacity of the cache of the worker",
);
pub(super) const WORKER_INCARNATION: Named = (
    "covey_worker_incarnation",
    "Counter of the incarnation; it grows when the cache was lost",
);
pub(super) const WORKER_BLOCKS: Named = (
    "covey_worker_blocks",
    "Blocks of the worker in this replica",
);
pub(super) const WORKER_WATERMARK: Named = (
    "covey_worker_watermark_timestamp_seconds",
    "Blocks last used before this time were cut",
);
pub(super) const WORKER_NEWEST: Named = (
    "covey_worker_newest_timestamp_seconds",
    "Time of the last placement on the worker",
);
pub(super) const WORKER_REQUESTS: Named = (
    "covey_worker_requests_in_flight",
    "Requests of this gateway in flight on the worker",
);
pub(super) const WORKER_QUEUED: Named = (
    "covey_worker_queued_tokens",
    "Prompt tokens of this gateway that the worker has not computed yet",
);

#[cfg(feature = "otel")]
pub(super) const TRACE_SPANS: Named = (
    "covey_trace_spans",
    "Spans that were exported, dropped at a full queue, or refused by the collector",
);

pub(super) const PROCESS_CPU: Named = ("process_cpu_seconds", "CPU time of the process");
pub(super) const PROCESS_RESIDENT: Named = ("process_resident_memory_bytes", "Resident memory");
pub(super) const PROCESS_START: Named = ("process_start_time_seconds", "Start time of the process");
pub(super) const PROCESS_FDS: Named = ("process_open_fds", "Open file descriptors");

#[cfg(test)]
mod tests {
    /// Reads the names from the text of this file.
    #[test]
    fn names_follow_the_rule_and_are_unique() {
        let mut names: Vec<&str> = include_str!("names.rs")
            .split('"')
            .filter(|text| text.len() > 8 && text.starts_with("covey_") && !text.contains(' '))
            .collect();
        assert!(names.len() > 40);
        for name in &names {
            let parts = name.split('_').count();
            assert!(parts >= 3 && !name.ends_with("_total"), "{name}");
            assert!(
                name.bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
                "{name}"
            );
        }
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count, "a name is used twice");
    }
}
