//! Reads what an inference engine reports about itself: its model, context length, KV cache size and concurrency limit.
//!
//! The responses are parsed with the gateway's parsers, so calibration supports the same engines as the gateway.

use anyhow::{Result, bail};
use covey_router::engine::{Metrics, ModelList, Purpose, ServerInfo};

use super::endpoint::Endpoint;

/// The shortest context length that fits all experiments, and also the smallest cache that a scenario allows.
pub(crate) const CONTEXT_TOKENS_MIN: u32 = 1_024;
/// The context length to assume if the engine does not report one.
const CONTEXT_TOKENS_DEFAULT: u64 = 4_096;

/// The engine properties that are known without measuring.
#[derive(Clone, Debug, Default)]
pub(crate) struct Description {
    pub(crate) model: String,
    /// The usable context length, between [`CONTEXT_TOKENS_MIN`] and the cache size.
    pub(super) context_tokens: u32,
    /// The KV cache size per data-parallel rank.
    pub(super) cache_tokens: Option<u32>,
    /// The maximum number of concurrent requests.
    pub(super) slots: Option<u32>,
    /// Caveats to show to the user.
    pub(crate) warnings: Vec<String>,
}

impl Description {
    /// Queries the engine, and configures `endpoint` with the model and data-parallel rank to measure.
    /// `context_tokens_max` is the value of `--context-tokens`.
    ///
    /// # Errors
    /// Fails if the engine is unreachable or asleep, the model is ambiguous, or the context length is too short.
    pub(crate) async fn read(
        endpoint: &mut Endpoint,
        context_tokens_max: Option<u64>,
    ) -> Result<Self> {
        let models_json = endpoint.fetch("/v1/models").await?;
        let models = ModelList::parse(models_json.as_bytes()).unwrap_or_default();
        let model = select_model(&models, endpoint.model.as_deref())?;
        endpoint.model = Some(model.clone());

        let info = server_info(endpoint, &models).await;
        let metrics = Metrics::parse(&endpoint.fetch("/metrics").await.unwrap_or_default());
        let mut warnings = Vec::new();
        check_idle(&metrics, &mut warnings)?;

        // If rank 0 has only part of the total cache, the engine is data-parallel. Send all requests to that rank.
        let total_cache_tokens = reported_cache_tokens(&metrics, &info, None);
        let cache_tokens = reported_cache_tokens(&metrics, &info, Some(0)).or(total_cache_tokens);
        if cache_tokens != total_cache_tokens {
            endpoint.rank = Some(0);
            warnings.push(
                "the table describes one data-parallel rank: count each rank as a worker"
                    .to_owned(),
            );
        }

        let context_limits = [
            context_tokens_max,
            models.context_tokens,
            info.context_tokens,
        ];
        let context_limit = match context_limits.into_iter().flatten().min() {
            Some(tokens) => tokens,
            None => {
                warnings.push(format!(
                    "assuming a context length of {CONTEXT_TOKENS_DEFAULT} tokens: set --context-tokens"
                ));
                CONTEXT_TOKENS_DEFAULT
            }
        };
        let context_tokens = saturating_u32(context_limit.min(cache_tokens.unwrap_or(u64::MAX)));
        if context_tokens < CONTEXT_TOKENS_MIN {
            bail!(
                "the engine accepts only {context_tokens} tokens per request, but calibration needs {CONTEXT_TOKENS_MIN}"
            );
        }

        Ok(Self {
            model,
            context_tokens,
            cache_tokens: cache_tokens.map(saturating_u32),
            slots: info.slots,
            warnings,
        })
    }
}

/// Fails if the engine is in sleep mode, and adds a warning if other requests might distort the measurements.
fn check_idle(metrics: &Metrics, warnings: &mut Vec<String>) -> Result<()> {
    let report = metrics.report(None);
    if report.is_asleep {
        bail!("the engine is asleep: wake it up first");
    }

    let in_flight = report
        .requests
        .map(|requests| requests.running.saturating_add(requests.waiting));
    match in_flight {
        Some(0) => {}
        Some(count) => warnings.push(format!(
            "the engine is busy (requests: {count}), so its speed will be underestimated"
        )),
        None => warnings.push("cannot tell from the metrics whether the engine is idle".to_owned()),
    }
    Ok(())
}

/// Returns the KV cache size for one data-parallel rank, or for the whole engine if `rank` is `None`.
fn reported_cache_tokens(metrics: &Metrics, info: &ServerInfo, rank: Option<u16>) -> Option<u64> {
    metrics
        .report(rank)
        .capacity_tokens
        .or(info.capacity_tokens(rank))
}

/// Returns the requested model, or else the engine's only base model. LoRA adapters are not considered.
fn select_model(models: &ModelList, requested: Option<&str>) -> Result<String> {
    if let Some(name) = requested {
        return Ok(name.to_owned());
    }

    let base_models = models.cards.iter().filter(|card| card.name == card.base);
    let names: Vec<&str> = base_models.map(|card| card.name.as_str()).collect();
    match names[..] {
        [] => bail!("/v1/models lists no model: check the URL, or set --model"),
        [only] => Ok(only.to_owned()),
        _ => bail!("set --model to one of {}", names.join(", ")),
    }
}

/// Returns the settings from the first engine-specific info endpoint that works, or empty settings if none does.
async fn server_info(endpoint: &Endpoint, models: &ModelList) -> ServerInfo {
    for route in models.engine.unwrap_or_default().info_routes() {
        if route.purpose != Purpose::Events
            && let Ok(body) = endpoint.fetch(route.path).await
            && let Ok(document) = serde_json::from_str(&body)
            && let Some(info) = (route.read)(&document, &endpoint.url)
        {
            return info;
        }
    }
    ServerInfo::default()
}

fn saturating_u32(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}
