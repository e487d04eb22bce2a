//! Names and descriptions of metrics: `covey_<subsystem>_<noun>_<unit>`. The encoder adds `_total` to counters.
//! Those of the mesh and its feeds are in [`super::mesh_names`].
//!
//! Unknown values are absent. Labels are closed enums, or names of peers, workers, keys and known models. The location of
//! an incident is a short list of such names.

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
pub(super) const SERVING: Named = (
    "covey_serving_verdict",
    "1 for the verdict about the requests of the whole mesh",
);
pub(super) const INCIDENTS: Named = (
    "covey_incident_active",
    "Current incidents of the whole mesh, as this gateway sees them; absent if they are unknown",
);
pub(super) const INCIDENT_START: Named = (
    "covey_incident_start_timestamp_seconds",
    "Start and location of the oldest current incident of a kind",
);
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
pub(super) const MODEL_THROUGH_MESH: Named = (
    "covey_model_through_mesh_tokens",
    "Cached tokens that this gateway knew of only through other gateways, by model",
);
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
pub(super) const POOL_HIT_RATIO: Named = (
    "covey_pool_hit_ratio",
    "Share of the recent prompts of all gateways that their workers had, by the placements",
);
pub(super) const POOL_CACHE_CURVE: Named = (
    "covey_pool_cache_curve_hit_ratio",
    "Hit ratio of the same prompts with one pooled LRU cache; the size is a multiple of the pool's capacity",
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
pub(super) const WORKER_PROBE_FAILURES: Named = (
    "covey_worker_probe_failures",
    "Failed reads of the models, metrics or server info of a healthy worker",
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
    /// Reads the names from the text of both files.
    #[test]
    fn names_follow_the_rule_and_are_unique() {
        let mut names: Vec<&str> = [include_str!("names.rs"), include_str!("mesh_names.rs")]
            .into_iter()
            .flat_map(|file| file.split('"'))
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
