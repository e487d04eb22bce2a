//! Exposes the parsers for engine responses to the fuzz targets.

use std::hint::black_box;

use covey_router::engine::{Metrics, ModelList, OTHER};

const URL: &str = "http://127.0.0.1:8000";

/// Parses `body` as a model list, as metrics and as server info, and exercises each result like the real probes.
pub fn read_page(body: &[u8]) {
    let kinds = covey_router::engine::EngineKind::KNOWN;
    black_box(ModelList::parse(body).map(|list| kinds.map(|kind| list.served_cards(kind))));

    let metrics = Metrics::parse(&String::from_utf8_lossy(body));
    let document = serde_json::from_slice(body).unwrap_or_default();
    let infos = Vec::from_iter(
        OTHER
            .info_routes()
            .map(|route| (route.read)(&document, URL)),
    );

    for rank in [None, Some(0), Some(1)] {
        black_box((metrics.report(rank), metrics.has_discarded_cache(rank)));
        black_box(metrics.offload(rank));
        for info in infos.iter().flatten() {
            black_box((info.events(rank), info.capacity_tokens(rank)));
        }
    }
}
