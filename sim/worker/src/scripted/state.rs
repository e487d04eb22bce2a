//! [`State`]: what a scripted worker reports about itself, and what it has received.
//!
//! The state also generates default responses that imitate vLLM or SGLang. A *probe* is a gateway's health check,
//! metrics scrape or discovery request. Four bytes of message text count as one token.

use std::time::Duration;

use covey_engine::TOKEN_BYTES;
use serde_json::{Value, json};

use super::recorded::Recorded;
use super::step::{Step, chat_json, chat_stream, reply};

/// The metrics line with which a [`Dialect::Plain`] worker reports its cache size.
pub const CAPACITY: &str =
    "vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"7500\"} 1.0\n";
/// The prompt length that [`chat_json`] reports, in bytes.
const DEFAULT_PROMPT_BYTES: usize = 100 * TOKEN_BYTES;

/// The engine that a worker imitates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// A minimal engine that only serves `/health`, and metrics without token counters.
    #[default]
    Plain,
    /// vLLM.
    Vllm,
    /// SGLang.
    Sglang,
}

/// A scripted worker's settings and counters. A test can change them at any time.
#[derive(Default)]
pub struct State {
    /// Selects the available endpoints and their formats.
    pub dialect: Dialect,
    /// The version in SGLang's server info.
    pub sglang_version: &'static str,
    /// The model's name, followed by its aliases. Adapters report the first name as their parent.
    pub names: Vec<&'static str>,
    /// Names of the loaded adapters.
    pub adapters: Vec<&'static str>,
    /// Maximum context length, counting prompt and response.
    pub context_tokens: usize,
    /// Whether `/v1/models` is available.
    pub lists_models: bool,
    /// The advertised KV event port. Setting it also changes the block size from 16 tokens to 4.
    pub events_port: Option<u16>,
    /// Whether the engine is in sleep mode, in which requests hang.
    pub is_asleep: bool,
    /// Whether the generated token counter grows with every scrape.
    pub is_generating: bool,
    /// Number of running requests reported in the metrics.
    pub running: usize,
    /// Number of waiting requests reported in the metrics.
    pub waiting: usize,
    /// The process start time reported in the metrics. Changing it simulates a restart. If it is empty,
    /// the metrics have no start time.
    pub start_time: &'static str,
    /// Whether connections are accepted but never served, as if the process had received SIGSTOP.
    pub is_stopped: bool,
    /// HTTP status of `/health`.
    pub health: u16,
    /// Delay before responding to `/health`.
    pub health_delay: Duration,
    /// Overrides the response to valid requests.
    pub response: Option<Vec<Step>>,
    /// Number of valid inference requests.
    pub accepted: usize,
    /// Number of inference requests rejected with status 400 or 404.
    pub rejected: usize,
    /// Number of requests to clear the cache.
    pub resets: usize,
    /// The probes received so far.
    pub probes: Vec<Recorded>,
    /// All other requests.
    pub requests: Vec<Recorded>,
    pub(super) handles_probes: bool,
    pub(super) hangups: usize,
    generated_tokens: usize,
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            sglang_version: "1.0.1",
            context_tokens: 32_768,
            lists_models: true,
            is_generating: true,
            start_time: "1764400000.5",
            health: 200,
            handles_probes: true,
            ..Self::default()
        }
    }

    /// Records a request. Returns the response if the request is a probe.
    pub(super) fn receive(&mut self, request: &Recorded) -> Option<Vec<Step>> {
        if self.handles_probes
            && request.head.starts_with("GET ")
            && let Some(response) = self.probe_response(request.path())
        {
            self.probes.push(request.clone());
            return Some(response);
        }

        self.requests.push(request.clone());
        None
    }

    /// Returns the response to a probe, or `None` if gateways do not probe `path`.
    fn probe_response(&mut self, path: &str) -> Option<Vec<Step>> {
        let response = match (path, self.dialect) {
            ("/health", _) | ("/ready", Dialect::Sglang) => {
                let response = reply(&format!("{} Health", self.health), "text/plain", "");
                return Some(vec![Step::Pause(self.health_delay), response]);
            }
            ("/metrics", _) | ("/metrics/", Dialect::Vllm) => text_reply(&self.metrics()),
            ("/v1/models", Dialect::Vllm | Dialect::Sglang) if self.lists_models => {
                json_reply(&self.model_list())
            }
            ("/kv_event_sources", Dialect::Vllm) => json_reply(&self.event_sources()),
            ("/server_info", Dialect::Sglang) => json_reply(&self.server_info()),
            // Gateways also try endpoints that this engine does not have.
            (
                "/v1/models" | "/kv_event_sources" | "/server_info" | "/get_server_info" | "/props"
                | "/api/version" | "/metrics/" | "/ready",
                _,
            ) => error_reply("404 Not Found", "Not Found"),
            _ => return None,
        };

        Some(vec![response])
    }

    /// Responds to a request that is not a probe: a cache reset, a protocol upgrade or an inference request.
    pub(super) fn respond(&mut self, request: &Recorded) -> Vec<Step> {
        match (request.path(), self.dialect) {
            ("/reset_prefix_cache", Dialect::Vllm) => {
                self.resets += 1;
                vec![json_reply(&json!({"success": true}))]
            }
            ("/flush_cache", Dialect::Sglang) => {
                self.resets += 1;
                vec![text_reply("Cache flushed.\n")]
            }
            _ if request.header("upgrade").is_some() => self.response.clone().unwrap_or_default(),
            _ if request.head.starts_with("POST ") => self.infer(request),
            _ => vec![error_reply("404 Not Found", "Not Found")],
        }
    }

    /// Checks an inference request's model and length as an engine would, and returns the response.
    fn infer(&mut self, request: &Recorded) -> Vec<Step> {
        let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        let body_text = String::from_utf8_lossy(&request.body);

        let model = body["model"].as_str().or(multipart_model(&body_text));
        if model.is_some_and(|model| !self.serves(model)) {
            self.rejected += 1;
            return vec![error_reply("404 Not Found", "The model does not exist.")];
        }

        let prompt_bytes = message_bytes(&body);
        let output_tokens = body["max_tokens"].as_u64().unwrap_or(0) as usize;
        if prompt_bytes / TOKEN_BYTES + output_tokens > self.context_tokens {
            self.rejected += 1;
            let message = format!(
                "This model's maximum context length is {} tokens.",
                self.context_tokens
            );
            return vec![error_reply("400 Bad Request", &message)];
        }

        self.accepted += 1;
        if self.is_asleep {
            return vec![Step::Await];
        }
        match &self.response {
            Some(steps) => steps.clone(),
            None if body["stream"] == true => chat_stream(&["hi"]),
            None => vec![default_chat_reply(prompt_bytes)],
        }
    }

    /// Returns whether `model` is the base model or a loaded adapter. SGLang also accepts `base:adapter`.
    fn serves(&self, model: &str) -> bool {
        let adapter = match self.dialect {
            Dialect::Plain | Dialect::Vllm => model,
            Dialect::Sglang => model.split_once(':').map_or(model, |(_, adapter)| adapter),
        };
        self.names.contains(&model) || self.adapters.contains(&adapter)
    }

    /// Returns the response body for `/v1/models`.
    fn model_list(&self) -> Value {
        let mut cards = Vec::new();
        for name in &self.names {
            cards.push(self.model_card(name, None, Some(self.context_tokens)));
        }
        for adapter in &self.adapters {
            cards.push(self.model_card(adapter, Some(self.names[0]), None));
        }
        json!({"object": "list", "data": cards})
    }

    /// Returns one `/v1/models` entry. An adapter's `parent` is its base model.
    fn model_card(&self, id: &str, parent: Option<&str>, context_tokens: Option<usize>) -> Value {
        let owner = if self.dialect == Dialect::Vllm {
            "vllm"
        } else {
            "sglang"
        };

        json!({
            "id": id,
            "object": "model",
            // Real engines report the request time here, so the value changes with every probe.
            "created": self.probes.len(),
            "owned_by": owner,
            // Containers can mount different models at the same path.
            "root": "/model",
            "parent": parent,
            "max_model_len": context_tokens,
        })
    }

    fn block_tokens(&self) -> usize {
        if self.events_port.is_some() { 4 } else { 16 }
    }

    /// Renders the Prometheus metrics page for the worker's dialect, advancing the token counter first.
    fn metrics(&mut self) -> String {
        if self.is_generating {
            self.generated_tokens += 1;
        }

        let Self {
            running,
            waiting,
            start_time,
            generated_tokens,
            ..
        } = *self;
        let block_tokens = self.block_tokens();
        let awake = u8::from(!self.is_asleep);
        let asleep = u8::from(self.is_asleep);
        let model = format!("model_name=\"{}\"", self.names.first().unwrap_or(&""));

        let series = match self.dialect {
            Dialect::Plain => format!(
                "{CAPACITY}vllm:num_requests_running {running}\nvllm:num_requests_waiting {waiting}\n"
            ),
            Dialect::Vllm => format!(
                "vllm:cache_config_info{{block_size=\"{block_tokens}\",num_gpu_blocks=\"7500\"}} 1.0\n\
                 vllm:num_requests_running{{engine=\"0\",{model}}} {running}.0\n\
                 vllm:num_requests_waiting{{engine=\"0\",{model}}} {waiting}.0\n\
                 vllm:engine_sleep_state{{engine=\"0\",{model},sleep_state=\"awake\"}} {awake}.0\n\
                 vllm:engine_sleep_state{{engine=\"0\",{model},sleep_state=\"weights_offloaded\"}} {asleep}.0\n\
                 vllm:engine_sleep_state{{engine=\"0\",{model},sleep_state=\"discard_all\"}} 0.0\n\
                 vllm:prompt_tokens_total{{engine=\"0\",{model}}} 100.0\n\
                 vllm:generation_tokens_total{{engine=\"0\",{model}}} {generated_tokens}.0\n"
            ),
            // SGLang only updates its prompt and generation counters when a request ends, so they stay constant here.
            Dialect::Sglang => format!(
                "sglang:prompt_tokens_total{{is_streaming=\"true\",{model}}} 100.0\n\
                 sglang:generation_tokens_total{{is_streaming=\"true\",{model}}} 100.0\n\
                 sglang:realtime_tokens_total{{mode=\"decode\",{model}}} {generated_tokens}.0\n\
                 sglang:max_total_num_tokens{{{model}}} 120000.0\n\
                 sglang:page_size{{{model}}} {block_tokens}.0\n\
                 sglang:num_running_reqs{{{model}}} {running}.0\n\
                 sglang:num_queue_reqs{{{model}}} {waiting}.0\n"
            ),
        };

        if start_time.is_empty() {
            return series;
        }
        format!("process_start_time_seconds {start_time}\n{series}")
    }

    /// Returns the response body for vLLM's `/kv_event_sources`, which is keyed by data-parallel rank.
    fn event_sources(&self) -> Value {
        let Some(port) = self.events_port else {
            return json!({});
        };

        json!({"0": {
            "enable_kv_cache_events": true,
            "publisher": "zmq",
            "endpoint": format!("tcp://*:{port}"),
            "replay_endpoint": null,
            "buffer_steps": 10_000,
            "topic": "",
        }})
    }

    /// Returns the response body for SGLang's `/server_info`, which describes the cache and the KV event socket.
    fn server_info(&self) -> Value {
        let events = self.events_port.map(|port| {
            json!({
                "publisher": "zmq",
                "endpoint_host": "*",
                "endpoint_port_base": port,
                "topic": "",
                "block_size": self.block_tokens(),
                "dp_size": 1,
            })
        });

        json!({
            "served_model_name": self.names[0],
            "context_length": null,
            "page_size": self.block_tokens(),
            "dp_size": 1,
            "max_total_num_tokens": 120_000,
            "kv_events": events,
            "version": self.sglang_version,
        })
    }
}

/// Extracts the `model` field from a `multipart/form-data` body.
fn multipart_model(body: &str) -> Option<&str> {
    let (_, rest) = body.split_once("name=\"model\"\r\n\r\n")?;
    rest.lines().next()
}

/// Returns the total length of a chat request's plain-text messages.
fn message_bytes(body: &Value) -> usize {
    let messages = body["messages"].as_array().into_iter().flatten();
    messages
        .filter_map(|message| message["content"].as_str())
        .map(str::len)
        .sum()
}

/// Returns the non-streaming response that is sent unless the test overrides it.
fn default_chat_reply(prompt_bytes: usize) -> Step {
    if prompt_bytes <= DEFAULT_PROMPT_BYTES {
        return chat_json("hi");
    }

    // Gateways act on the usage reported for long prompts, so give the true length and no cached tokens.
    json_reply(&json!({
        "choices": [{"message": {"content": "hi"}, "finish_reason": "stop"}],
        "usage": {"prompt_tokens": prompt_bytes / TOKEN_BYTES, "completion_tokens": 5},
    }))
}

fn text_reply(body: &str) -> Step {
    reply("200 OK", "text/plain", body)
}

fn json_reply(body: &Value) -> Step {
    reply("200 OK", "application/json", &body.to_string())
}

fn error_reply(status: &str, message: &str) -> Step {
    let body = json!({"error": {"message": message, "type": "EngineError"}});
    reply(status, "application/json", &body.to_string())
}
