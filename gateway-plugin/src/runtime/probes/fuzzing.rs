//! Entry point to the parsers of an engine's pages, for fuzz targets.

use std::hint::black_box;

use super::metrics::Metrics;
use super::model_list::ModelList;
use super::server_info::ServerInfo;

const URL: &str = "http://127.0.0.1:8000";

/// Reads a body as each of the pages, and uses the results as the probes do.
pub fn read_page(body: &[u8]) {
    black_box(ModelList::parse(body));
    let metrics = Metrics::parse(&String::from_utf8_lossy(body));
    let infos = [
        ServerInfo::of_vllm(body, URL),
        ServerInfo::of_sglang(body, URL),
    ];
    for rank in [None, Some(0), Some(1)] {
        black_box((metrics.report(rank), metrics.has_discarded_cache(rank)));
        black_box(metrics.offload(rank));
        for info in infos.iter().flatten() {
            black_box((info.events(rank), info.capacity_tokens(rank)));
        }
    }
}
