//! Reads the metrics of an engine: its start time, the size of its cache, and its numbers of requests.
//!
//! vLLM: `process_start_time_seconds` identifies the process. `vllm:cache_config_info{block_size, num_gpu_blocks}` contains the size of the
//! cache, for each data-parallel rank if its series have the label `engine`. SGLang: `/get_server_info` contains `max_total_num_tokens`.
//! Without a start time, restarts cannot be detected: the old coverage stays until it expires, and a warning is logged once.
//!
//! Not here: the schedule (`health`).

use std::collections::BTreeMap;
use std::time::Duration;

use covey_crdt::id::BootId;
use http::HeaderValue;
use http::header::AUTHORIZATION;
use serde_json::Value;

use super::Probed;

/// Maximum size of the metrics.
const METRICS_BYTES_MAX: usize = 16 << 20;
/// Time limit for reading them. Busy engines are slow.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Names of the gauges of requests in vLLM and SGLang, and whether these requests wait.
const REQUEST_GAUGES: [(&str, bool); 4] = [
    ("vllm:num_requests_running", false),
    ("vllm:num_requests_waiting", true),
    ("sglang:num_running_reqs", false),
    ("sglang:num_queue_reqs", true),
];
/// Boot ID of engines that do not report a start time.
pub(super) const UNTRACKED: &str = "untracked";

/// Requests that an engine reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// Requests in the engine's batch.
    pub running: u32,
    /// Requests in the engine's queue.
    pub waiting: u32,
}

impl Requests {
    pub(super) const fn all(self) -> u32 {
        self.running.saturating_add(self.waiting)
    }

    const fn add(&mut self, count: u32, is_waiting: bool) {
        let sum = if is_waiting {
            &mut self.waiting
        } else {
            &mut self.running
        };
        *sum = sum.saturating_add(count);
    }
}

/// Metrics of an address, with one or several engines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Metrics {
    boot_id: String,
    /// Tokens in a block.
    pub(crate) block_tokens: Option<u32>,
    /// Cache size of all ranks together.
    capacity_tokens: Option<u64>,
    /// Cache sizes of single ranks.
    ranks: BTreeMap<u16, u64>,
    /// Requests of all ranks together.
    requests: Option<Requests>,
    /// Requests of single ranks.
    requests_of: BTreeMap<u16, Requests>,
}

impl Metrics {
    /// Returns the values of one rank. If the metrics are not divided by rank, each rank gets the cache size of all.
    pub(super) fn of(&self, rank: Option<u16>) -> Probed {
        let of_rank = |rank| {
            if self.ranks.is_empty() {
                self.capacity_tokens
            } else {
                self.ranks.get(&rank).copied()
            }
        };
        // Requests of all ranks together cannot be assigned to one.
        let requests = rank.map_or(self.requests, |rank| self.requests_of.get(&rank).copied());
        Probed {
            boot_id: self.boot_id.clone(),
            capacity_tokens: rank.map_or(self.capacity_tokens, of_rank),
            requests,
        }
    }

    /// Returns whether the cache size of a rank is that of all ranks.
    pub(super) fn is_shared(&self, rank: Option<u16>) -> bool {
        rank.is_some() && self.ranks.is_empty() && self.capacity_tokens.is_some()
    }
}

/// Reads the metrics of an address. Returns `None` if there is no valid response.
pub(super) async fn probe(
    client: &reqwest::Client,
    key: Option<&HeaderValue>,
    url: &str,
) -> Option<Metrics> {
    tokio::time::timeout(PROBE_TIMEOUT, request(client, key, url))
        .await
        .ok()
        .flatten()
}

async fn request(
    client: &reqwest::Client,
    key: Option<&HeaderValue>,
    url: &str,
) -> Option<Metrics> {
    let get = |path: &str| {
        let request = client.get(format!("{url}{path}"));
        key.into_iter()
            .fold(request, |request, key| request.header(AUTHORIZATION, key))
            .send()
    };
    let response = get("/metrics").await.ok()?;
    let missing = response.status().as_u16() == 404;
    if !missing && !response.status().is_success() {
        return None;
    }
    let text = if missing {
        String::new()
    } else {
        body(response).await?
    };
    let mut found = parse(&text);
    if found.capacity_tokens.is_none()
        && let Ok(response) = get("/get_server_info").await
        && response.status().is_success()
    {
        found.capacity_tokens = server_info(&body(response).await?);
    }
    Some(found)
}

async fn body(mut response: reqwest::Response) -> Option<String> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.ok()? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > METRICS_BYTES_MAX {
            return None;
        }
    }
    String::from_utf8(bytes).ok()
}

/// Reads Prometheus text.
fn parse(text: &str) -> Metrics {
    let mut boot_id = UNTRACKED.to_owned();
    let (mut capacity, mut block_tokens): (Option<u64>, _) = (None, None);
    let mut ranks = BTreeMap::new();
    let (mut requests, mut requests_of): (Option<Requests>, BTreeMap<u16, Requests>) =
        (None, BTreeMap::new());
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("process_start_time_seconds") {
            let value = rest
                .rsplit_once('}')
                .map_or(rest, |(_, value)| value)
                .split_whitespace()
                .next();
            if let Some(value) = value.filter(|value| BootId::new(value).is_ok()) {
                value.clone_into(&mut boot_id);
            }
        } else if let Some(labels) = line.strip_prefix("vllm:cache_config_info{") {
            let number = |name| label(labels, name).and_then(|value| value.parse::<u64>().ok());
            block_tokens =
                block_tokens.or(number("block_size").and_then(|size| u32::try_from(size).ok()));
            let blocks = number("num_gpu_blocks").filter(|blocks| *blocks > 0);
            if let (Some(size), Some(blocks)) = (number("block_size"), blocks) {
                // One line per data-parallel engine behind the URL: together they are the worker's cache.
                let tokens = size.saturating_mul(blocks);
                capacity = Some(capacity.unwrap_or_default().saturating_add(tokens));
                let rank = label(labels, "engine").and_then(|rank| rank.parse::<u16>().ok());
                ranks.extend(rank.filter(|_| tokens > 0).map(|rank| (rank, tokens)));
            }
        } else if let Some(((engine, count), is_waiting)) = REQUEST_GAUGES
            .iter()
            .find_map(|(gauge, is_waiting)| Some((count_of(line, gauge)?, *is_waiting)))
        {
            requests.get_or_insert_default().add(count, is_waiting);
            if let Some(rank) = engine {
                requests_of.entry(rank).or_default().add(count, is_waiting);
            }
        }
    }
    let capacity_tokens = capacity.filter(|tokens| *tokens > 0);
    Metrics {
        boot_id,
        block_tokens,
        capacity_tokens,
        ranks,
        requests,
        requests_of,
    }
}

/// Returns rank and value of a gauge of requests.
fn count_of(line: &str, gauge: &str) -> Option<(Option<u16>, u32)> {
    let rest = line.strip_prefix(gauge)?;
    let (labels, value) = match rest.strip_prefix('{') {
        Some(labelled) => labelled.rsplit_once('}')?,
        None => ("", rest.strip_prefix(' ')?),
    };
    let value: f64 = value.split_whitespace().next()?.parse().ok()?;
    // Tensor-parallel and pipeline-parallel processes compute the same requests, and each reports them.
    let is_first = |name| label(labels, name).is_none_or(|rank| rank == "0");
    if !is_first("tp_rank") || !is_first("pp_rank") {
        return None;
    }
    let rank = ["engine", "dp_rank"]
        .iter()
        .find_map(|name| label(labels, name))
        .and_then(|rank| rank.parse().ok());
    (value.is_finite() && value >= 0.0).then_some((rank, value as u32))
}

/// Returns the value of a label in `a="x",b="y"} 1.0`. Escapes are not decoded.
fn label<'a>(labels: &'a str, name: &str) -> Option<&'a str> {
    let mut rest = labels;
    loop {
        let (key, after) = rest.split_once("=\"")?;
        let (value, after) = after.split_once('"')?;
        if key.trim_start_matches([',', ' ']) == name {
            return Some(value);
        }
        rest = after;
    }
}

fn server_info(text: &str) -> Option<u64> {
    let info: Value = serde_json::from_str(text).ok()?;
    info.get("max_total_num_tokens")
        .and_then(Value::as_u64)
        .filter(|tokens| *tokens > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VLLM: &str = "# HELP process_start_time_seconds Start time.\n\
        # TYPE process_start_time_seconds gauge\n\
        process_start_time_seconds 1.76440000123e+09\n\
        vllm:cache_config_info{block_size=\"16\",cache_dtype=\"auto\",engine=\"0\",num_gpu_blocks=\"7500\",x=\"None\"} 1.0\n\
        vllm:num_requests_running{engine=\"0\"} 3.0\n";

    #[test]
    fn metrics_of_vllm_contain_start_time_and_capacity() {
        let expected = Probed {
            boot_id: "1.76440000123e+09".to_owned(),
            capacity_tokens: Some(120_000),
            requests: Some(Requests {
                running: 3,
                waiting: 0,
            }),
        };
        assert_eq!(parse(VLLM).of(None), expected);
    }

    #[test]
    fn each_rank_has_its_own_capacity_or_else_that_of_all_ranks() {
        let two = format!(
            "{VLLM}vllm:cache_config_info{{block_size=\"16\",engine=\"1\",num_gpu_blocks=\"100\"}} 1.0\n"
        );
        let metrics = parse(&two);
        let capacity = |rank| metrics.of(rank).capacity_tokens;
        assert_eq!(
            [None, Some(0), Some(1), Some(2)].map(capacity),
            [Some(121_600), Some(120_000), Some(1_600), None]
        );
        assert!(!metrics.is_shared(Some(0)));
        let whole = parse("vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"100\"} 1.0\n");
        assert_eq!(
            (whole.of(Some(3)).capacity_tokens, whole.is_shared(Some(3))),
            (Some(1_600), true)
        );
        assert!(!whole.is_shared(None));
    }

    #[test]
    fn other_text_is_an_untracked_engine_of_unknown_capacity() {
        for text in [
            "",
            "<html>",
            "vllm:cache_config_info{block_size=\"16\"",
            "process_start_time_seconds\n",
        ] {
            let expected = Probed {
                boot_id: UNTRACKED.to_owned(),
                capacity_tokens: None,
                requests: None,
            };
            assert_eq!(
                (parse(text).of(None), parse(text).of(Some(1))),
                (expected.clone(), expected),
                "{text:?}"
            );
        }
        let unknown = "vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"None\"} 1.0\n";
        assert_eq!(parse(unknown).of(None).capacity_tokens, None);
    }

    #[test]
    fn running_and_waiting_requests_are_counted_by_rank() {
        let total = |text: &str, rank| parse(text).of(rank).requests.map(Requests::all);
        let vllm = format!(
            "{VLLM}vllm:num_requests_waiting{{engine=\"0\"}} 4.0\nvllm:num_requests_running{{engine=\"1\"}} 2\n\
             vllm:num_requests_waiting_by_reason{{engine=\"0\",reason=\"capacity\"}} 4.0\n"
        );
        assert_eq!(
            [None, Some(0), Some(1), Some(2)].map(|rank| total(&vllm, rank)),
            [Some(9), Some(7), Some(2), None]
        );
        assert_eq!(
            parse(&vllm).of(Some(0)).requests,
            Some(Requests {
                running: 3,
                waiting: 4
            })
        );
        let sglang = "sglang:num_running_reqs{dp_rank=\"0\"} 5.0\nsglang:num_queue_reqs{dp_rank=\"0\"} 6.0\n";
        assert_eq!(
            [None, Some(0)].map(|rank| total(sglang, rank)),
            [Some(11), Some(11)]
        );
        let sharded = "sglang:num_queue_reqs{tp_rank=\"0\",pp_rank=\"0\"} 6\nsglang:num_queue_reqs{tp_rank=\"1\",pp_rank=\"0\"} 6\n";
        assert_eq!(
            total(sharded, None),
            Some(6),
            "one engine with two processes"
        );
        assert_eq!(
            total("sglang:num_queue_reqs 7\n", None),
            Some(7),
            "without labels"
        );
        assert_eq!(
            total("sglang:num_queue_reqs 7\n", Some(0)),
            None,
            "the rank is missing"
        );
        for damaged in [
            "vllm:num_requests_running",
            "vllm:num_requests_running{a=\"}",
            "vllm:num_requests_running NaN",
        ] {
            assert_eq!(total(damaged, None), None, "{damaged}");
        }
    }

    #[test]
    fn the_server_info_of_sglang_contains_the_capacity() {
        assert_eq!(
            server_info(r#"{"max_total_num_tokens": 5000}"#),
            Some(5_000)
        );
        assert_eq!(server_info("[]"), None);
    }
}
