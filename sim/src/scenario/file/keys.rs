//! [`Keys`]: the keys of a scenario file with their defaults. A key whose default depends on other keys is an `Option`.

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
    pub(super) gateways: usize,
    pub(super) workers: Option<usize>,
    pub(super) group: Vec<GroupKeys>,
    /// One table of [`WorkloadKeys`], or a list of them.
    pub(super) workload: Option<Value>,
    pub(super) compare: Vec<Method>,
    pub(super) duration: Option<Time>,
    pub(super) warmup: Option<Time>,
    pub(super) save_interval: Option<Time>,
    pub(super) seed: u64,
    pub(super) seeds: Option<u64>,
    /// [`EngineKeys`] that replace those of a preset.
    pub(super) engine: Map<String, Value>,
    pub(super) assumed_cache_tokens: Option<NonZeroU64>,
    pub(super) tuning: Option<Tuning>,
    pub(super) network: NetworkKeys,
    pub(super) goodput: GoodputLimits,
    pub(super) fault: Vec<FaultKeys>,
    pub(super) expect: ExpectKeys,
    pub(super) check: bool,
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
    pub(super) kind: Option<Kind>,
    pub(super) sessions: Option<Rate>,
    pub(super) clients: Option<usize>,
    pub(super) share_clients: Option<bool>,
    pub(super) total_sessions: Option<usize>,
    pub(super) trace: Option<PathBuf>,
    pub(super) copies: Option<u64>,
    pub(super) speed: Option<f64>,
    pub(super) repeat: Option<bool>,
    pub(super) load: Option<Vec<LoadKeys>>,
    pub(super) prefixes: Option<u64>,
    pub(super) zipf: Option<f64>,
    pub(super) shared_tokens: Option<Value>,
    pub(super) prompt_tokens: Option<Value>,
    pub(super) followup_tokens: Option<Value>,
    pub(super) output_tokens: Option<Value>,
    pub(super) turns: Option<Value>,
    pub(super) pause: Option<Value>,
    pub(super) max_pause: Option<Time>,
    pub(super) max_context_tokens: Option<u64>,
    pub(super) name: Option<String>,
    pub(super) model: Option<String>,
    pub(super) key: Option<String>,
    pub(super) priority: Option<i32>,
    pub(super) weight: Option<f64>,
    pub(super) gateways: Option<usize>,
    pub(super) session_ids: Option<bool>,
    pub(super) streaming: Option<Share>,
    pub(super) bytes_per_token: Option<f64>,
    pub(super) token_ids: Option<bool>,
    pub(super) timeout: Option<Time>,
    pub(super) retries: Option<u32>,
}

/// A point of the load over time.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { at = \"5m\", factor = 2 }"
)]
pub(super) struct LoadKeys {
    pub(super) at: Time,
    pub(super) factor: f64,
}

/// Equal workers.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [[group]]")]
pub(super) struct GroupKeys {
    pub(super) name: Option<String>,
    pub(super) workers: Option<usize>,
    pub(super) model: Option<String>,
    pub(super) role: WorkerRole,
    /// [`EngineKeys`] that replace those of the top level.
    pub(super) engine: Map<String, Value>,
}

/// The engine of each worker. [`EnginePlan`] explains the fields.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table: [engine]")]
pub(super) struct EngineKeys {
    pub(super) preset: Option<String>,
    pub(super) cache_tokens: u64,
    pub(super) prefill_tokens_per_s: u32,
    pub(super) attention_tokens: u32,
    pub(super) chunk_tokens: u32,
    pub(super) decode_step: Time,
    pub(super) decode_read_tokens_per_s: u64,
    pub(super) slots: usize,
    pub(super) queue: usize,
    pub(super) groups: Vec<Group>,
    pub(super) host_tokens: u64,
    pub(super) host_tokens_per_s: Option<u64>,
    pub(super) transfer_tokens_per_s: u64,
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
    /// Longest time to first token for an empty prompt.
    pub ttft: Time,
    /// Additional time to first token for each 1,000 prompt tokens.
    pub ttft_per_1000_tokens: Time,
    /// Longest mean time between the tokens of a response.
    pub time_per_output_token: Time,
    /// Share of the requests that must be within the limits to meet the SLO.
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
    pub(super) partition: Option<Value>,
    pub(super) restart: Option<Value>,
    pub(super) kill: Option<Value>,
    pub(super) pause: Option<Value>,
    pub(super) clock: Option<Value>,
    pub(super) add: Option<Value>,
    pub(super) drain: Option<Value>,
    pub(super) slow: Option<Value>,
    pub(super) update: Option<Value>,
    pub(super) surge: Option<Value>,
    pub(super) by: Option<Offset>,
    pub(super) factor: Option<f64>,
    pub(super) grace: Option<Time>,
    pub(super) startup: Option<Time>,
    pub(super) batch: Option<usize>,
    pub(super) at: Option<Time>,
    #[serde(rename = "for")]
    pub(super) length: Option<Time>,
}
