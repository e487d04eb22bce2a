//! [`FakeEngine`]: a scripted worker that describes itself, and rejects what an engine rejects.
//!
//! Its pages are those of vLLM 0.32 and SGLang 0.5.23. It has no cache. Four bytes of a message are
//! one token.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde_json::{Value, json};

use crate::fake::{FakeWorker, Recorded, Step, chat_json, chat_stream, reply, until};

/// The engine whose pages a worker serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    Vllm,
    Sglang,
}

/// State of an engine. A test can change it at any time.
pub(crate) struct State {
    pub(crate) dialect: Dialect,
    /// Names of its one model. The first one is the parent of the adapters.
    pub(crate) names: Vec<&'static str>,
    pub(crate) adapters: Vec<&'static str>,
    pub(crate) context_tokens: usize,
    /// Whether it serves `/v1/models`.
    pub(crate) lists_models: bool,
    /// Port of its KV events, which have blocks of four tokens.
    pub(crate) events_port: Option<u16>,
    pub(crate) is_asleep: bool,
    /// Whether the token counters grow between any two reads.
    pub(crate) is_generating: bool,
    /// Number of running requests in its metrics.
    pub(crate) running: usize,
    pub(crate) health_delay: Duration,
    /// Replaces the response to valid requests.
    pub(crate) response: Option<Vec<Step>>,
    /// Number of valid requests, without resets.
    pub(crate) accepted: usize,
    /// Number of requests that got 400 or 404.
    pub(crate) rejected: usize,
    pub(crate) resets: usize,
    pub(crate) health_checks: usize,
    model_reads: usize,
    metric_reads: usize,
    tokens: usize,
}

pub(crate) struct FakeEngine {
    pub(crate) worker: FakeWorker,
    state: Arc<Mutex<State>>,
}

impl FakeEngine {
    /// Starts an idle vLLM with a context of 32,768 tokens.
    pub(crate) async fn start(model: &'static str) -> Self {
        let state = Arc::new(Mutex::new(State {
            dialect: Dialect::Vllm,
            names: vec![model],
            adapters: Vec::new(),
            context_tokens: 32_768,
            lists_models: true,
            events_port: None,
            is_asleep: false,
            is_generating: true,
            running: 0,
            health_delay: Duration::ZERO,
            response: None,
            accepted: 0,
            rejected: 0,
            resets: 0,
            health_checks: 0,
            model_reads: 0,
            metric_reads: 0,
            tokens: 0,
        }));
        let shared = Arc::clone(&state);
        let script =
            move |request: &Recorded| shared.lock().expect("not poisoned").respond(request);
        Self {
            worker: FakeWorker::for_all_paths(script).await,
            state,
        }
    }

    /// Starts one engine for each entry.
    pub(crate) async fn start_all(models: &[&'static str]) -> Vec<Self> {
        futures_util::future::join_all(models.iter().map(|model| Self::start(model))).await
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Waits until a single gateway has processed the present list of models.
    pub(crate) async fn until_described(&self) {
        // A gateway starts a read after it has processed the previous one.
        let wanted = self.state().model_reads + 2;
        until("the models are read", || self.state().model_reads >= wanted).await;
    }

    /// Waits until the metrics were read this many times from now on.
    pub(crate) async fn until_probed(&self, times: usize) {
        let wanted = self.state().metric_reads + times;
        until("the metrics are read", || {
            self.state().metric_reads >= wanted
        })
        .await;
    }
}

pub(crate) fn urls(engines: &[FakeEngine]) -> Vec<String> {
    engines.iter().map(|engine| engine.worker.url()).collect()
}

/// Returns the number of valid requests of each engine.
pub(crate) fn accepted(engines: &[FakeEngine]) -> Vec<usize> {
    engines
        .iter()
        .map(|engine| engine.state().accepted)
        .collect()
}

/// Returns the number of requests that any engine has rejected.
pub(crate) fn rejected(engines: &[FakeEngine]) -> usize {
    engines.iter().map(|engine| engine.state().rejected).sum()
}

impl State {
    fn respond(&mut self, request: &Recorded) -> Vec<Step> {
        let target = request.head.split_whitespace().nth(1).unwrap_or_default();
        let page = match (target.split('?').next().unwrap_or_default(), self.dialect) {
            ("/health", _) => {
                self.health_checks += 1;
                return vec![Step::Pause(self.health_delay), text("")];
            }
            ("/metrics", _) => text(&self.metrics()),
            ("/v1/models", _) => self.models(),
            ("/kv_event_sources", Dialect::Vllm) => ok(&self.event_sources()),
            ("/server_info", Dialect::Sglang) => ok(&self.server_info()),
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
            Dialect::Vllm => model,
            Dialect::Sglang => model.split_once(':').map_or(model, |(_, adapter)| adapter),
        };
        self.names.contains(&model) || self.adapters.contains(&adapter)
    }

    fn models(&mut self) -> Step {
        self.model_reads += 1;
        if !self.lists_models {
            return error("404 Not Found", "Not Found");
        }
        let owner = if self.dialect == Dialect::Vllm {
            "vllm"
        } else {
            "sglang"
        };
        // Engines report the time of the request as `created`, and all containers can have the same
        // `root`.
        let card = |id: &str, parent: Option<&str>, context_tokens: Option<usize>| {
            json!({
                "id": id, "object": "model", "created": self.model_reads, "owned_by": owner,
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
        self.metric_reads += 1;
        self.tokens += usize::from(self.is_generating);
        let (tokens, running, block) = (self.tokens, self.running, self.block_tokens());
        let (awake, asleep) = (u8::from(!self.is_asleep), u8::from(self.is_asleep));
        let model = format!("model_name=\"{}\"", self.names[0]);
        let series = match self.dialect {
            Dialect::Vllm => format!(
                "vllm:cache_config_info{{block_size=\"{block}\",num_gpu_blocks=\"7500\"}} 1.0\n\
                 vllm:num_requests_running{{engine=\"0\",{model}}} {running}.0\n\
                 vllm:num_requests_waiting{{engine=\"0\",{model}}} 0.0\n\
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
                 sglang:num_queue_reqs{{{model}}} 0.0\n"
            ),
        };
        format!("process_start_time_seconds 1764400000.5\n{series}")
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
