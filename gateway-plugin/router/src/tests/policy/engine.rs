//! [`Engine`] is a mock of an inference engine. It has a fixed number of slots, runs one LoRA adapter at a time, and
//! reports its true load unless a test injects a fault.
//!
//! Like vLLM, it ignores `best_of` and `documents`.

use std::time::Duration;

use serde_json::{Value, json};

use crate::probes::Reply;

/// The concurrency limit of a worker with the default 8 slots.
pub(super) const LIMIT: usize = 12;

const OUTPUT_TOKEN_TIME: Duration = Duration::from_millis(10);
const PROMPT_TOKEN_TIME: Duration = Duration::from_micros(125);
const TOKEN_BYTES: usize = 4;

/// An engine's settings, which a test may change at any time, and what the engine has received.
#[derive(Clone)]
pub(super) struct Engine {
    pub(super) dialect: Dialect,
    pub(super) slots: usize,
    pub(super) context_tokens: usize,
    pub(super) models: Vec<&'static str>,
    pub(super) adapters: Vec<&'static str>,
    /// The status with which `/v1/models` fails.
    pub(super) model_list_error: Option<u16>,
    pub(super) health: Reply,
    pub(super) activity: Activity,
    /// How requests end.
    pub(super) response: Response,
    /// The labels of all requests, in arrival order.
    pub(super) arrivals: Vec<&'static str>,
    /// The number of requests that were too long, or named a model that the engine lacks.
    pub(super) misrouted: usize,
    /// The most requests that were in the engine at once.
    pub(super) peak: usize,
    jobs: Vec<Job>,
    /// When the engine will have computed the prompts of all running requests.
    prefill_end: Duration,
    generated_tokens: usize,
    prompt_tokens: usize,
}

/// Which metrics an engine exports, in particular about its adapters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Vllm,
    /// Names the waiting adapters, but does not count the deferred requests.
    OlderVllm,
    VllmWithoutAdapterMetrics,
    Sglang,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    Working,
    /// Running requests generate tokens, but never end.
    Holding,
    /// No request advances. vLLM updates its gauges after each step, so they can keep showing an idle engine.
    Hung {
        looks_idle: bool,
    },
    Asleep,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    Text,
    Empty,
    Status(u16),
    /// The connection breaks. A stream has had its first token by then.
    BrokenOff,
}

/// What happened to a request.
pub(super) enum Event {
    FirstToken,
    Ended { response: Response, usage: Value },
}

#[derive(Clone)]
struct Job {
    number: usize,
    adapter: Option<&'static str>,
    prompt_tokens: usize,
    /// The size of the last message. Earlier messages count as cached.
    uncached_tokens: usize,
    output_tokens: u32,
    /// The status with which the engine rejects the request.
    rejection: Option<u16>,
    /// Set once the request has a slot.
    first_token_at: Option<Duration>,
    has_output: bool,
}

impl Default for Engine {
    fn default() -> Self {
        Self {
            dialect: Dialect::Vllm,
            slots: 8,
            context_tokens: 32_768,
            models: vec!["m"],
            adapters: Vec::new(),
            model_list_error: None,
            health: Reply::new(200, ""),
            activity: Activity::Working,
            response: Response::Text,
            arrivals: Vec::new(),
            misrouted: 0,
            peak: 0,
            jobs: Vec::new(),
            prefill_end: Duration::ZERO,
            generated_tokens: 0,
            prompt_tokens: 0,
        }
    }
}

impl Engine {
    pub(super) const CACHE_TOKENS: usize = 160_000;

    /// Returns `count` default engines that have been changed by `change`.
    pub(super) fn fleet(count: usize, change: impl FnOnce(&mut Self)) -> Vec<Self> {
        let mut engine = Self::default();
        change(&mut engine);
        vec![engine; count]
    }

    /// Returns one default engine for each model.
    pub(super) fn serving(models: &[&'static str]) -> Vec<Self> {
        let engine = |model| Self {
            models: vec![model],
            ..Self::default()
        };
        models.iter().copied().map(engine).collect()
    }

    /// Returns how many requests with this label have arrived.
    pub(super) fn received(&self, label: &str) -> usize {
        let arrivals = self.arrivals.iter();
        arrivals.filter(|other| **other == label).count()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.jobs.len()
    }

    pub(super) fn accept(&mut self, number: usize, label: &'static str, body: &Value) {
        // SGLang also accepts `model:adapter`.
        let name = body["model"].as_str().expect("a model");
        let name = name.rsplit(':').next().unwrap_or(name);
        let adapter = self.adapters.iter().copied().find(|known| *known == name);

        let tokens =
            |message: &Value| message["content"].as_str().map_or(0, str::len) / TOKEN_BYTES;
        let messages = body["messages"].as_array().map_or(&[][..], Vec::as_slice);
        let prompt_tokens = messages.iter().map(tokens).sum();
        let output_tokens = body["max_tokens"].as_u64().expect("an output limit") as u32;

        let rejection = if adapter.is_none() && !self.models.contains(&name) {
            Some(404)
        } else if prompt_tokens + output_tokens as usize > self.context_tokens {
            Some(400)
        } else {
            None
        };

        self.jobs.push(Job {
            number,
            adapter,
            prompt_tokens,
            uncached_tokens: messages.last().map_or(0, tokens),
            output_tokens,
            rejection,
            first_token_at: None,
            has_output: false,
        });
        self.arrivals.push(label);
        self.misrouted += usize::from(rejection.is_some());
        self.peak = self.peak.max(self.jobs.len());
    }

    pub(super) fn cancel(&mut self, number: usize) {
        self.jobs.retain(|job| job.number != number);
    }

    /// Runs one step of the engine. Returns the events, each with the number of its request.
    pub(super) fn step(&mut self, now: Duration) -> Vec<(usize, Event)> {
        if !matches!(self.activity, Activity::Working | Activity::Holding) {
            return Vec::new();
        }
        self.schedule(now);

        let mut events = Vec::new();
        self.jobs.retain_mut(|job| {
            let Some(first_token_at) = job.first_token_at.filter(|time| *time <= now) else {
                return true;
            };
            let response = job.rejection.map_or(self.response, Response::Status);

            self.generated_tokens += 1;
            if !job.has_output && matches!(response, Response::Text | Response::BrokenOff) {
                job.has_output = true;
                self.prompt_tokens += job.prompt_tokens;
                events.push((job.number, Event::FirstToken));
            }

            let ends_at = first_token_at + OUTPUT_TOKEN_TIME * job.output_tokens;
            if now < ends_at || self.activity == Activity::Holding {
                return true;
            }

            let usage =
                json!({"prompt_tokens": job.prompt_tokens, "completion_tokens": job.output_tokens});
            events.push((job.number, Event::Ended { response, usage }));
            false
        });

        self.schedule(now);
        events
    }

    /// Gives the free slots to the oldest requests that are not deferred. Prompts are computed one after the other.
    fn schedule(&mut self, now: Duration) {
        let mut free_slots = self.slots - self.running().count();
        for index in 0..self.jobs.len() {
            let job = &self.jobs[index];
            if free_slots == 0 || job.first_token_at.is_some() || self.is_deferred(job) {
                continue;
            }

            let prefill_time = PROMPT_TOKEN_TIME * job.uncached_tokens as u32;
            self.prefill_end = self.prefill_end.max(now) + prefill_time;
            self.jobs[index].first_token_at = Some(self.prefill_end);
            free_slots -= 1;
        }
    }

    fn running(&self) -> impl Iterator<Item = &Job> {
        self.jobs.iter().filter(|job| job.first_token_at.is_some())
    }

    fn running_adapter(&self) -> Option<&'static str> {
        self.running().find_map(|job| job.adapter)
    }

    fn is_deferred(&self, job: &Job) -> bool {
        job.adapter
            .is_some_and(|adapter| self.running_adapter().is_some_and(|other| other != adapter))
    }

    /// Answers a probe.
    pub(super) fn reply(&self, path: &str) -> Reply {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        match path {
            "/health" => self.health.clone(),
            "/v1/models" => match self.model_list_error {
                Some(status) => Reply::new(status, ""),
                None => Reply::new(200, self.model_list().to_string()),
            },
            "/metrics" => Reply::new(200, self.metrics()),
            "/metrics/" => Reply::new(200, self.filtered_metrics(query)),
            _ => Reply::new(404, ""),
        }
    }

    fn model_list(&self) -> Value {
        let owner = if self.dialect == Dialect::Sglang {
            "sglang"
        } else {
            "vllm"
        };

        let mut cards = Vec::new();
        for model in &self.models {
            cards.push(
                json!({"id": model, "owned_by": owner, "max_model_len": self.context_tokens}),
            );
        }
        for adapter in &self.adapters {
            cards.push(json!({"id": adapter, "owned_by": owner, "parent": self.models[0]}));
        }
        json!({"data": cards})
    }

    fn metrics(&self) -> String {
        let (running, waiting) = match self.activity {
            Activity::Hung { looks_idle: true } => (0, 0),
            Activity::Hung { looks_idle: false } => (self.jobs.len(), 0),
            Activity::Working | Activity::Holding | Activity::Asleep => {
                let running = self.running().count();
                (running, self.jobs.len() - running)
            }
        };
        let generated_tokens = self.generated_tokens;

        if self.dialect == Dialect::Sglang {
            return format!(
                "sglang:num_running_reqs {running}\n\
                 sglang:num_queue_reqs {waiting}\n\
                 sglang:realtime_tokens_total{{mode=\"decode\"}} {generated_tokens}\n\
                 sglang:lora_pool_slots_used {adapters}\n\
                 sglang:lora_pool_slots_total 2\n",
                adapters = u8::from(self.running_adapter().is_some()),
            );
        }

        let kv_tokens: usize = self.running().map(|job| job.prompt_tokens).sum();
        format!(
            "process_start_time_seconds 1764400000\n\
             vllm:cache_config_info{{block_size=\"16\",num_gpu_blocks=\"{blocks}\"}} 1\n\
             vllm:num_requests_running {running}\n\
             vllm:num_requests_waiting {waiting}\n\
             vllm:kv_cache_usage_perc {kv_usage}\n\
             vllm:prompt_tokens_total {prompt_tokens}\n\
             vllm:generation_tokens_total {generated_tokens}\n\
             vllm:engine_sleep_state{{sleep_state=\"awake\"}} {awake}\n\
             {adapter_metrics}",
            blocks = Self::CACHE_TOKENS / 16,
            kv_usage = kv_tokens as f64 / Self::CACHE_TOKENS as f64,
            prompt_tokens = self.prompt_tokens,
            awake = u8::from(self.activity != Activity::Asleep),
            adapter_metrics = self.vllm_adapter_metrics(),
        )
    }

    fn vllm_adapter_metrics(&self) -> String {
        if self.adapters.is_empty() || self.dialect == Dialect::VllmWithoutAdapterMetrics {
            return String::new();
        }

        let deferred_jobs = self.jobs.iter().filter(|job| self.is_deferred(job));
        let deferred: Vec<_> = deferred_jobs.filter_map(|job| job.adapter).collect();

        let mut page = "# TYPE vllm:lora_requests_info gauge\n".to_owned();
        if self.dialect == Dialect::Vllm {
            let count = deferred.len();
            page +=
                &format!("vllm:num_requests_waiting_by_reason{{reason=\"deferred\"}} {count}\n");
        } else if let (Some(running), Some(waiting)) = (self.running_adapter(), deferred.first()) {
            page += &format!(
                "vllm:lora_requests_info{{max_lora=\"1\",running_lora_adapters=\"{running}\",\
                 waiting_lora_adapters=\"{waiting}\"}} 1\n"
            );
        }
        page
    }

    /// Returns only the series that the query names, as vLLM does.
    fn filtered_metrics(&self, query: &str) -> String {
        let requested: Vec<&str> = query.split(['=', '&']).collect();
        let is_requested = |line: &&str| {
            let name = line.split(['{', ' ']).next().unwrap_or_default();
            requested.contains(&name)
        };
        self.metrics()
            .split_inclusive('\n')
            .filter(is_requested)
            .collect()
    }
}
