//! [`Description`]: the limits that an engine reports, read with the parsers of the gateway.

use covey_router::engine::{Metrics, ModelList, Purpose, ServerInfo};

use super::endpoint::Endpoint;

/// Shortest context in which all experiments fit. It is also the smallest cache of a scenario.
pub(crate) const CONTEXT_TOKENS_MIN: u32 = 1_024;
/// Context length of an engine that reports none.
const CONTEXT_TOKENS_DEFAULT: u64 = 4_096;

/// The facts about an engine that need no measurement.
#[derive(Clone, Debug, Default)]
pub(crate) struct Description {
    pub(crate) model: String,
    /// At least [`CONTEXT_TOKENS_MIN`], and at most the size of the cache.
    pub(super) context_tokens: u32,
    /// Size of the cache of one data-parallel rank.
    pub(super) cache_tokens: Option<u32>,
    pub(super) slots: Option<u32>,
    pub(crate) warnings: Vec<String>,
}

impl Description {
    /// Reads the pages of an engine, and sets the model and the rank of `endpoint`. `context_tokens` is the user's limit.
    pub(crate) async fn read(
        endpoint: &mut Endpoint,
        context_tokens: Option<u64>,
    ) -> Result<Self, String> {
        let list =
            ModelList::parse(endpoint.page("/v1/models").await?.as_bytes()).unwrap_or_default();
        let model = select_model(&list, endpoint.model.as_deref())?;
        endpoint.model = Some(model.clone());
        let info = server_info(endpoint, &list).await;
        let metrics = Metrics::parse(&endpoint.page("/metrics").await.unwrap_or_default());
        let (report, mut warnings) = (metrics.report(None), Vec::new());
        if report.is_asleep {
            return Err("the engine sleeps: wake it up first".to_owned());
        }
        match report
            .requests
            .map(|it| it.running.saturating_add(it.waiting))
        {
            Some(0) => {}
            Some(count) => warnings.push(format!(
                "the engine is busy (requests: {count}), so it will seem too slow"
            )),
            None => warnings.push("no metrics show whether the engine is idle".to_owned()),
        }
        let capacity = |rank| {
            metrics
                .report(rank)
                .capacity_tokens
                .or(info.capacity_tokens(rank))
        };
        let cache_tokens = capacity(Some(0)).or(capacity(None));
        if cache_tokens != capacity(None) {
            endpoint.rank = Some(0);
            warnings.push(
                "the table describes one data-parallel rank: count each rank as a worker"
                    .to_owned(),
            );
        }
        let limits = [context_tokens, list.context_tokens, info.context_tokens];
        let context_tokens = limits.into_iter().flatten().min().unwrap_or_else(|| {
            warnings.push(format!(
                "a context length of {CONTEXT_TOKENS_DEFAULT} is assumed: set --context-tokens"
            ));
            CONTEXT_TOKENS_DEFAULT
        });
        let narrow = |tokens: u64| u32::try_from(tokens).unwrap_or(u32::MAX);
        let context_tokens = narrow(context_tokens.min(cache_tokens.unwrap_or(u64::MAX)));
        if context_tokens < CONTEXT_TOKENS_MIN {
            return Err(format!(
                "the engine takes requests of {context_tokens} tokens, but measurements need {CONTEXT_TOKENS_MIN}"
            ));
        }
        Ok(Self {
            model,
            context_tokens,
            cache_tokens: cache_tokens.map(narrow),
            slots: info.slots,
            warnings,
        })
    }
}

fn select_model(list: &ModelList, wanted: Option<&str>) -> Result<String, String> {
    let bases = list.cards.iter().filter(|card| card.name == card.base);
    let names: Vec<&str> = bases.map(|card| card.name.as_str()).collect();
    match (wanted, &names[..]) {
        (Some(name), _) | (None, &[name]) => Ok(name.to_owned()),
        (None, []) => Err("/v1/models lists no model: check the URL, or set --model".to_owned()),
        (None, _) => Err(format!("set --model to one of {}", names.join(", "))),
    }
}

async fn server_info(endpoint: &Endpoint, list: &ModelList) -> ServerInfo {
    for route in list.engine.unwrap_or_default().info_routes() {
        if route.purpose != Purpose::Events
            && let Ok(page) = endpoint.page(route.path).await
            && let Ok(document) = serde_json::from_str(&page)
            && let Some(info) = (route.read)(&document, &endpoint.url)
        {
            return info;
        }
    }
    ServerInfo::default()
}
