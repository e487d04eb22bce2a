//! [`State`]: what a scripted worker reports about itself, and what it has received.
//!
//! Four bytes of a message are one token.

use std::time::Duration;

use serde_json::{Value, json};

use super::recorded::Recorded;
use super::step::{Step, chat_json, chat_stream, reply};

/// The cache of a worker that does not describe itself, as a line of its metrics.
pub const CAPACITY: &str =
    "vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"7500\"} 1.0\n";

/// The engine whose pages a worker serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// It has only `/health`, and metrics without token counters.
    #[default]
    Plain,
    /// vLLM 0.32.
    Vllm,
    /// SGLang 0.5.23.
    Sglang,
}

/// State of an engine. A test can change it at any time.
#[derive(Default)]
pub struct State {
    /// Determines its pages.
    pub dialect: Dialect,
    /// Names of its one model. The first one is the parent of the adapters.
    pub names: Vec<&'static str>,
    /// Names of the loaded adapters.
    pub adapters: Vec<&'static str>,
    /// Longest prompt with its response.
    pub context_tokens: usize,
    /// Whether it serves `/v1/models`.
    pub lists_models: bool,
    /// Port of its KV events, which have blocks of four tokens.
    pub events_port: Option<u16>,
    /// A sleeping engine holds its requests.
    pub is_asleep: bool,
    /// Whether the token counters grow between any two reads.
    pub is_generating: bool,
    /// Number of running requests in its metrics.
    pub running: usize,
    /// Number of waiting requests in its metrics.
    pub waiting: usize,
    /// Start of its process in its metrics. A change is a restart.
    pub start_time: &'static str,
    /// Whether it accepts connections and does nothing else, like a stopped process.
    pub is_stopped: bool,
    /// HTTP status of `/health`.
    pub health: u16,
    /// Time until it answers `/health`.
    pub health_delay: Duration,
    /// Replaces the response to valid requests.
    pub response: Option<Vec<Step>>,
    /// Number of valid requests, without resets.
    pub accepted: usize,
    /// Number of requests that got 400 or 404.
    pub rejected: usize,
    /// Number of requests to clear the cache.
    pub resets: usize,
    /// Health checks, and reads of its metrics and descriptions.
    pub probes: Vec<Recorded>,
    /// All other requests.
    pub requests: Vec<Recorded>,
    pub(super) answers_probes: bool,
    pub(super) hangups: usize,
    tokens: usize,
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            context_tokens: 32_768,
            lists_models: true,
            is_generating: true,
            start_time: "1764400000.5",
            health: 200,
            answers_probes: true,
            ..Self::default()
        }
    }

    /// Records a request. If it is a probe, returns the response.
    pub(super) fn receive(&mut self, request: &Recorded) -> Option<Vec<Step>> {
        let may_be_probe = self.answers_probes && request.head.starts_with("GET ");
        let page = may_be_probe.then(|| self.page(request.path())).flatten();
        match page {
            Some(_) => self.probes.push(request.clone()),
            None => self.requests.push(request.clone()),
        }
        page
    }

    fn page(&mut self, path: &str) -> Option<Vec<Step>> {
        Some(vec![match (path, self.dialect) {
            ("/health", _) | ("/ready", Dialect::Sglang) => {
                let response = reply(&format!("{} Health", self.health), "text/plain", "");
                return Some(vec![Step::Pause(self.health_delay), response]);
            }
            ("/metrics", _) | ("/metrics/", Dialect::Vllm) => text(&self.metrics()),
            ("/v1/models", Dialect::Vllm | Dialect::Sglang) if self.lists_models => self.models(),
            ("/kv_event_sources", Dialect::Vllm) => ok(&self.event_sources()),
            ("/server_info", Dialect::Sglang) => ok(&self.server_info()),
            (
                "/v1/models" | "/kv_event_sources" | "/server_info" | "/get_server_info" | "/props"
                | "/api/version" | "/metrics/" | "/ready",
                _,
            ) => error("404 Not Found", "Not Found"),
            _ => return None,
        }])
    }

    /// Answers a request as an engine would.
    pub(super) fn respond(&mut self, request: &Recorded) -> Vec<Step> {
        let page = match (request.path(), self.dialect) {
            ("/reset_prefix_cache", Dialect::Vllm) => {
                self.resets += 1;
                ok(&json!({"success": true}))
            }
            ("/flush_cache", Dialect::Sglang) => {
                self.resets += 1;
                text("Cache flushed.\n")
            }
            _ if request.header("upgrade").is_some() => {
                return self.response.clone().unwrap_or_default();
            }
            _ if request.head.starts_with("POST ") => return self.infer(request),
            _ => error("404 Not Found", "Not Found"),
        };
        vec![page]
    }

    fn infer(&mut self, request: &Recorded) -> Vec<Step> {
        let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        let form = String::from_utf8_lossy(&request.body);
        let field = form
            .split_once("name=\"model\"\r\n\r\n")
            .and_then(|(_, rest)| rest.lines().next());
        if body["model"]
            .as_str()
            .or(field)
            .is_some_and(|model| !self.serves(model))
        {
            self.rejected += 1;
            return vec![error("404 Not Found", "The model does not exist.")];
        }
        let messages = body["messages"].as_array().into_iter().flatten();
        let bytes: usize = messages
            .filter_map(|message| message["content"].as_str())
            .map(str::len)
            .sum();
        let tokens = bytes / 4 + body["max_tokens"].as_u64().unwrap_or_default() as usize;
        if tokens > self.context_tokens {
            self.rejected += 1;
            let message = format!(
                "This model's maximum context length is {} tokens.",
                self.context_tokens
            );
            return vec![error("400 Bad Request", &message)];
        }
        self.accepted += 1;
        match &self.response {
            _ if self.is_asleep => vec![Step::Await],
            Some(steps) => steps.clone(),
            None if body["stream"] == true => chat_stream(&["hi"]),
            // Gateways act on the usage of long prompts, so it must not contradict them. This engine has no cache.
            None if bytes > 400 => {
                let choice = json!({"message": {"content": "hi"}, "finish_reason": "stop"});
                let usage = json!({"prompt_tokens": bytes / 4, "completion_tokens": 5});
                let body = json!({"choices": [choice], "usage": usage}).to_string();
                vec![reply("200 OK", "application/json", &body)]
            }
            None => vec![chat_json("hi")],
        }
    }

    fn serves(&self, model: &str) -> bool {
        let adapter = match self.dialect {
            Dialect::Plain | Dialect::Vllm => model,
            Dialect::Sglang => model.split_once(':').map_or(model, |(_, adapter)| adapter),
        };
        self.names.contains(&model) || self.adapters.contains(&adapter)
    }

    fn models(&self) -> Step {
        let owner = if self.dialect == Dialect::Vllm {
            "vllm"
        } else {
            "sglang"
        };
        // Engines report the time of the request as `created`, and all containers can have the same
        // `root`.
        let card = |id: &str, parent: Option<&str>, context_tokens: Option<usize>| {
            json!({
                "id": id, "object": "model", "created": self.probes.len(), "owned_by": owner,
                "root": "/model", "parent": parent, "max_model_len": context_tokens,
            })
        };
        let names = self
            .names
            .iter()
            .map(|name| card(name, None, Some(self.context_tokens)));
        let adapters = self
            .adapters
            .iter()
            .map(|name| card(name, Some(self.names[0]), None));
        ok(&json!({"object": "list", "data": names.chain(adapters).collect::<Vec<_>>()}))
    }

    fn block_tokens(&self) -> usize {
        if self.events_port.is_some() { 4 } else { 16 }
    }

    fn metrics(&mut self) -> String {
        let (waiting, start_time) = (self.waiting, self.start_time);
        self.tokens += usize::from(self.is_generating);
        let (tokens, running, block) = (self.tokens, self.running, self.block_tokens());
        let (awake, asleep) = (u8::from(!self.is_asleep), u8::from(self.is_asleep));
        let model = format!("model_name=\"{}\"", self.names.first().unwrap_or(&""));
        let series = match self.dialect {
            Dialect::Plain => format!(
                "{CAPACITY}vllm:num_requests_running {running}\nvllm:num_requests_waiting {waiting}\n"
            ),
            Dialect::Vllm => format!(
                "vllm:cache_config_info{{block_size=\"{block}\",num_gpu_blocks=\"7500\"}} 1.0\n\
                 vllm:num_requests_running{{engine=\"0\",{model}}} {running}.0\n\
                 vllm:num_requests_waiting{{engine=\"0\",{model}}} {waiting}.0\n\
                 vllm:engine_sleep_state{{engine=\"0\",{model},sleep_state=\"awake\"}} {awake}.0\n\
                 vllm:engine_sleep_state{{engine=\"0\",{model},sleep_state=\"weights_offloaded\"}} {asleep}.0\n\
                 vllm:engine_sleep_state{{engine=\"0\",{model},sleep_state=\"discard_all\"}} 0.0\n\
                 vllm:prompt_tokens_total{{engine=\"0\",{model}}} 100.0\n\
                 vllm:generation_tokens_total{{engine=\"0\",{model}}} {tokens}.0\n"
            ),
            // SGLang adds to its first two counters only at the end of a request.
            Dialect::Sglang => format!(
                "sglang:prompt_tokens_total{{is_streaming=\"true\",{model}}} 100.0\n\
                 sglang:generation_tokens_total{{is_streaming=\"true\",{model}}} 100.0\n\
                 sglang:realtime_tokens_total{{mode=\"decode\",{model}}} {tokens}.0\n\
                 sglang:max_total_num_tokens{{{model}}} 120000.0\n\
                 sglang:page_size{{{model}}} {block}.0\n\
                 sglang:num_running_reqs{{{model}}} {running}.0\n\
                 sglang:num_queue_reqs{{{model}}} {waiting}.0\n"
            ),
        };
        format!("process_start_time_seconds {start_time}\n{series}")
    }

    fn event_sources(&self) -> Value {
        let Some(port) = self.events_port else {
            return json!({});
        };
        json!({"0": {
            "enable_kv_cache_events": true, "publisher": "zmq", "endpoint": format!("tcp://*:{port}"),
            "replay_endpoint": null, "buffer_steps": 10_000, "topic": "",
        }})
    }

    fn server_info(&self) -> Value {
        let events = self.events_port.map(|port| {
            json!({
                "publisher": "zmq", "endpoint_host": "*", "endpoint_port_base": port, "topic": "",
                "block_size": self.block_tokens(), "dp_size": 1,
            })
        });
        json!({
            "served_model_name": self.names[0], "context_length": null, "page_size": self.block_tokens(),
            "dp_size": 1, "max_total_num_tokens": 120_000, "kv_events": events, "version": "0.5.23",
        })
    }
}

fn text(body: &str) -> Step {
    reply("200 OK", "text/plain", body)
}

fn ok(body: &Value) -> Step {
    reply("200 OK", "application/json", &body.to_string())
}

fn error(status: &str, message: &str) -> Step {
    let body = json!({"error": {"message": message, "type": "EngineError"}});
    reply(status, "application/json", &body.to_string())
}
