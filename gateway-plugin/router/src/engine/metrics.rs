//! [`Metrics`]: the series of an engine that routing uses, from Prometheus text.
//!
//! Each [`EngineKind`] reads the series with its prefix. This file combines them by data-parallel rank.
//! Without the start time of the process, restarts cannot be detected, and the old coverage stays
//! until it expires.

use std::collections::BTreeMap;

use covey_crdt::id::BootId;
use http::HeaderMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::EngineKind;
use super::capacity::{Offload, usable_tokens};
use super::deferral::{AdapterDemand, Deferral};
use crate::fleet::{Hits, Report, Requests};

/// Boot ID of an engine whose restarts cannot be detected.
pub const UNTRACKED: &str = "untracked";

/// Metrics of an engine with one or several data-parallel ranks.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Identifies its process.
    pub boot_id: String,
    pub(super) block_tokens: Option<u32>,
    /// What applies to all ranks.
    pub(super) offload: Offload,
    /// `None` unless the page declares vLLM's adapter gauge, which covers all ranks.
    pub(super) adapter_demand: Option<AdapterDemand>,
    /// `None` is the key of the series that name no rank.
    by_rank: BTreeMap<Option<u16>, Values>,
}

/// The values of one rank.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Values {
    pub(super) capacity_tokens: Option<u64>,
    /// vLLM's `kv_cache_size_tokens`: the tokens of running requests of the maximum length that fit.
    pub(super) longest_requests_tokens: Option<u64>,
    pub(super) offload: Offload,
    requests: Option<Requests>,
    pub(super) deferral: Deferral,
    hits: Hits,
    generated_tokens: u64,
    /// Tensor-parallel and pipeline-parallel rank of the process whose `requests` are counted.
    process: Option<(u16, u16)>,
    pub(super) is_awake: Option<bool>,
    pub(super) has_discarded_cache: bool,
    /// Sum of the hashes of the series that change while the engine computes.
    activity: u64,
    /// Whether one of these series changes with each generated token.
    pub(super) counts_tokens: bool,
}

/// One line: `name{labels} value`.
pub(super) struct Sample<'a> {
    pub(super) name: &'a str,
    labels: &'a str,
    text: &'a str,
    pub(super) value: f64,
}

impl Metrics {
    /// Reads a response. Returns `None` if it has content, but no series.
    #[must_use]
    pub fn of_response(headers: &HeaderMap, body: &[u8]) -> Option<Self> {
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
        let mut metrics = is_valid.then(|| Self::parse(&text))?;
        let of_header = |kind: &&EngineKind| headers.get(kind.boot_id_header?)?.to_str().ok();
        if let Some(text) = EngineKind::KNOWN.iter().find_map(of_header) {
            metrics.set_boot_id(text);
        }
        Some(metrics)
    }

    /// Reads Prometheus text. Lines that cannot be read are skipped.
    pub fn parse(text: &str) -> Self {
        let mut declarations = EngineKind::KNOWN
            .iter()
            .filter_map(|kind| kind.offload_declaration);
        let mut metrics = Self {
            boot_id: UNTRACKED.to_owned(),
            block_tokens: None,
            offload: if declarations.any(|it| text.contains(it)) {
                Offload::UnknownSize
            } else {
                Offload::Absent
            },
            // The gauge has no series before the first request.
            adapter_demand: text
                .contains("# TYPE vllm:lora_requests_info")
                .then(AdapterDemand::default),
            by_rank: BTreeMap::new(),
        };
        text.lines()
            .filter_map(Sample::parse)
            .for_each(|sample| metrics.add(&sample));
        metrics.divide_blocks();
        metrics.count_deferred();
        metrics
    }

    fn count_deferred(&mut self) {
        for rank in self.by_rank.values_mut() {
            if let Some(requests) = &mut rank.requests {
                requests.deferred = rank.deferral.deferred(self.adapter_demand);
            }
        }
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

    fn add(&mut self, sample: &Sample<'_>) {
        let mut readers = EngineKind::KNOWN.iter().filter_map(|kind| kind.metrics);
        if sample.name == "process_start_time_seconds" {
            self.set_boot_id(sample.text);
        } else if let Some((_, read)) = readers.find(|(prefix, _)| sample.name.starts_with(prefix))
        {
            read(self, sample);
        }
    }

    fn set_boot_id(&mut self, text: &str) {
        if BootId::new(text).is_ok() {
            text.clone_into(&mut self.boot_id);
        }
    }

    /// Adds a gauge of requests.
    pub(super) fn add_requests(
        &mut self,
        sample: &Sample<'_>,
        field: fn(&mut Requests) -> &mut u32,
    ) {
        // The processes of a rank compute the same requests, and each can report them. The first is
        // not always number 0: with data-parallel attention, `tp_rank` counts across all ranks.
        let number = |name| sample.number(name).unwrap_or(0);
        let (process, values) = ((number("tp_rank"), number("pp_rank")), self.values(sample));
        if values.process.is_none_or(|counted| process < counted) {
            (values.process, values.requests) = (Some(process), None);
        }
        if values.process == Some(process) {
            let sum = field(values.requests.get_or_insert_default());
            *sum = sum.saturating_add(sample.value as u32);
        }
    }

    /// Adds a counter of cached tokens.
    pub(super) fn add_hits(&mut self, sample: &Sample<'_>, field: fn(&mut Hits) -> &mut u64) {
        let sum = field(&mut self.values(sample).hits);
        *sum = sum.saturating_add(sample.value as u64);
    }

    /// Adds a counter that grows with each computed token. `is_output` tells whether these are generated ones.
    pub(super) fn add_tokens(&mut self, sample: &Sample<'_>, is_output: bool) {
        let values = self.add_activity(sample);
        values.counts_tokens = true;
        // Each process of a rank can report the same tokens.
        values.generated_tokens = values
            .generated_tokens
            .max(u64::from(is_output) * sample.value as u64);
    }

    /// Adds a series that changes while the engine computes. Returns the values of its rank.
    pub(super) fn add_activity(&mut self, sample: &Sample<'_>) -> &mut Values {
        // A sum does not depend on the order of the lines.
        let hash = xxh3_64_with_seed(sample.name.as_bytes(), sample.value.to_bits());
        let hash = xxh3_64_with_seed(sample.labels.as_bytes(), hash);
        let values = self.values(sample);
        values.activity = values.activity.wrapping_add(hash);
        values
    }

    /// Returns the values of the rank that a series names.
    pub(super) fn values(&mut self, sample: &Sample<'_>) -> &mut Values {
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
    pub fn report(&self, rank: Option<u16>) -> Report {
        let values = self.of(rank);
        let sum = |one: Requests, other: Requests| Requests {
            running: one.running.saturating_add(other.running),
            waiting: one.waiting.saturating_add(other.waiting),
            deferred: one.deferred.plus(other.deferred),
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
            hits: values
                .clone()
                .map(|values| values.hits)
                .fold(Hits::default(), Hits::plus),
            generated_tokens: values
                .clone()
                .map(|it| it.generated_tokens)
                .fold(0, u64::saturating_add),
            is_asleep: is_awake == Some(false),
            progress: values
                .clone()
                .any(|values| values.counts_tokens)
                .then_some(activity),
        }
    }

    /// Completes the result of [`EngineKind::short_metrics`] from an earlier whole page. Returns `None` if it is from
    /// another process, or lacks something.
    #[must_use]
    pub fn completed_by(self, whole: &Self) -> Option<Self> {
        // The short page omits the adapter gauge, which gains a series for each combination of adapters. Only versions
        // that do not report deferred requests need it.
        let reports_deferred = self.of(None).any(|rank| rank.deferral.reported.is_some());
        if whole.adapter_demand.is_some() && self.adapter_demand.is_none() && !reports_deferred {
            return None;
        }

        let shape = |it: &Values| {
            (
                it.capacity_tokens,
                it.requests.is_some(),
                it.is_awake.is_some(),
                it.counts_tokens,
            )
        };
        let is_alike =
            self.boot_id == whole.boot_id && self.of(None).map(shape).eq(whole.of(None).map(shape));
        is_alike.then_some(Self {
            offload: whole.offload,
            ..self
        })
    }

    /// Returns the offloading tier of one rank, or that of all ranks together for `None`.
    pub fn offload(&self, rank: Option<u16>) -> Offload {
        let values = self.of(rank.filter(|_| !self.is_shared(rank)));
        values.fold(self.offload, |sum, values| sum.plus(values.offload))
    }

    /// Returns whether a rank sleeps and has discarded its cache.
    pub fn has_discarded_cache(&self, rank: Option<u16>) -> bool {
        let states = self.of(rank).filter(|values| values.is_awake.is_some());
        states.map(|values| values.has_discarded_cache).min() == Some(true)
    }

    /// Returns whether a rank gets the cache size of all ranks, because no size names a rank.
    pub fn is_shared(&self, rank: Option<u16>) -> bool {
        let with_size = self
            .by_rank
            .iter()
            .filter(|(_, values)| values.capacity_tokens.is_some());
        rank.is_some() && with_size.map(|(rank, _)| *rank).eq([None])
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

    pub(super) fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.label(name)?.parse().ok()
    }

    /// Returns the value of a label. Escapes are not decoded.
    pub(super) fn label(&self, name: &str) -> Option<&'a str> {
        let mut rest = self.labels;
        loop {
            let (key, after) = rest.split_once("=\"")?;
            let (value, after) = after.split_once('"')?;
            if key.trim_start_matches([',', ' ']) == name {
                return Some(value);
            }
            rest = after;
        }
    }
}

#[cfg(test)]
mod tests;
