//! Describes a simulated workload: what its sessions contain, when they arrive, and how its clients behave.

use std::fmt;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::generate::{BLOCK_TOKENS, PAUSE_US_MAX, TOKENS_MAX};
use super::trace::Trace;
use super::{RequestForm, Shape, TaskShape, TenantLimits, short};

/// The default model name for workers and workloads.
pub const MODEL: &str = "large";

/// Where the requests of a run come from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Source {
    /// The workloads of a scenario file.
    #[serde(rename = "traffic")]
    Traffic(Vec<Traffic>),
    /// Tiny requests for swarm testing (randomized fault injection).
    #[serde(rename = "short")]
    Short {
        /// Each tenant's request rate.
        #[serde(rename = "per_s")]
        per_s: Vec<u64>,
        /// Each tenant's client behaviour. Tenants without an entry use the defaults.
        #[serde(rename = "clients", default, skip_serializing_if = "Vec::is_empty")]
        clients: Vec<ClientPlan>,
    },
}

impl Source {
    /// Returns the workloads. [`Self::Short`] expands to one workload for each tenant with a nonzero rate.
    #[must_use]
    pub fn traffic(&self) -> Vec<Traffic> {
        let (tenant_rates, clients) = match self {
            Self::Traffic(workloads) => return workloads.clone(),
            Self::Short { per_s, clients } => (per_s, clients),
        };

        let mut workloads = Vec::new();
        for (tenant, &rate) in tenant_rates.iter().enumerate() {
            if rate == 0 {
                continue;
            }

            let mut workload = Traffic::new(Sessions::Short, Arrivals::Rate { per_s: rate as f64 });
            workload.client = clients.get(tenant).cloned().unwrap_or_default();
            workload.client.key = Some(tenant as u64);
            workloads.push(workload);
        }
        workloads
    }

    /// Returns the client behaviour of each workload that states one.
    pub(crate) fn clients_mut(&mut self) -> Vec<&mut ClientPlan> {
        match self {
            Self::Short { clients, .. } => clients.iter_mut().collect(),
            Self::Traffic(workloads) => workloads
                .iter_mut()
                .map(|workload| &mut workload.client)
                .collect(),
        }
    }
}

/// One workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Traffic {
    /// The name shown in reports.
    #[serde(rename = "name")]
    pub name: String,
    /// What the sessions contain.
    #[serde(rename = "sessions")]
    pub sessions: Sessions,
    /// What generated sessions contain besides one text conversation.
    #[serde(rename = "task", default, skip_serializing_if = "TaskShape::is_plain")]
    pub task: TaskShape,
    /// When sessions start.
    #[serde(rename = "arrivals")]
    pub arrivals: Arrivals,
    /// Whether the workload pools its clients with other workloads that set this flag. Sessions then start in
    /// proportion to the workloads' client counts, regardless of how long they take.
    #[serde(rename = "shares_clients", default, skip_serializing_if = "is_default")]
    pub shares_clients: bool,
    /// The load profile, in chronological order. The load is interpolated linearly between points.
    #[serde(rename = "load")]
    pub load: Vec<LoadPoint>,
    /// The context limit. A session ends before any follow-up whose prompt and response would exceed it.
    #[serde(rename = "context_tokens_max")]
    pub context_tokens_max: u64,
    /// The maximum pause between turns. Longer pauses are shortened.
    #[serde(rename = "pause_us_max")]
    pub pause_us_max: u64,
    /// How the clients behave.
    #[serde(rename = "client")]
    pub client: ClientPlan,
}

/// The content of sessions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Sessions {
    /// Sessions drawn from distributions.
    #[serde(rename = "generated")]
    Generated(Box<Shape>),
    /// Sessions replayed from a trace in order. If the trace runs out, it starts over with fresh content.
    #[serde(rename = "recorded")]
    Recorded(Trace),
    /// Tiny single requests for swarm testing.
    #[serde(rename = "short")]
    Short,
}

/// When sessions start. Within a session, a turn always waits for the previous response.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Arrivals {
    /// An open loop with Poisson arrivals.
    #[serde(rename = "rate")]
    Rate {
        /// Sessions per second, above 0.
        #[serde(rename = "per_s")]
        per_s: f64,
    },
    /// A closed loop, in which each client starts a new session when its previous one ends.
    #[serde(rename = "clients")]
    Clients {
        /// Number of concurrent sessions.
        #[serde(rename = "clients")]
        clients: usize,
        /// Total number of sessions, or `None` for no limit.
        #[serde(rename = "total")]
        total: Option<usize>,
    },
    /// An open loop that follows the trace's timestamps.
    #[serde(rename = "recorded")]
    Recorded {
        /// Number of simultaneous copies, which share only the first block.
        #[serde(rename = "copies")]
        copies: u64,
        /// The replay speed relative to the recording.
        #[serde(rename = "speed")]
        speed: f64,
        /// Whether the trace starts over with fresh content when it ends.
        #[serde(rename = "repeats")]
        repeats: bool,
    },
}

/// A point in a load profile.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LoadPoint {
    /// Milliseconds on the scenario file's timeline.
    #[serde(rename = "at_ms")]
    pub at_ms: u64,
    /// The multiplier for the session rate or the client count.
    #[serde(rename = "factor")]
    pub factor: f64,
}

/// What a workload's clients send, and how they handle timeouts and errors.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClientPlan {
    /// The requested model.
    #[serde(rename = "model")]
    pub model: String,
    /// The tenant's ID. If `None`, requests from a trace keep their recorded tenants.
    #[serde(rename = "key")]
    pub key: Option<u64>,
    /// Lower numbers leave a gateway's queue first.
    #[serde(rename = "priority")]
    pub priority: i32,
    /// The most urgent priority that the tenant may claim, or `None` for any.
    #[serde(rename = "priority_min", skip_serializing_if = "Option::is_none")]
    pub priority_min: Option<i32>,
    /// The tenant's weight in fair queueing, or `None` for 1.
    #[serde(rename = "weight", skip_serializing_if = "Option::is_none")]
    pub weight: Option<f64>,
    /// Spreads the sessions over this many named tenants within the key, as a trusted proxy would.
    #[serde(rename = "named_tenants", skip_serializing_if = "Option::is_none")]
    pub named_tenants: Option<std::num::NonZeroUsize>,
    /// The number of the first named tenant. Workloads of one key that differ in it belong to different tenants.
    #[serde(rename = "first_named_tenant", skip_serializing_if = "is_default")]
    pub first_named_tenant: usize,
    /// Restricts requests to the first N gateways. `None` uses all gateways.
    #[serde(rename = "gateways", skip_serializing_if = "Option::is_none")]
    pub gateways: Option<usize>,
    /// Sends all requests to this gateway while it is available.
    #[serde(rename = "only_gateway", skip_serializing_if = "Option::is_none")]
    pub only_gateway: Option<usize>,
    /// The clients' zone, whose gateways they prefer. `None` uses all gateways.
    #[serde(rename = "zone", skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Whether requests include a session ID.
    #[serde(rename = "has_session_ids")]
    pub has_session_ids: bool,
    /// The fraction of sessions that stream their responses.
    #[serde(rename = "streaming")]
    pub streaming: f64,
    /// Whether streaming responses come without token counts.
    #[serde(rename = "omits_stream_usage", skip_serializing_if = "is_default")]
    pub omits_stream_usage: bool,
    /// Whether engines skip the prefix cache lookup for these requests.
    #[serde(rename = "bypasses_cache", skip_serializing_if = "is_default")]
    pub bypasses_cache: bool,
    /// Bytes of text per token, or `None` if clients send token IDs.
    #[serde(rename = "bytes_per_token")]
    pub bytes_per_token: Option<f64>,
    /// How long a client waits for output before abandoning an attempt.
    #[serde(rename = "timeout_ms")]
    pub timeout_ms: Option<u64>,
    /// What a client does when a turn has failed and no retries are left.
    #[serde(rename = "on_failure", skip_serializing_if = "is_default")]
    pub on_failure: OnFailure,
    /// Maximum number of retries after a timeout or an error.
    #[serde(rename = "retries")]
    pub retries: u32,
    /// The LoRA adapter of `model` that requests name, or `None` for the base model.
    #[serde(rename = "adapter", skip_serializing_if = "Option::is_none")]
    pub adapter: Option<String>,
    /// What the requests ask for.
    #[serde(rename = "form", skip_serializing_if = "is_default")]
    pub form: RequestForm,
    /// The response length of [`Sessions::Short`], or `None` for a few tokens.
    #[serde(rename = "output_tokens", skip_serializing_if = "Option::is_none")]
    pub output_tokens: Option<NonZeroU32>,
    /// The tenant's rate limits.
    #[serde(rename = "limits", skip_serializing_if = "Option::is_none")]
    pub limits: Option<TenantLimits>,
}

impl ClientPlan {
    /// Returns the response length for [`Sessions::Short`], if it is fixed.
    pub(super) fn short_output_tokens(&self) -> Option<u32> {
        if self.form == RequestForm::Computation {
            return Some(1);
        }
        self.output_tokens.map(NonZeroU32::get)
    }

    /// Returns the name in the requests' `model` field.
    #[must_use]
    pub fn requested_name(&self) -> &str {
        self.adapter.as_ref().unwrap_or(&self.model)
    }
}

impl Default for ClientPlan {
    fn default() -> Self {
        Self {
            model: MODEL.to_owned(),
            key: None,
            priority: 0,
            priority_min: None,
            weight: None,
            named_tenants: None,
            first_named_tenant: 0,
            gateways: None,
            only_gateway: None,
            zone: None,
            has_session_ids: true,
            streaming: 1.0,
            omits_stream_usage: false,
            bypasses_cache: false,
            bytes_per_token: None,
            timeout_ms: None,
            on_failure: OnFailure::default(),
            retries: 0,
            adapter: None,
            form: RequestForm::Plain,
            output_tokens: None,
            limits: None,
        }
    }
}

/// What a client does with the rest of a task after a turn has failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnFailure {
    /// Sends the remaining turns anyway, like a load generator.
    #[serde(rename = "continue")]
    #[default]
    Continue,
    /// Drops the remaining turns, like a real agent.
    #[serde(rename = "abandon")]
    Abandon,
}

impl Traffic {
    /// Creates a workload with constant load and default clients.
    #[must_use]
    pub fn new(sessions: Sessions, arrivals: Arrivals) -> Self {
        Self {
            name: String::new(),
            sessions,
            task: TaskShape::default(),
            arrivals,
            shares_clients: false,
            load: Vec::new(),
            context_tokens_max: TOKENS_MAX,
            pause_us_max: PAUSE_US_MAX,
            client: ClientPlan::default(),
        }
    }

    /// Returns the size of the blocks in which the workload describes its prompts. Engines can use another size.
    #[must_use]
    pub fn block_tokens(&self) -> u32 {
        match &self.sessions {
            Sessions::Generated(_) => BLOCK_TOKENS,
            Sessions::Recorded(trace) => trace.block_tokens(),
            Sessions::Short => short::BLOCK_TOKENS,
        }
    }

    /// Returns the largest block size that loses no detail of these workloads, which is the smallest among them.
    #[must_use]
    pub fn common_block_tokens(workloads: &[Self]) -> u32 {
        let sizes = workloads.iter().map(Self::block_tokens);
        sizes.min().unwrap_or(short::BLOCK_TOKENS)
    }

    /// Returns the trace that the workload replays, if any.
    #[must_use]
    pub const fn trace(&self) -> Option<&Trace> {
        match &self.sessions {
            Sessions::Recorded(trace) => Some(trace),
            Sessions::Generated(_) | Sessions::Short => None,
        }
    }

    /// Returns whether the workload eventually runs out of sessions.
    #[must_use]
    pub const fn is_finite(&self) -> bool {
        matches!(
            self.arrivals,
            Arrivals::Clients { total: Some(_), .. } | Arrivals::Recorded { repeats: false, .. }
        )
    }

    /// Returns the IDs of the workload's tenants, possibly with duplicates.
    pub(crate) fn tenant_ids(&self) -> Vec<u64> {
        match (self.client.key, self.trace()) {
            (None, Some(trace)) => trace
                .requests()
                .iter()
                .map(|request| request.tenant)
                .collect(),
            (tenant, _) => vec![tenant.unwrap_or(0)],
        }
    }

    /// Interpolates the load multiplier at a given time. It is constant before the first point and after the last.
    pub(crate) fn factor_at(&self, at_ms: u64) -> f64 {
        let next_index = self.load.partition_point(|point| point.at_ms < at_ms);
        let (past, future) = self.load.split_at(next_index);

        match (past.last(), future.first()) {
            (Some(from), Some(to)) => {
                let progress = (at_ms - from.at_ms) as f64 / (to.at_ms - from.at_ms) as f64;
                from.factor + progress * (to.factor - from.factor)
            }
            (Some(nearest), None) | (None, Some(nearest)) => nearest.factor,
            (None, None) => 1.0,
        }
    }
}

impl Arrivals {
    /// Multiplies the load.
    pub(crate) fn scale(&mut self, factor: f64) {
        let scaled = |count: usize| ((count as f64 * factor).round() as usize).max(1);
        match self {
            Self::Rate { per_s } => *per_s *= factor,
            Self::Clients { clients, total } => {
                *clients = scaled(*clients);
                *total = total.map(scaled);
            }
            Self::Recorded { speed, .. } => *speed *= factor,
        }
    }
}

/// Returns whether a saved plan can leave a value out.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Rounds a positive number to three significant digits, but keeps all digits before the decimal point.
fn rounded(number: f64) -> f64 {
    let decimals = (2.0 - number.log10().floor()).max(0.0);
    let scale = 10_f64.powf(decimals);
    (number * scale).round() / scale
}

impl fmt::Display for Arrivals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Rate { per_s } => write!(f, "{} sessions/s", rounded(per_s)),
            Self::Clients { clients, total } => match total {
                None => write!(f, "{clients} clients"),
                Some(total) => write!(f, "{clients} clients with up to {total} sessions"),
            },
            Self::Recorded {
                copies: 1, speed, ..
            } => write!(f, "{} × the speed", rounded(speed)),
            Self::Recorded { copies, speed, .. } => {
                write!(f, "{copies} copies at {} × the speed", rounded(speed))
            }
        }
    }
}
