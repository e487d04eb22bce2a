//! [`Metrics`]: the series of an engine that routing uses, from Prometheus text.
//!
//! The names are those of
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/metrics/loggers.py) and
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/observability/metrics_collector.py).
//! Without `process_start_time_seconds`, restarts cannot be detected, and the old coverage stays
//! until it expires.

use std::collections::BTreeMap;

use covey_crdt::id::BootId;
use covey_router::fleet::{Report, Requests};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::capacity::{Offload, usable_tokens};
use crate::member::UNTRACKED;

/// Metrics of an engine with one or several data-parallel ranks.
#[derive(Clone, Debug)]
pub(super) struct Metrics {
    pub(super) boot_id: String,
    block_tokens: Option<u32>,
    /// What applies to all ranks.
    offload: Offload,
    /// `None` is the key of the series that name no rank.
    by_rank: BTreeMap<Option<u16>, Values>,
}

/// The values of one rank.
#[derive(Clone, Copy, Debug, Default)]
struct Values {
    capacity_tokens: Option<u64>,
    /// vLLM's `kv_cache_size_tokens`: the tokens of running requests of the maximum length that fit.
    longest_requests_tokens: Option<u64>,
    offload: Offload,
    requests: Option<Requests>,
    /// Tensor-parallel and pipeline-parallel rank of the process whose `requests` are counted.
    process: Option<(u16, u16)>,
    is_awake: Option<bool>,
    has_discarded_cache: bool,
    /// Sum of the hashes of the series that change while the engine computes.
    activity: u64,
    /// Whether one of these series changes with each generated token.
    counts_tokens: bool,
}

/// One line: `name{labels} value`.
struct Sample<'a> {
    name: &'a str,
    labels: &'a str,
    text: &'a str,
    value: f64,
}

impl Metrics {
    /// Reads a response. Returns `None` if it has content, but no series.
    pub(super) fn of_body(body: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(body);
        let is_content = |line: &&str| !line.trim().is_empty() && !line.starts_with('#');
        let is_name = |name: &str| {
            !name.is_empty()
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "_:".contains(c))
        };
        let mut lines = text.lines().filter(is_content).peekable();
        let is_valid = lines.peek().is_none()
            || lines
                .filter_map(Sample::parse)
                .any(|sample| is_name(sample.name));
        is_valid.then(|| Self::parse(&text))
    }

    /// Reads Prometheus text. Lines that cannot be read are skipped.
    pub(super) fn parse(text: &str) -> Self {
        let mut metrics = Self {
            boot_id: UNTRACKED.to_owned(),
            block_tokens: None,
            // Only the `OffloadingConnector` declares these metrics. Most have no series before their first use.
            offload: if text.contains("# TYPE vllm:kv_offload_") {
                Offload::UnknownSize
            } else {
                Offload::Absent
            },
            by_rank: BTreeMap::new(),
        };
        text.lines()
            .filter_map(Sample::parse)
            .for_each(|sample| metrics.add(&sample));
        metrics.divide_blocks();
        metrics
    }

    /// Gives each rank of vLLM its usable part of `num_gpu_blocks`. Each series has the sum of all ranks, next to the
    /// `kv_cache_size_tokens` of one:
    /// <https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/engine/core_client.py>
    fn divide_blocks(&mut self) {
        let ranks = self.by_rank.values();
        let ranks = ranks
            .filter_map(|rank| rank.longest_requests_tokens)
            .count() as u64;
        for rank in self.by_rank.values_mut() {
            if let Some(tokens) = rank.longest_requests_tokens {
                let by_blocks = rank.capacity_tokens.unwrap_or_default() / ranks;
                rank.capacity_tokens = Some(usable_tokens(by_blocks, tokens));
            }
        }
    }

    fn add_cache_config(&mut self, sample: &Sample<'_>) {
        let positive = |name| sample.number::<u32>(name).filter(|number| *number > 0);
        // This is the smallest size of all groups. It usually divides the others, and is then that of the feed.
        let block_tokens = positive("block_size");
        self.block_tokens = self.block_tokens.or(block_tokens);
        // The blocks of full attention hold the prompts. They can be larger, also with decode context parallelism.
        let full_tokens = positive("effective_attention_block_size").or(block_tokens);
        let values = self.values(sample);
        if let (Some(size), Some(blocks)) = (full_tokens, positive("num_gpu_blocks")) {
            let capacity = values.capacity_tokens.get_or_insert(0);
            *capacity = capacity.saturating_add(u64::from(blocks) * u64::from(size));
        }
        values.longest_requests_tokens = positive("kv_cache_size_tokens").map(u64::from);
        if sample
            .number::<f64>("kv_offloading_size")
            .is_some_and(|gib| gib > 0.0)
        {
            self.offload = Offload::UnknownSize;
        }
    }

    fn add(&mut self, sample: &Sample<'_>) {
        match sample.name {
            "process_start_time_seconds" if BootId::new(sample.text).is_ok() => {
                sample.text.clone_into(&mut self.boot_id);
            }
            "vllm:cache_config_info" => self.add_cache_config(sample),
            "sglang:hicache_host_total_tokens" if sample.value >= 1.0 => {
                self.values(sample).offload = Offload::Tokens(sample.value as u64);
            }
            "sglang:page_size" if sample.value >= 1.0 => {
                self.block_tokens = Some(sample.value as u32)
            }
            // Each process of a rank reports the same size, so the series are not added.
            "sglang:max_total_num_tokens" if sample.value >= 1.0 => {
                self.values(sample).capacity_tokens = Some(sample.value as u64);
            }
            // With priority scheduling, SGLang reports the total with an empty label, and then its parts.
            "sglang:num_running_reqs" | "sglang:num_queue_reqs"
                if label(sample.labels, "priority").is_some_and(|it| !it.is_empty()) => {}
            "vllm:num_requests_running" | "sglang:num_running_reqs" => {
                self.values(sample)
                    .add_requests(sample, |requests| &mut requests.running);
            }
            "vllm:num_requests_waiting" | "sglang:num_queue_reqs" => {
                self.values(sample)
                    .add_requests(sample, |requests| &mut requests.waiting);
            }
            "vllm:engine_sleep_state" => match label(sample.labels, "sleep_state") {
                Some("awake") => self.values(sample).is_awake = Some(sample.value > 0.0),
                // Levels 1 and 2 discard the cache. Level 0 only pauses, and sets neither series:
                // https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/engine/core.py
                Some("weights_offloaded" | "discard_all") => {
                    self.values(sample).has_discarded_cache |= sample.value > 0.0;
                }
                _ => {}
            },
            // SGLang's `generation_tokens_total` grows only when a request ends, so it cannot prove
            // a stall.
            "vllm:generation_tokens_total" | "sglang:realtime_tokens_total" => {
                self.values(sample).add_activity(sample).counts_tokens = true;
            }
            // vLLM counts a prompt with its first output token. During a long chunked prefill, only
            // the cache usage moves. The numbers of requests are left out: they also move in a
            // stalled engine.
            "vllm:prompt_tokens_total"
            | "vllm:iteration_tokens_total_count"
            | "vllm:kv_cache_usage_perc"
            | "vllm:gpu_cache_usage_perc" => {
                self.values(sample).add_activity(sample);
            }
            _ => {}
        }
    }

    fn values(&mut self, sample: &Sample<'_>) -> &mut Values {
        let rank = sample.number("engine").or_else(|| sample.number("dp_rank"));
        self.by_rank.entry(rank).or_default()
    }

    /// Returns the values of one rank, or those of all ranks for `None`.
    fn of(&self, rank: Option<u16>) -> impl Iterator<Item = &Values> + Clone {
        let selected = self
            .by_rank
            .iter()
            .filter(move |(key, _)| rank.is_none() || **key == rank);
        selected.map(|(_, values)| values)
    }

    /// Returns the report of one rank, or that of all ranks together for `None`.
    pub(super) fn report(&self, rank: Option<u16>) -> Report {
        let values = self.of(rank);
        let sum = |one: Requests, other: Requests| Requests {
            running: one.running.saturating_add(other.running),
            waiting: one.waiting.saturating_add(other.waiting),
        };
        let capacities = self.of(rank.filter(|_| !self.is_shared(rank)));
        let is_awake = values.clone().filter_map(|values| values.is_awake).max();
        let activity = values
            .clone()
            .map(|values| values.activity)
            .fold(0, u64::wrapping_add);
        Report {
            boot_id: self.boot_id.clone(),
            capacity_tokens: capacities
                .filter_map(|values| values.capacity_tokens)
                .reduce(u64::saturating_add),
            block_tokens: self.block_tokens,
            requests: values
                .clone()
                .filter_map(|values| values.requests)
                .reduce(sum),
            is_asleep: is_awake == Some(false),
            progress: values
                .clone()
                .any(|values| values.counts_tokens)
                .then_some(activity),
        }
    }

    /// Returns the offloading tier of one rank, or that of all ranks together for `None`.
    pub(super) fn offload(&self, rank: Option<u16>) -> Offload {
        let values = self.of(rank.filter(|_| !self.is_shared(rank)));
        values.fold(self.offload, |sum, values| sum.plus(values.offload))
    }

    /// Returns whether a rank sleeps and has discarded its cache.
    pub(super) fn has_discarded_cache(&self, rank: Option<u16>) -> bool {
        let states = self.of(rank).filter(|values| values.is_awake.is_some());
        states.map(|values| values.has_discarded_cache).min() == Some(true)
    }

    /// Returns whether a rank gets the cache size of all ranks, because no size names a rank.
    pub(super) fn is_shared(&self, rank: Option<u16>) -> bool {
        let with_size = self
            .by_rank
            .iter()
            .filter(|(_, values)| values.capacity_tokens.is_some());
        rank.is_some() && with_size.map(|(rank, _)| *rank).eq([None])
    }
}

impl Values {
    fn add_requests(&mut self, sample: &Sample<'_>, field: fn(&mut Requests) -> &mut u32) {
        // The processes of a rank compute the same requests, and each can report them. The first is
        // not always number 0: with data-parallel attention, `tp_rank` counts across all ranks.
        let number = |name| sample.number(name).unwrap_or(0);
        let process = (number("tp_rank"), number("pp_rank"));
        if self.process.is_none_or(|counted| process < counted) {
            (self.process, self.requests) = (Some(process), None);
        }
        if self.process == Some(process) {
            let sum = field(self.requests.get_or_insert_default());
            *sum = sum.saturating_add(sample.value as u32);
        }
    }

    fn add_activity(&mut self, sample: &Sample<'_>) -> &mut Self {
        // A sum does not depend on the order of the lines.
        let hash = xxh3_64_with_seed(sample.name.as_bytes(), sample.value.to_bits());
        self.activity = self
            .activity
            .wrapping_add(xxh3_64_with_seed(sample.labels.as_bytes(), hash));
        self
    }
}

impl<'a> Sample<'a> {
    /// Reads a line of the [text format](https://prometheus.io/docs/instrumenting/exposition_formats/).
    fn parse(line: &'a str) -> Option<Self> {
        let (name, rest) = line.split_at(line.find(['{', ' '])?);
        let (labels, rest) = match rest.strip_prefix('{') {
            Some(labelled) => labelled.rsplit_once('}')?,
            None => ("", rest),
        };
        // A timestamp can follow the value.
        let text = rest.split_whitespace().next()?;
        let value = text
            .parse()
            .ok()
            .filter(|value: &f64| value.is_finite() && *value >= 0.0)?;
        Some(Self {
            name,
            labels,
            text,
            value,
        })
    }

    fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        label(self.labels, name)?.parse().ok()
    }
}

/// Returns the value of a label in `a="x",b="y"`. Escapes are not decoded.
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

#[cfg(test)]
mod tests;
