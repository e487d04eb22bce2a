//! The scenario file schema: every key with its default. A key whose default depends on other keys is an `Option`.
//!
//! `make reference` copies the fields' doc comments to `gateway-plugin/docs/scenario-keys.md`, so their links are
//! relative to that page.

use std::num::NonZeroU64;
use std::path::PathBuf;

use covey_engine::Group;
use covey_roofline::{KvPrecision, WeightPrecision};
use covey_router::Tuning;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::expect::ExpectKeys;
use super::quantity::{Bandwidth, Fraction, Offset, Rate, Time};
use crate::scenario::{EnginePlan, Method, ScalingMetric, WorkerRole};
use crate::workload::OnFailure;
use crate::workload::generate::Kind;

/// The top level of a file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table")]
pub(super) struct Keys {
    /// Number of gateways, up to 320. They are named `gw-0`, `gw-1`, and so on. If all [zones](#zones) state their
    /// sizes, this defaults to their total. Default: `4`.
    pub(super) gateways: usize,
    /// Number of workers, up to 4,096. With [groups](#groups), this defaults to their total size. Workers are named
    /// `w0`, `w1`, and so on. Default: `12`.
    pub(super) workers: Option<usize>,
    /// [Groups](#groups) of identical workers.
    pub(super) group: Vec<GroupKeys>,
    /// One [workload](#workloads), or a list of them. Default: see below.
    pub(super) workload: Option<Value>,
    /// The [routing methods](simulator.md#methods) to compare. Each receives the same sessions. Default: `["covey",
    /// "stick-table", "hash"]`.
    pub(super) compare: Vec<Method>,
    /// How long requests arrive, up to 30 days. This includes a fixed `warmup`, in which case the run ends 45 s after
    /// the warm-up or 5 s after the last fault by default. Default: until a minute after the last fault; without
    /// faults, long enough for about 10,000 requests (1 to 60 minutes); or the whole trace; or all `total_sessions`.
    pub(super) duration: Option<Time>,
    /// A fixed warm-up period, whose requests are not measured. Default: until the run reaches a [steady
    /// state](simulator.md#steady-state), or none for a trace without `repeat` and for `total_sessions`.
    pub(super) warmup: Option<Time>,
    /// How often gateways [save their state](restart.md), which they reload after a restart.
    pub(super) save_interval: Option<Time>,
    /// The random seed. Default: `1`.
    pub(super) seed: u64,
    /// Number of runs per method, with consecutive seeds. Default: `3`, or 1 with more than 32 workers.
    pub(super) seeds: Option<u64>,
    /// The [engine](#engines) that each worker runs. Default: see below.
    pub(super) engine: Map<String, Value>,
    /// The cache size that gateways assume. Use this to simulate a misconfigured `engines.capacity_tokens`. Default:
    /// the actual size.
    pub(super) assumed_cache_tokens: Option<NonZeroU64>,
    /// Overrides the router's [internal parameters](../router/src/tuning.rs), for developers. Default: the production
    /// values.
    pub(super) tuning: Option<Tuning>,
    /// Turns on [admission control](overload.md) for the methods `covey` and `covey-events`. The gateway's form,
    /// `admission_control."*" = true`, works too. Default: `false`.
    pub(super) admission_control: AdmissionControl,
    /// The gateways' [limits](#limits). Default: see below.
    pub(super) limits: LimitKeys,
    /// An [autoscaler](#autoscaler) for the workers.
    pub(super) autoscaler: Option<AutoscalerKeys>,
    /// The [network](#network) between gateways. Default: see below.
    pub(super) network: NetworkKeys,
    /// The [zones](#zones) that gateways, workers and clients are in.
    pub(super) zone: Vec<ZoneKeys>,
    /// Routes as one pool that ignores [zones](#zones): requests pay the delays, but the gateways are told no zones.
    /// Default: `false`.
    pub(super) ignore_zones: bool,
    /// The [SLO](#slo). Default: see below.
    pub(super) slo: SloKeys,
    /// A list of [faults](#faults).
    pub(super) fault: Vec<FaultKeys>,
    /// The [expected results](#expectations).
    pub(super) expect: ExpectKeys,
    /// Also [checks the protocol's invariants](simulator.md#check-the-invariants) in every run whose method uses the mesh.
    /// The results stay the same. Default: `false`.
    pub(super) check: bool,
    /// Runs a [protocol test](../../mesh/PROTOCOL.md#protocol-checks) without clients, for developers. Default:
    /// `false`.
    // This is one checked run that measures only the mesh. The gateways generate 1,200 cache updates per minute, and
    // all times count from when they start.
    pub(super) protocol_test: bool,
    /// Sets any detail of a run, for developers. [Saved scenarios](#saved-scenarios) consist of this table.
    // `events` accepts any `Fault`. Times in this table count from when the gateways start, 10 s before the first
    // request.
    pub(super) advanced: Map<String, Value>,
}

impl Default for Keys {
    fn default() -> Self {
        Self {
            gateways: 4,
            workers: None,
            group: Vec::new(),
            workload: None,
            compare: vec![Method::Covey, Method::StickTable, Method::Hash],
            duration: None,
            warmup: None,
            save_interval: None,
            seed: 1,
            seeds: None,
            engine: Map::new(),
            assumed_cache_tokens: None,
            tuning: None,
            admission_control: AdmissionControl::Plain(false),
            limits: LimitKeys::default(),
            autoscaler: None,
            network: NetworkKeys::default(),
            zone: Vec::new(),
            ignore_zones: false,
            slo: SloKeys::default(),
            fault: Vec::new(),
            expect: ExpectKeys::default(),
            check: false,
            protocol_test: false,
            advanced: Map::new(),
        }
    }
}

/// Generated sessions, or a trace.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { kind = \"agents\", sessions = \"20/s\" }"
)]
pub(super) struct WorkloadKeys {
    /// A preset that provides defaults for the keys from `prefixes` to `pause`. Default: `"agents"`.
    pub(super) kind: Option<Kind>,
    /// The session arrival rate, per `s`, `min`, `h`, or a duration such as `10s`. With `turns = 1`, this is the
    /// request rate. Default: `"30/s"` (2.5/s per worker).
    pub(super) sessions: Option<Rate>,
    /// Runs a closed loop with this many concurrent sessions, instead of a fixed arrival rate.
    pub(super) clients: Option<usize>,
    /// Pools this workload's `clients` with all other workloads that set this key. Sessions then start in proportion to
    /// each workload's `clients`, regardless of how long they take. Default: `false`.
    pub(super) share_clients: Option<bool>,
    /// Stops after this many sessions, like a batch job. Requires `clients`. Default: unlimited.
    pub(super) total_sessions: Option<usize>,
    /// A trace to replay instead of generating sessions. The path is relative to the scenario file. With `clients` or
    /// `sessions`, the recorded start times are ignored, and the sessions repeat in order indefinitely.
    pub(super) trace: Option<PathBuf>,
    /// The model whose requests to replay from a [request log](replay-logs.md), or `"*"` for all. Default: the busiest
    /// model.
    pub(super) trace_model: Option<String>,
    /// Number of copies of the trace to replay simultaneously. They share only the first block. Default: 1.
    pub(super) copies: Option<u64>,
    /// Replay speed multiplier, which also applies to pauses. Default: 1.
    pub(super) speed: Option<f64>,
    /// Whether the trace starts over with fresh content when it ends. A repeating trace gets an automatic warm-up, and
    /// is measured in whole passes. Default: false.
    pub(super) repeat: Option<bool>,
    /// A load profile that multiplies `sessions` or `clients` over time, such as `[{ at = "0s", factor = 1 }, { at =
    /// "10m", factor = 3 }]`. The load is interpolated linearly between points. Default: constant.
    pub(super) load: Option<Vec<LoadKeys>>,
    /// Number of shared prefixes, such as system prompts or documents. Each session has one. Default: `24`.
    pub(super) prefixes: Option<u64>,
    /// The Zipf exponent for prefix popularity. With 0, all prefixes are equally popular. With 1, the first is used ten
    /// times as often as the tenth. Default: `0`.
    pub(super) zipf: Option<f64>,
    /// Length of a shared prefix. Default: `2_048`.
    pub(super) shared_tokens: Option<Value>,
    /// Length of the first message, after the prefix. Default: `"600..1800"`.
    pub(super) prompt_tokens: Option<Value>,
    /// Length of each later message. The prompt also includes all earlier messages and responses. Default:
    /// `"110..480"`.
    pub(super) followup_tokens: Option<Value>,
    /// Length of a response. Default: `"40..120"`.
    pub(super) output_tokens: Option<Value>,
    /// Number of requests per session. Default: `"2..5"`.
    pub(super) turns: Option<Value>,
    /// Think time between a response and the next turn. Default: `{ mean = "1.5s" }`.
    pub(super) pause: Option<Value>,
    /// Caps the pauses in both recorded and generated sessions. Default: one day, or `"5m"` for WEKA's sessions.
    pub(super) max_pause: Option<Time>,
    /// The context limit. A session ends before any turn that would exceed it. A recorded one is skipped if its first
    /// turn does.
    pub(super) max_context_tokens: Option<u64>,
    /// Turns each session into a group of this many rollouts, as in reinforcement learning. They start together with
    /// the same prompt, and then diverge. `sessions`, `clients` and `total_sessions` then count groups. Default: `1`.
    pub(super) rollouts: Option<u64>,
    /// Small [side calls](#side-calls) between turns.
    pub(super) side_calls: Option<SideCallKeys>,
    /// [Sub-agents](#sub-agents) that run between turns.
    pub(super) sub_agents: Option<SubAgentKeys>,
    /// [Images](#images) in the messages.
    pub(super) images: Option<ImageKeys>,
    /// The workload's name in reports and `--set`. Default: its kind, or custom.
    pub(super) name: Option<String>,
    /// The model to request, which a [group](#groups) must serve. Default: the fleet's only model.
    pub(super) model: Option<String>,
    /// The tenant that sends the requests. Tenants [share an overloaded pool
    /// fairly](overload.md#priorities-and-fair-queueing).
    /// Default: the same tenant for all workloads.
    pub(super) tenant: Option<String>,
    /// Requests with lower values leave the [queue](overload.md) first. Default: `0`.
    pub(super) priority: Option<i32>,
    /// The tenant's weight in fair queueing. Default: `1`.
    pub(super) weight: Option<f64>,
    /// Sends requests to only this many gateways, starting from `gw-0`. Default: all.
    pub(super) gateways: Option<usize>,
    /// The clients' [zone](#zones). They use its gateways, and any other gateway only while none of those runs.
    /// Default: the clients use all gateways.
    pub(super) zone: Option<String>,
    /// Whether requests include a session ID. The stick-table and sticky methods need one, but most real agents do not
    /// send it. Default: `true`.
    pub(super) session_ids: Option<bool>,
    /// Percentage of sessions that stream their responses. Default: `"90%"`.
    pub(super) streaming: Option<Fraction>,
    /// Whether streaming clients request token counts with `stream_options.include_usage`. Otherwise, gateways see
    /// neither the prompt length nor the cached tokens of a stream. Default: `true`.
    pub(super) stream_usage: Option<bool>,
    /// Whether engines compute the whole prompt without a cache lookup, as vLLM does for `prompt_logprobs`. Such prompts
    /// still fill the cache, but count as neither cache queries nor hits. Default: `false`.
    pub(super) bypass_cache: Option<bool>,
    /// Bytes of text per token. Gateways initially assume 4, and learn the actual ratio from responses. Default: `3.6`.
    pub(super) bytes_per_token: Option<f64>,
    /// Whether clients send token IDs instead of text. Default: `false`.
    pub(super) token_ids: Option<bool>,
    /// How long a client waits for the first output before abandoning an attempt. Without streaming, the timeout covers
    /// the whole response.
    pub(super) timeout: Option<Time>,
    /// Maximum number of retries after a timeout or an error, with a backoff of 0.5 to 8 s. A stream that has already
    /// delivered output is not retried. Default: `0`.
    pub(super) retries: Option<u32>,
    /// What a client does when a turn has failed and no retries are left. `"abandon"` drops the rest of the task, like
    /// a real agent. `"continue"` sends the remaining turns, which keeps the load constant. Default: `"continue"`.
    pub(super) on_failure: Option<OnFailure>,
}

/// Auxiliary requests between turns.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    default,
    expecting = "a table such as { probability = \"30%\" }"
)]
pub(super) struct SideCallKeys {
    /// Percentage of follow-up turns that are preceded by a side call. Default: 30 %.
    pub(super) probability: Fraction,
    /// Length of a side call's prompt, which shares nothing with other requests. Default: 350.
    pub(super) prompt_tokens: Value,
    /// Length of a side call's response. Default: 20.
    pub(super) output_tokens: Value,
}

impl Default for SideCallKeys {
    fn default() -> Self {
        Self {
            probability: Fraction(0.3),
            prompt_tokens: 350.into(),
            output_tokens: 20.into(),
        }
    }
}

/// Conversations that an agent starts between its turns.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    default,
    expecting = "a table such as { count = 3 }"
)]
pub(super) struct SubAgentKeys {
    /// Percentage of follow-up turns that wait for sub-agents. Default: 20 %.
    pub(super) probability: Fraction,
    /// Number of sub-agents that run concurrently before such a turn, up to 64. Default: 3.
    pub(super) count: Value,
    /// Length of the system prompt that all of the workload's sub-agents share. Default: 2,048.
    pub(super) shared_tokens: Value,
    /// Length of a sub-agent's first message. Default: 600 to 1,800.
    pub(super) prompt_tokens: Value,
    /// Number of requests per sub-agent. Default: 2 to 5.
    pub(super) turns: Value,
}

impl Default for SubAgentKeys {
    fn default() -> Self {
        Self {
            probability: Fraction(0.2),
            count: 3.into(),
            shared_tokens: 2_048.into(),
            prompt_tokens: "600..1800".into(),
            turns: "2..5".into(),
        }
    }
}

/// Images in chat messages.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    default,
    expecting = "a table such as { size = \"330kB\", tokens = 256 }"
)]
pub(super) struct ImageKeys {
    /// Percentage of messages that have images. Default: 100 %.
    pub(super) probability: Fraction,
    /// Number of images in such a message, up to 16. Default: 1.
    pub(super) count: Value,
    /// An image's Base64 size in the request body, from `"1kB"` to `"16MB"`. Default: 330 kB.
    pub(super) size: Value,
    /// An image's length in the engine, in addition to the message's text. Default: 256.
    pub(super) tokens: Value,
}

impl Default for ImageKeys {
    fn default() -> Self {
        Self {
            probability: Fraction(1.0),
            count: 1.into(),
            size: "330kB".into(),
            tokens: 256.into(),
        }
    }
}

/// A point in a load profile.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { at = \"5m\", factor = 2 }"
)]
pub(super) struct LoadKeys {
    /// When the load reaches this point. Default: required.
    pub(super) at: Time,
    /// The multiplier for `sessions` or `clients` at that time. Default: required.
    pub(super) factor: f64,
}

/// A group of identical workers.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [[group]]")]
pub(super) struct GroupKeys {
    /// The group's name in faults, reports and `--set`. Default: group-0, group-1, ….
    pub(super) name: Option<String>,
    /// Number of workers in the group, which can be 0. Default: an even split of the remaining `workers`.
    pub(super) workers: Option<usize>,
    /// The model that the group serves. Groups with the same model form a pool. Default: the same model for all groups.
    pub(super) model: Option<String>,
    /// `"prefill"` or `"decode"`, for vLLM-style prefill/decode (P/D) disaggregation. Decode workers prefill a prompt
    /// themselves if it is shorter than 512 tokens, or if all prefill workers are down. Default: both.
    pub(super) role: WorkerRole,
    /// The workers' [zone](#zones). Default: the workers are next to every gateway, and all gateways list them.
    pub(super) zone: Option<String>,
    /// Engine overrides for this group, such as `engine.preset = "qwen3-32b-2xh100"`. Default: the top-level engine.
    pub(super) engine: Map<String, Value>,
}

/// The engine of each worker.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [engine]")]
pub(super) struct EngineKeys {
    /// A [predefined model and GPU combination](calibrate.md#presets), such as `"llama-3.1-8b-h100"`. Other keys in the
    /// same table override its values.
    pub(super) preset: Option<String>,
    /// A [built-in model](calibrate.md#any-model-on-any-gpu) such as `"Qwen/Qwen3-32B"`, or the path of a Hugging Face
    /// `config.json` relative to the scenario file. The speeds, cache size and attention groups are derived from the
    /// model, unless other keys set them. Requires `gpu`.
    pub(super) model: Option<String>,
    /// The GPU type: A100, A100-40GB, L40S, H100, H200, B200 or MI300X.
    pub(super) gpu: Option<String>,
    /// Number of GPUs per worker (tensor parallelism). Default: 1.
    pub(super) tensor_parallel: Option<u32>,
    /// The precision of the weights: bf16, fp8, int8, fp4 or int4. Default: the model's own precision.
    pub(super) weights: Option<WeightPrecision>,
    /// The precision of the KV cache: bf16, fp8 or fp4. Default: what the model's `config.json` declares, or bf16.
    pub(super) kv_cache: Option<KvPrecision>,
    /// Percentage of each GPU's memory that the engine uses, as in vLLM. Default: 90%.
    pub(super) gpu_memory_utilization: Option<Fraction>,
    /// The KV cache memory per GPU that [the engine logs at startup](calibrate.md#cache-size), such as `"19.5GiB"`.
    /// Requires `model` or `preset`. Default: estimated from the free memory.
    pub(super) kv_cache_memory: Option<Value>,
    /// GPU KV cache size per worker. A token counts once for each attention group that holds it, so this can differ
    /// from the number in the engine's log. Default: `400_000`.
    // The total across all workers is limited to 8 billion tokens and 125 million blocks.
    pub(super) cache_tokens: u64,
    /// Tokens per KV cache block, the same for all worker groups. [Larger blocks](simulator.md#block-size) simulate
    /// faster but understate mesh traffic and memory. Default: 16 if a workload sends token IDs or
    /// `compare` lists `covey-events`. Otherwise 64, or a trace's own block size.
    pub(super) block_tokens: Option<u32>,
    /// Prefill rate at the start of a prompt. Default: `20_000`.
    pub(super) prefill_tokens_per_s: u32,
    /// The context length at which prefilling a token takes twice as long. Use 0 for a constant rate. Default:
    /// `64_000`.
    pub(super) attention_tokens: u32,
    /// Maximum number of prompt tokens per step (chunked prefill). Default: `8_192`.
    pub(super) chunk_tokens: u32,
    /// Time to read the weights that every step uses. Prefill overlaps with this time. Default: `"10ms"`.
    pub(super) decode_step: Time,
    /// The rate at which a step reads the contexts of all decoding requests. If this and `decode_step` are both zero,
    /// decoding takes no time. Default: `20_000_000`.
    pub(super) decode_read_tokens_per_s: u64,
    /// Time that each decoding request adds to a step, such as `"50us"`. Default: `"0ms"`.
    pub(super) decode_per_request: Time,
    /// Time that is added to every step, for scheduling and kernel launches. Default: `"0ms"`.
    pub(super) step_overhead: Time,
    /// Time to read all experts of a mixture-of-experts (MoE) model. A step reads only the experts that its tokens
    /// select. Default: `"0ms"`.
    pub(super) expert_read: Time,
    /// Percentage of the experts that one token selects. Required with `expert_read`. Default: `"0%"`.
    pub(super) active_experts: Fraction,
    /// Delay before the engine can schedule a request, for HTTP handling and tokenization. It adds to the TTFT, but
    /// does not occupy the GPU. Default: `"0ms"`.
    pub(super) request_overhead: Time,
    /// Maximum number of concurrently running requests. Default: `256`.
    pub(super) slots: usize,
    /// Maximum number of queued requests. The engine rejects any more. Default: `100_000`.
    pub(super) queue: usize,
    /// A hybrid model's attention groups, such as `["sliding:4096", "recurrent", "full"]`. All groups allocate blocks
    /// from the same cache. Default: `["full"]`.
    pub(super) groups: Vec<Group>,
    /// Host memory available for KV cache offloading. Default: `0`.
    pub(super) host_tokens: u64,
    /// The rate of loading from host memory. Loading delays the whole step. Default: four times the prefill rate.
    pub(super) host_tokens_per_s: Option<u64>,
    /// The KV transfer rate from prefill to decode workers. Only missing blocks are transferred. Default: `300_000`.
    pub(super) transfer_tokens_per_s: u64,
    /// Total size of an [external KV store](simulator.md#external-kv-stores) such as LMCache. Workers share one store
    /// if they have the same model, attention groups and store size. Default: `0`.
    pub(super) external_store_tokens: u64,
    /// The rate at which each worker loads from the external KV store. Loading delays the whole step. Default: four
    /// times the prefill rate.
    pub(super) external_store_tokens_per_s: Option<u64>,
    /// The GPU KV cache size that the engine reports to gateways. They treat less than half of the actual size as
    /// unknown. Default: the actual size.
    pub(super) reported_cache_tokens: Option<u64>,
    /// Whether responses leave out `cached_tokens`, like vLLM without `--enable-prompt-tokens-details`. Default:
    /// `true`.
    pub(super) omit_cached_tokens: bool,
}

impl Default for EngineKeys {
    fn default() -> Self {
        let plan = EnginePlan::default();
        Self {
            preset: None,
            model: None,
            gpu: None,
            tensor_parallel: None,
            weights: None,
            kv_cache: None,
            gpu_memory_utilization: None,
            kv_cache_memory: None,
            cache_tokens: 400_000,
            block_tokens: None,
            prefill_tokens_per_s: plan.prefill_tokens_per_s,
            attention_tokens: plan.attention_tokens,
            chunk_tokens: plan.chunk_tokens,
            decode_step: Time {
                us: plan.decode_step_us,
            },
            decode_read_tokens_per_s: plan.decode_read_tokens_per_s,
            decode_per_request: Time::from_ms(0),
            step_overhead: Time::from_ms(0),
            expert_read: Time::from_ms(0),
            active_experts: Fraction(0.0),
            request_overhead: Time::from_ms(0),
            slots: plan.running_max,
            queue: plan.waiting_max,
            groups: plan.cache.groups,
            host_tokens: 0,
            host_tokens_per_s: None,
            transfer_tokens_per_s: plan.transfer_tokens_per_s,
            external_store_tokens: 0,
            external_store_tokens_per_s: None,
            reported_cache_tokens: None,
            omit_cached_tokens: true,
        }
    }
}

/// The value of `admission_control`, which applies to all models.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(untagged, deny_unknown_fields, expecting = "expected true or false")]
pub(super) enum AdmissionControl {
    Plain(bool),
    /// The form in a gateway's settings.
    AllModels {
        #[serde(rename = "*")]
        is_on: bool,
    },
}

impl AdmissionControl {
    pub(super) const fn is_on(self) -> bool {
        match self {
            Self::Plain(is_on) | Self::AllModels { is_on } => is_on,
        }
    }
}

/// The gateways' limits. The keys and their defaults are the same as in the gateway's settings.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [limits]")]
pub(super) struct LimitKeys {
    /// How long a request may queue for a free worker or KV cache headroom before it gets status 429. Default: 9
    /// minutes.
    pub(super) queue_timeout: Option<Time>,
}

/// An autoscaler. The defaults are those of the autoscaling guide.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [autoscaler]")]
pub(super) struct AutoscalerKeys {
    /// The metric to scale on, from the table below. Default: `"desired-workers"`.
    pub(super) metric: ScalingMetric,
    /// The metric's target value per worker, like KEDA's `threshold`. Default: see below.
    pub(super) threshold: Option<f64>,
    /// The smallest fleet. Scaling to zero is not simulated. Default: `1`.
    pub(super) min_workers: usize,
    /// The largest fleet. Default: four times `workers`.
    pub(super) max_workers: Option<usize>,
    /// How long a new worker takes until it serves requests. Default: `"3m"`.
    pub(super) startup: Time,
    /// The fleet shrinks only to the highest size that the metric called for in this time, like the HPA's
    /// `stabilizationWindowSeconds`. Default: `"10m"`.
    pub(super) scale_down_window: Time,
    /// At most one worker is removed in this time. `"0s"` sets no limit. Default: `"2m"`.
    pub(super) scale_down_period: Time,
    /// How long existing conversations can continue on a worker that is being removed. Default: `"2m"`.
    pub(super) grace: Time,
}

impl Default for AutoscalerKeys {
    fn default() -> Self {
        Self {
            metric: ScalingMetric::default(),
            threshold: None,
            min_workers: 1,
            max_workers: None,
            startup: Time::from_ms(180_000),
            scale_down_window: Time::from_ms(600_000),
            scale_down_period: Time::from_ms(120_000),
            grace: Time::from_ms(120_000),
        }
    }
}

/// The network between gateways.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [network]")]
pub(super) struct NetworkKeys {
    /// One-way delay between gateways. Default: `"1ms"`.
    pub(super) delay: Time,
    /// Each frame takes a random extra time of up to this many whole milliseconds. Default: `"0ms"`.
    pub(super) jitter: Time,
    /// The share of packets that are lost, in each direction. Default: `"0%"`.
    pub(super) loss: Fraction,
    /// How much each gateway can send to all its peers together, such as `"10Mbit/s"` or `"500kB/s"`. Default: unlimited.
    pub(super) bandwidth: Option<Bandwidth>,
    /// Other values between [zones](#zones).
    pub(super) link: Vec<LinkKeys>,
}

impl Default for NetworkKeys {
    fn default() -> Self {
        Self {
            delay: Time::from_ms(1),
            jitter: Time::from_ms(0),
            loss: Fraction(0.0),
            bandwidth: None,
            link: Vec::new(),
        }
    }
}

/// An availability zone or a region.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table: [[zone]]")]
pub(super) struct ZoneKeys {
    /// The name by which groups, workloads, links and faults refer to the zone. Default: required.
    pub(super) name: String,
    /// Number of gateways in the zone. Default: an equal share of the remaining gateways.
    pub(super) gateways: Option<u16>,
    /// The zones whose workers these gateways list, such as `["eu", "uk"]`. It must include the zone itself. The other
    /// zones get no requests from here. Default: all zones.
    pub(super) lists: Option<Vec<String>>,
}

/// The network between zones.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table: [[network.link]]")]
pub(super) struct LinkKeys {
    /// Two zones, such as `["eu", "us"]`. To describe the network within a zone, name it twice. Default: every pair of
    /// different zones.
    pub(super) between: Option<Vec<String>>,
    /// One-way delay. Default: as in the network.
    pub(super) delay: Option<Time>,
    /// The maximum random extra delay. Default: as in the network.
    pub(super) jitter: Option<Time>,
    /// The share of packets that are lost, in each direction. Default: as in the network.
    pub(super) loss: Option<Fraction>,
    /// How much each gateway can send to the other zone. This traffic does not count against `network.bandwidth`. Default:
    /// as in the network.
    pub(super) bandwidth: Option<Bandwidth>,
}

/// The service level objective (SLO). The keys and their defaults are the same as in the gateway's settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [slo]")]
pub(super) struct SloKeys {
    /// The limit for time to first token (TTFT). Default: 10 s plus 500 ms per 1,000 prompt tokens.
    pub(super) ttft: Option<Time>,
    /// Additional TTFT allowed per 1,000 prompt tokens. Default: none if `ttft` is set, otherwise 500 ms.
    pub(super) ttft_per_1000_tokens: Option<Time>,
    /// The limit for time per output token (TPOT), averaged over a response. Default: `"500ms"`.
    pub(super) tpot: Option<Time>,
    /// Percentage of requests that must meet both limits. Default: `"90%"`.
    pub(super) target: Option<Fraction>,
}

impl From<SloKeys> for covey_router::Slo {
    fn from(keys: SloKeys) -> Self {
        let to_duration = |time: Time| std::time::Duration::from_micros(time.us);
        let explicit = covey_router::PartialSlo {
            ttft: keys.ttft.map(to_duration),
            ttft_per_1000_tokens: keys.ttft_per_1000_tokens.map(to_duration),
            tpot: keys.tpot.map(to_duration),
            target: keys.target.map(|target| target.0),
        };
        explicit.resolve()
    }
}

/// One fault. Exactly one of the keys from `partition` to `surge` must be set.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table: [[fault]]")]
pub(super) struct FaultKeys {
    /// Cuts these gateways or zones off from the other gateways, in both directions.
    pub(super) partition: Option<Value>,
    /// Drops all packets that these gateways or zones send to the others. The opposite direction keeps working.
    pub(super) cut: Option<Value>,
    /// Gives all links of these gateways or zones a worse `delay`, `jitter`, `loss` or `bandwidth`, in both directions.
    /// A link that is already worse keeps its value.
    pub(super) degrade: Option<Value>,
    /// Restarts these gateways or workers one at a time. Workers lose their requests and caches. A gateway first
    /// [drains its requests](simulator.md#gateway-restarts), which can make the fault last longer.
    pub(super) restart: Option<Value>,
    /// Kills these gateways or workers simultaneously, and restarts them when the fault ends. Workers lose their
    /// caches, and gateways lose any unsaved state. A zone's name kills both its gateways and its workers.
    pub(super) kill: Option<Value>,
    /// Suspends these gateways. Their in-flight requests wait, and new requests go to the other gateways.
    pub(super) pause: Option<Value>,
    /// Skews these gateways' clocks until the fault ends.
    pub(super) clock: Option<Value>,
    /// Keeps these workers out of the fleet until the fault starts, and then adds them permanently.
    pub(super) add: Option<Value>,
    /// Stops sending new requests to these workers. They keep their caches.
    pub(super) drain: Option<Value>,
    /// Slows these workers down by `factor`.
    pub(super) slow: Option<Value>,
    /// Performs a rolling update of these workers. Each batch is drained, has 30 s after its grace period to finish its
    /// requests, and restarts with empty caches. The next batch follows 5 s later.
    pub(super) update: Option<Value>,
    /// Multiplies the load in all workloads by this number.
    pub(super) surge: Option<Value>,
    /// Limits a `partition`, `cut` or `degrade` to the links to these gateways or zones. Default: all other gateways.
    pub(super) to: Option<Value>,
    /// The one-way delay during a `degrade` fault. Default: unchanged.
    pub(super) delay: Option<Time>,
    /// The maximum random extra delay during a `degrade` fault. Default: unchanged.
    pub(super) jitter: Option<Time>,
    /// The packet loss during a `degrade` fault. Default: unchanged.
    pub(super) loss: Option<Fraction>,
    /// How much each gateway can send over the affected links during a `degrade` fault. Default: unchanged.
    pub(super) bandwidth: Option<Bandwidth>,
    /// The offset for a `clock` fault, such as `"-2h"`. Default: 1 minute ahead.
    pub(super) by: Option<Offset>,
    /// The step time multiplier for a `slow` fault. Default: 2.
    pub(super) factor: Option<f64>,
    /// How long existing conversations can continue on a worker during a `drain` or `update`. Default: 0 s.
    pub(super) grace: Option<Time>,
    /// How long each worker is down during an `update`. Default: 30 s.
    pub(super) startup: Option<Time>,
    /// How many workers an `update` restarts at a time. Default: 1.
    pub(super) batch: Option<usize>,
    /// When the fault starts. Default: 5 s after the previous faults end. The first fault starts at 25 s, at 10 s with
    /// `clients` or a finite trace, or 10 s after a fixed `warmup`.
    pub(super) at: Option<Time>,
    /// How long the fault lasts. An `update` derives its duration from its other keys. Default: 15 s, or a minute for
    /// `add`, `drain`, `slow` and `surge`. In a gateway restart, each gateway is down for 1 s, and the next stops 1 s
    /// later.
    #[serde(rename = "for")]
    pub(super) length: Option<Time>,
}
