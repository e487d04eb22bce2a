//! [`Keys`]: the keys of a scenario file with their defaults. A key whose default depends on other keys is an `Option`.
//!
//! `make reference` copies the doc comments of the fields to `gateway-plugin/docs/scenario-keys.md`. Their links are
//! relative to that page.

use std::num::NonZeroU64;
use std::path::PathBuf;

use covey_router::Tuning;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::expect::ExpectKeys;
use super::quantity::{Offset, Rate, Share, Time};
use crate::compare::Method;
use crate::scenario::{EnginePlan, WorkerRole};
use crate::workload::generate::Kind;
use covey_engine::Group;

/// The top level of a file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table")]
pub(super) struct Keys {
    /// Number of gateways, up to 320. Their names are `gw-0`, `gw-1`, … Default: `4`.
    pub(super) gateways: usize,
    /// Number of workers, up to 4,096. With [groups](#groups), the default is their sum. Their names are `w0`, `w1`, …;
    /// the dashboard shows `w0` as `worker-0`. Default: `12`.
    pub(super) workers: Option<usize>,
    /// [Groups](#groups) of equal workers.
    pub(super) group: Vec<GroupKeys>,
    /// One [workload](#workloads), or a list of them. Default: see there.
    pub(super) workload: Option<Value>,
    /// The [methods](simulator.md#methods). Each receives the same sessions. Default:
    /// `["mesh", "stick-table", "hash"]`.
    pub(super) compare: Vec<Method>,
    /// Time in which requests arrive, at most 30 days. It includes a fixed `warmup`, with which its default is 45 s
    /// more, or 5 s after the last fault. Default: about 10,000 requests in 1 to 60 minutes, and a minute after the
    /// last fault; or the whole trace, or all `total_sessions`.
    pub(super) duration: Option<Time>,
    /// A fixed time at the start whose requests do not count. Default: until the run has
    /// [settled](simulator.md#steady-state).
    pub(super) warmup: Option<Time>,
    /// Gateways [save their replicas](restart.md) at this interval, and merge them when they restart.
    pub(super) save_interval: Option<Time>,
    /// Seed of all random numbers. Default: `1`.
    pub(super) seed: u64,
    /// Number of runs of each method, with consecutive seeds. Default: `3`; with more than 32 workers, 1.
    pub(super) seeds: Option<u64>,
    /// The [engine](#engines) of each worker. Default: see there.
    pub(super) engine: Map<String, Value>,
    /// The size that gateways assume for each cache, as with a wrong `engines.capacity_tokens`. Default: the true size.
    pub(super) assumed_cache_tokens: Option<NonZeroU64>,
    /// Other [weights for the router](#tuning). Default: that of real gateways.
    pub(super) tuning: Option<Tuning>,
    /// The [network](#network) between gateways. Default: see there.
    pub(super) network: NetworkKeys,
    /// The [SLO](#goodput). Default: see there.
    pub(super) goodput: GoodputLimits,
    /// A list of [faults](#faults).
    pub(super) fault: Vec<FaultKeys>,
    /// The [expected results](#expectations).
    pub(super) expect: ExpectKeys,
    /// Runs the first method once and checks the invariants. That method must have the mesh. Without a `workload`, the
    /// gateways write 1,200 generated placements per minute. The timeline counts from the start of the gateways, so its
    /// times are 10 s later than those of the faults. Default: `false`.
    pub(super) check: bool,
    /// A table that sets any field of the simulator's [`Plan`](../../sim/src/scenario/mod.rs). Its `events` can be any
    /// [`Fault`](../../sim/src/scenario/fault.rs). Its times count from the start of the gateways, 10 s before the
    /// first request.
    pub(super) advanced: Map<String, Value>,
}

impl Default for Keys {
    fn default() -> Self {
        Self {
            gateways: 4,
            workers: None,
            group: Vec::new(),
            workload: None,
            compare: vec![Method::Mesh, Method::StickTable, Method::Hash],
            duration: None,
            warmup: None,
            save_interval: None,
            seed: 1,
            seeds: None,
            engine: Map::new(),
            assumed_cache_tokens: None,
            tuning: None,
            network: NetworkKeys::default(),
            goodput: GoodputLimits::default(),
            fault: Vec::new(),
            expect: ExpectKeys::default(),
            check: false,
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
    /// A preset for the keys from `prefixes` to `pause`. Default: `"agents"`.
    pub(super) kind: Option<Kind>,
    /// Rate at which sessions start, per `s`, `min`, `h` or a time such as `10s`. With `turns = 1`, these are requests.
    /// Default: `"30/s"`, that is 2.5/s for each worker.
    pub(super) sessions: Option<Rate>,
    /// Instead of a rate: the number of sessions at the same time, in a closed loop.
    pub(super) clients: Option<usize>,
    /// With `clients`: all such workloads pool their clients. Their sessions start in the ratio of their `clients`,
    /// however long each kind takes. Default: `false`.
    pub(super) share_clients: Option<bool>,
    /// With `clients`: the number of all sessions, as in a batch job. Default: no end.
    pub(super) total_sessions: Option<usize>,
    /// A recording instead of generated sessions. The path is relative to the scenario file. With `clients` or
    /// `sessions`, its sessions are taken in their order, without end.
    pub(super) trace: Option<PathBuf>,
    /// Simultaneous copies of the trace. They share only its first block. Default: 1.
    pub(super) copies: Option<u64>,
    /// Factor by which the trace runs faster, including its pauses. Default: 1.
    pub(super) speed: Option<f64>,
    /// Whether the trace starts again at its end, with other content. It then has an automatic warm-up, and whole
    /// passes are measured. Default: false.
    pub(super) repeat: Option<bool>,
    /// Factors of the rate or the clients over time, such as `[{ at = "0s", factor = 1 }, { at = "10m", factor = 3 }]`.
    /// The load changes linearly between the points. Default: constant.
    pub(super) load: Option<Vec<LoadKeys>>,
    /// Number of shared prefixes, such as system prompts or documents. Each session has one. Default: `24`.
    pub(super) prefixes: Option<u64>,
    /// Exponent of their popularity. With 0, all are equal; with 1, the tenth has a tenth of the sessions of the first.
    /// Default: `0`.
    pub(super) zipf: Option<f64>,
    /// Length of a shared prefix. Default: `2_048`.
    pub(super) shared_tokens: Option<Value>,
    /// Length of the first message, after the prefix. Default: `"600..1800"`.
    pub(super) prompt_tokens: Option<Value>,
    /// Length of each later message. Its prompt also has all earlier messages and responses. Default: `"110..480"`.
    pub(super) followup_tokens: Option<Value>,
    /// Length of a response. Default: `"40..120"`.
    pub(super) output_tokens: Option<Value>,
    /// Requests of a session. Default: `"2..5"`.
    pub(super) turns: Option<Value>,
    /// Time between a response and the next turn. Default: `{ mean = "1.5s" }`.
    pub(super) pause: Option<Value>,
    /// Longer pauses are shortened to this one, also in generated sessions. Default: one day.
    pub(super) max_pause: Option<Time>,
    /// A session ends before a turn that is longer.
    pub(super) max_context_tokens: Option<u64>,
    /// Its name in reports and in `--set`. Default: its kind, or custom.
    pub(super) name: Option<String>,
    /// The model of a [group](#groups). Default: the only one.
    pub(super) model: Option<String>,
    /// Name of its API key. Keys get [fair shares](overload.md#who-goes-first) of an overloaded pool. Default: one for
    /// all.
    pub(super) key: Option<String>,
    /// Lower numbers leave the [queue](overload.md) first. Default: `0`.
    pub(super) priority: Option<i32>,
    /// The share of its key. Default: `1`.
    pub(super) weight: Option<f64>,
    /// Number of gateways at which its requests arrive, from `gw-0` on. Default: all.
    pub(super) gateways: Option<usize>,
    /// Whether requests name their session. stick-table and sticky need that, and most real agents do not send it.
    /// Default: `true`.
    pub(super) session_ids: Option<bool>,
    /// Share of the sessions that stream their responses. Default: `"90%"`.
    pub(super) streaming: Option<Share>,
    /// Size of a token in the texts. Gateways assume 4, and learn the true size from responses. Default: `3.6`.
    pub(super) bytes_per_token: Option<f64>,
    /// Whether clients send token IDs instead of text. Default: `false`.
    pub(super) token_ids: Option<bool>,
    /// Time after which a client gives up an attempt that has no output. Without streaming, it is for the whole
    /// response.
    pub(super) timeout: Option<Time>,
    /// Further attempts after a timeout or an error, with a backoff of 0.5 to 8 s. A stream that has delivered output
    /// is not repeated. Default: `0`.
    pub(super) retries: Option<u32>,
}

/// A point of the load over time.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { at = \"5m\", factor = 2 }"
)]
pub(super) struct LoadKeys {
    /// Time of a point of the load. Default: required.
    pub(super) at: Time,
    /// Factor of the rate or the clients at that time. Default: required.
    pub(super) factor: f64,
}

/// Equal workers.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [[group]]")]
pub(super) struct GroupKeys {
    /// Its name in faults, reports and `--set`. Default: group-0, group-1, ….
    pub(super) name: Option<String>,
    /// Number of its workers. It can be 0. Default: an equal share of the remaining `workers`.
    pub(super) workers: Option<usize>,
    /// The groups with one model are a pool. Default: one for all.
    pub(super) model: Option<String>,
    /// `"prefill"` or `"decode"` for disaggregation, as in vLLM. Decode workers compute prompts below 512 tokens
    /// themselves, and all of them while all prefill workers are down. In a pool with 0 prefill workers, they are
    /// ordinary workers. Default: both.
    pub(super) role: WorkerRole,
    /// Keys of an engine that differ, such as `engine.preset = "qwen3-32b-2xh100"`. Default: that of the top level.
    pub(super) engine: Map<String, Value>,
}

/// The engine of each worker.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [engine]")]
pub(super) struct EngineKeys {
    /// A model on certain GPUs, such as `"llama-3.1-8b-h100"`. Other keys of the same table replace its values.
    pub(super) preset: Option<String>,
    /// Size of the KV cache on the device. All workers together can have 8 billion tokens. Default: `400_000`.
    pub(super) cache_tokens: u64,
    /// Speed of the prefill at the start of a prompt. Default: `20_000`.
    pub(super) prefill_tokens_per_s: u32,
    /// Length of the context at which a prompt token takes twice as long. With 0, the speed is constant. Default:
    /// `64_000`.
    pub(super) attention_tokens: u32,
    /// Most prompt tokens in one step. Default: `8_192`.
    pub(super) chunk_tokens: u32,
    /// Time per output token of one short request. Default: `"10ms"`.
    pub(super) decode_step: Time,
    /// Speed at which a step reads the contexts of all decoding requests. With 0 here and `"0s"` above, decoding takes
    /// no time. Default: `20_000_000`.
    pub(super) decode_read_tokens_per_s: u64,
    /// Most requests that run at the same time. Default: `256`.
    pub(super) slots: usize,
    /// Most requests that wait. The engine rejects further ones. Default: `100_000`.
    pub(super) queue: usize,
    /// Attention groups of a hybrid model, such as `["sliding:4096", "recurrent", "full"]`. Each takes its blocks from
    /// the cache. Default: `["full"]`.
    pub(super) groups: Vec<Group>,
    /// Host memory to which the engine offloads prompts. Default: `0`.
    pub(super) host_tokens: u64,
    /// Speed of loading from it. The load delays the whole step. Default: four times the prefill.
    pub(super) host_tokens_per_s: Option<u64>,
    /// Speed at which a decode worker receives the part of a prompt that it lacks. Default: `300_000`.
    pub(super) transfer_tokens_per_s: u64,
    /// Whether KV events of offloaded blocks contain their tokens. Default: `false`.
    pub(super) self_describing_events: bool,
}

impl Default for EngineKeys {
    fn default() -> Self {
        let plan = EnginePlan::default();
        Self {
            preset: None,
            cache_tokens: 400_000,
            prefill_tokens_per_s: plan.prefill_tokens_per_s,
            attention_tokens: plan.attention_tokens,
            chunk_tokens: plan.chunk_tokens,
            decode_step: Time {
                us: plan.decode_step_us,
            },
            decode_read_tokens_per_s: plan.decode_read_tokens_per_s,
            slots: plan.running_max,
            queue: plan.waiting_max,
            groups: plan.cache.groups,
            host_tokens: 0,
            host_tokens_per_s: None,
            transfer_tokens_per_s: plan.transfer_tokens_per_s,
            self_describing_events: false,
        }
    }
}

/// The network between gateways.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [network]")]
pub(super) struct NetworkKeys {
    /// One-way delay between gateways. Default: `"1ms"`.
    pub(super) delay: Time,
}

impl Default for NetworkKeys {
    fn default() -> Self {
        Self {
            delay: Time::from_ms(1),
        }
    }
}

/// Limits within which a request counts as goodput.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [goodput]")]
pub struct GoodputLimits {
    /// Longest time to first token of an empty prompt. Default: `"1s"`.
    pub ttft: Time,
    /// Additional time for each 1,000 prompt tokens. Default: `"62.5ms"`.
    pub ttft_per_1000_tokens: Time,
    /// Longest mean time between the tokens of a response. Default: `"50ms"`.
    pub time_per_output_token: Time,
    /// Share of the requests that must be within these limits. Default: `"90%"`.
    pub share: Share,
}

impl From<GoodputLimits> for covey_router::Slo {
    fn from(it: GoodputLimits) -> Self {
        Self {
            ttft_ms: it.ttft.us as f64 / 1e3,
            ttft_per_1000_tokens_ms: it.ttft_per_1000_tokens.us as f64 / 1e3,
            time_per_output_token_ms: it.time_per_output_token.us as f64 / 1e3,
            share: it.share.0,
        }
    }
}

impl Default for GoodputLimits {
    fn default() -> Self {
        Self {
            ttft: Time::from_ms(1_000),
            ttft_per_1000_tokens: Time { us: 62_500 },
            time_per_output_token: Time::from_ms(50),
            share: Share(0.9),
        }
    }
}

/// One fault. Exactly one of the keys up to `surge` states its kind.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table: [[fault]]")]
pub(super) struct FaultKeys {
    /// These gateways cannot reach the other gateways.
    pub(super) partition: Option<Value>,
    /// These gateways or workers restart, one after the other. Gateways shut down gracefully. Workers lose their
    /// requests and caches.
    pub(super) restart: Option<Value>,
    /// These gateways or workers are killed together. At the end of the fault, they start again. Workers have lost
    /// their caches, and gateways what they have not saved.
    pub(super) kill: Option<Value>,
    /// These gateways are suspended. Their requests wait, and new ones go to the other gateways.
    pub(super) pause: Option<Value>,
    /// The clocks of these gateways are wrong. At the end of the fault, they jump back.
    pub(super) clock: Option<Value>,
    /// These workers of the fleet do not exist until the fault starts. They stay after it.
    pub(super) add: Option<Value>,
    /// These workers get no new requests, and keep their caches.
    pub(super) drain: Option<Value>,
    /// Each step of these workers takes longer.
    pub(super) slow: Option<Value>,
    /// A rolling update. Each batch of workers is drained, gets 30 s after its grace period to finish, and restarts
    /// with empty caches. The next batch follows 5 s later.
    pub(super) update: Option<Value>,
    /// A number: the factor by which the rates or clients of all workloads rise.
    pub(super) surge: Option<Value>,
    /// Error of the clocks, such as `"-2h"`. Default: 1 minute ahead.
    pub(super) by: Option<Offset>,
    /// How many times as long a slow step takes. Default: 2.
    pub(super) factor: Option<f64>,
    /// Time for which conversations can continue at a drained or updated worker. Default: 0 s.
    pub(super) grace: Option<Time>,
    /// Time for which an updated worker is down. Default: 30 s.
    pub(super) startup: Option<Time>,
    /// Workers that are updated together. Default: 1.
    pub(super) batch: Option<usize>,
    /// Start of the fault. Default: 25 s (10 s with `clients` or a trace that ends; 10 s after a fixed `warmup`), or 5
    /// s after the earlier faults.
    pub(super) at: Option<Time>,
    /// Duration of the whole fault. That of an update follows from its other keys. Default: 15 s; in a restart of
    /// gateways, each is down for 1 s, and the next stops 1 s later; a minute for `add`, `drain`, `slow` and `surge`.
    #[serde(rename = "for")]
    pub(super) length: Option<Time>,
}
