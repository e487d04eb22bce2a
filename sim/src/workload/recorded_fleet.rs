//! [`RecordedFleet`]: what a file from `covey trace` reveals about the fleet that served its requests.
//!
//! The header lists the gateways and workers. The workers' speed is estimated from the requests' latencies, by
//! [quantile regression](https://en.wikipedia.org/wiki/Quantile_regression). Most latencies include a wait for other
//! requests, which the simulation adds by itself, so the fit follows the fastest requests.

use std::collections::BTreeMap;

use covey_status::trace::{Fleet, Header, TracedRequest, WorkerGroup};

/// The fraction of the latencies that may be shorter than the fit predicts.
const QUANTILE: f64 = 0.1;
/// The number of latencies that the fit uses at most, and needs at least.
const TIMINGS_MAX: usize = 2_000;
const TIMINGS_MIN: usize = 4;
/// The fit tries ratios between the times for a prompt token and for an output token, from 1 down to about 1/17,000.
const RATIO_STEP: f64 = 1.05;
const RATIO_STEPS: i32 = 200;

/// The gateways and workers that served one model.
#[derive(Clone, Debug, PartialEq)]
pub struct RecordedFleet {
    /// The number of recorded gateways.
    pub gateways: usize,
    /// Whether the gateways routed with the mesh.
    pub has_mesh: bool,
    /// The gateways' routing policy.
    pub policy: String,
    /// The model's workers. Empty if none had responded when the recording started.
    pub groups: Vec<WorkerGroup>,
    /// The workers' speed, or `None` if too few requests show it.
    pub speeds: Option<RecordedSpeeds>,
    /// The fraction of responses that were streamed.
    pub streaming: f64,
    /// The mean length of a prompt token.
    pub bytes_per_token: f64,
    /// The cache hit rate that the workers reported, if they did.
    pub cache_hit_rate: Option<f64>,
    /// Whether any client sent a session ID.
    pub has_session_ids: bool,
}

/// The speed of a worker that has nothing else to do.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RecordedSpeeds {
    /// The prefill rate.
    pub prefill_tokens_per_s: f64,
    /// The time per output token.
    pub decode_step_us: f64,
}

/// One of the recorded gateways.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedGateway {
    /// The gateway's position among them.
    pub index: u16,
    /// How many there were.
    pub count: u16,
}

/// Collects a [`RecordedFleet`] while a file is read.
pub(super) struct FleetRecording {
    fleet: Fleet,
    gateways: usize,
    block_bytes: u32,
    by_model: BTreeMap<Option<String>, Observations>,
}

/// Totals over one model's successful requests.
#[derive(Default)]
struct Observations {
    requests: f64,
    streams: f64,
    sessions: f64,
    prompt_blocks: f64,
    prompt_tokens: f64,
    /// The prompt tokens of the requests that report their cached tokens.
    measured_tokens: f64,
    cached_tokens: f64,
    timings: Vec<Timing>,
}

/// How long a worker took for some work.
#[derive(Clone, Copy)]
struct Timing {
    prompt_tokens: f32,
    output_tokens: f32,
    us: f32,
}

impl FleetRecording {
    /// Returns `None` if the header describes no fleet, as in files from 0.1.0.
    pub(super) fn new(header: Header) -> Option<Self> {
        Some(Self {
            fleet: header.fleet?,
            gateways: header.gateways.len(),
            block_bytes: header.block_bytes,
            by_model: BTreeMap::new(),
        })
    }

    /// Takes note of a successful request, and returns its gateway.
    pub(super) fn add(&mut self, request: &TracedRequest) -> Option<RecordedGateway> {
        let observations = self.by_model.entry(request.model.clone()).or_default();
        observations.add(request);

        Some(RecordedGateway {
            index: request.gateway.try_into().ok()?,
            count: self.gateways.try_into().ok()?,
        })
    }

    /// Describes the workers of one model, or of all models.
    pub(super) fn finish(self, model: Option<&str>) -> RecordedFleet {
        let is_selected = |other: Option<&str>| model.is_none() || other == model;
        let mut groups = self.fleet.workers;
        groups.retain(|group| group.count > 0 && is_selected(group.model.as_deref()));

        let mut selected = self.by_model;
        selected.retain(|model, _| is_selected(model.as_deref()));
        let sum = |field: fn(&Observations) -> f64| selected.values().map(field).sum::<f64>();
        let timings = selected.values().flat_map(|model| &model.timings);
        let measured_tokens = sum(|model| model.measured_tokens);

        RecordedFleet {
            gateways: self.gateways,
            has_mesh: self.fleet.has_mesh,
            policy: self.fleet.policy,
            groups,
            speeds: RecordedSpeeds::fit(&timings.copied().collect::<Vec<_>>()),
            streaming: sum(|model| model.streams) / sum(|model| model.requests),
            bytes_per_token: f64::from(self.block_bytes) * sum(|model| model.prompt_blocks)
                / sum(|model| model.prompt_tokens),
            cache_hit_rate: (measured_tokens > 0.0)
                .then(|| sum(|model| model.cached_tokens) / measured_tokens),
            has_session_ids: sum(|model| model.sessions) > 0.0,
        }
    }
}

impl Observations {
    fn add(&mut self, request: &TracedRequest) {
        self.requests += 1.0;
        self.streams += f64::from(request.ttft_us.is_some());
        self.sessions += f64::from(request.session.is_some());
        self.prompt_blocks += request.prompt_blocks;
        self.prompt_tokens += request.prompt_tokens.max(1) as f64;
        if let Some(tokens) = request.cached_tokens {
            self.measured_tokens += request.prompt_tokens as f64;
            self.cached_tokens += tokens as f64;
        }

        let (Some(duration_us), Some(output_tokens @ 1..), ..300) =
            (request.duration_us, request.output_tokens, request.status)
        else {
            return;
        };
        let cached_tokens = request.cached_tokens.or(request.predicted_tokens);
        let prompt_tokens = request
            .prompt_tokens
            .saturating_sub(cached_tokens.unwrap_or(0));

        // A stream shows its prefill and its decoding separately.
        if let Some(ttft_us) = request.ttft_us {
            self.add_timing(prompt_tokens, 1, ttft_us);
            self.add_timing(0, output_tokens - 1, duration_us.saturating_sub(ttft_us));
        } else {
            self.add_timing(prompt_tokens, output_tokens, duration_us);
        }
    }

    fn add_timing(&mut self, prompt_tokens: u64, output_tokens: u64, us: u64) {
        if output_tokens > 0 && us > 0 {
            self.timings.push(Timing {
                prompt_tokens: prompt_tokens as f32,
                output_tokens: output_tokens as f32,
                us: us as f32,
            });
        }
    }
}

impl RecordedSpeeds {
    /// Fits `time = step × (ratio × prompt tokens + output tokens)`, with relative errors.
    fn fit(timings: &[Timing]) -> Option<Self> {
        if timings.len() < TIMINGS_MIN {
            return None;
        }

        // An odd stride samples both halves of the streams.
        let stride = timings.len().div_ceil(TIMINGS_MAX) | 1;
        let sample: Vec<_> = timings.iter().copied().step_by(stride).collect();
        let fits = (0..RATIO_STEPS).map(|step| Self::fit_step(&sample, RATIO_STEP.powi(-step)));
        let (best, _) = fits.min_by(|(_, left), (_, right)| left.total_cmp(right))?;
        Some(best)
    }

    /// Returns the best speeds with a given ratio, and their pinball loss.
    fn fit_step(timings: &[Timing], ratio: f64) -> (Self, f64) {
        let mut log_steps: Vec<_> = timings
            .iter()
            .map(|timing| {
                let steps =
                    ratio * f64::from(timing.prompt_tokens) + f64::from(timing.output_tokens);
                (f64::from(timing.us) / steps).ln()
            })
            .collect();
        let rank = (QUANTILE * log_steps.len() as f64) as usize;
        let (faster, &mut log_step, slower) =
            log_steps.select_nth_unstable_by(rank, f64::total_cmp);

        let distance = |others: &[f64]| {
            let distances = others.iter().map(|other| (other - log_step).abs());
            distances.sum::<f64>()
        };
        let loss = (1.0 - QUANTILE) * distance(faster) + QUANTILE * distance(slower);
        let speeds = Self {
            prefill_tokens_per_s: 1e6 / (ratio * log_step.exp()),
            decode_step_us: log_step.exp(),
        };
        (speeds, loss)
    }
}
