//! [`Metrics`] extracts the values that routing needs from an engine's Prometheus metrics.
//!
//! Each [`EngineKind`] interprets the series with its name prefix, and this module aggregates the results per *rank*, a
//! data-parallel replica within one engine. The process start time serves as the *boot ID*, which reveals restarts. If
//! an engine does not report it, the boot ID is [`UNTRACKED`], and the probes infer restarts from the counters.

use std::collections::BTreeMap;

use covey_crdt::id::BootId;
use http::HeaderMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::capacity::{Offload, usable_tokens};
use super::deferral::{AdapterDemand, Deferral};
use super::report::{Hits, Report, Requests};
use super::server_info::several_ranks;
use super::{EngineKind, UNTRACKED};

/// Metrics of an engine with one or several data-parallel ranks.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Identifies the engine process, and changes when it restarts.
    pub boot_id: String,
    pub(super) block_tokens: Option<u32>,
    /// The offloading tier that the page's declarations reveal.
    offload: Offload,
    /// `None` unless the page declares vLLM's adapter gauge, which covers all ranks.
    pub(super) adapter_demand: Option<AdapterDemand>,
    /// Series without a rank label are stored under `None`.
    by_rank: BTreeMap<Option<u16>, RankMetrics>,
}

/// The metrics of one data-parallel rank.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RankMetrics {
    pub(super) capacity_tokens: Option<u64>,
    /// The cache size of an engine that states its block size in a separate series.
    pub(super) capacity_blocks: Option<u64>,
    /// Whether the engine starts only if a request of the full context length fits into this cache.
    pub(super) must_fit_context: bool,
    pub(super) is_prefix_caching_off: bool,
    /// vLLM's `kv_cache_size_tokens`: the cache capacity if every request had the maximum length.
    pub(super) longest_requests_tokens: Option<u64>,
    /// The offloading tiers that the rank reports.
    pub(super) offload: Offload,
    /// Whether the engine's settings show an offloading tier.
    pub(super) is_offloading_configured: bool,
    requests: Option<Requests>,
    pub(super) deferral: Deferral,
    hits: Hits,
    generated_tokens: u64,
    prompt_tokens: u64,
    kv_usage_ppm: Option<u32>,
    pub(super) queried_tokens: Option<u64>,
    preemptions: u64,
    /// The tensor-parallel and pipeline-parallel rank of the process that `requests` is taken from.
    process: Option<(u16, u16)>,
    pub(super) is_awake: Option<bool>,
    pub(super) has_discarded_cache: bool,
    /// A checksum of the series that change while the engine makes progress. Used to detect stalls.
    activity: u64,
    /// Whether `activity` includes a series that changes with every generated token.
    counts_tokens: bool,
}

/// One line: `name{labels} value`.
pub(super) struct Sample<'a> {
    pub(super) name: &'a str,
    labels: &'a str,
    /// The value as it was written.
    text: &'a str,
    pub(super) value: f64,
}

impl Metrics {
    /// Parses a `/metrics` response. Returns `None` if the body is not in the Prometheus text format.
    #[must_use]
    pub fn from_response(headers: &HeaderMap, body: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(body);
        if !is_prometheus_text(&text) {
            return None;
        }
        let mut metrics = Self::parse(&text);

        let boot_id = EngineKind::KNOWN
            .iter()
            .filter_map(|kind| headers.get(kind.boot_id_header?))
            .find_map(|value| value.to_str().ok());
        if let Some(boot_id) = boot_id {
            metrics.set_boot_id(boot_id);
        }

        Some(metrics)
    }

    /// Parses the Prometheus text format, skipping invalid lines.
    pub fn parse(text: &str) -> Self {
        let declared_tier = EngineKind::KNOWN
            .iter()
            .flat_map(|kind| kind.offload_declarations)
            .find(|(declaration, _)| text.contains(declaration))
            .map(|(_, tier)| *tier);

        let mut metrics = Self {
            boot_id: UNTRACKED.to_owned(),
            block_tokens: None,
            offload: declared_tier.unwrap_or_default(),
            // The gauge has no series before the first request.
            adapter_demand: text
                .contains("# TYPE vllm:lora_requests_info")
                .then(AdapterDemand::default),
            by_rank: BTreeMap::new(),
        };

        for sample in text.lines().filter_map(Sample::parse) {
            metrics.add(&sample);
        }

        metrics.convert_blocks();
        metrics.split_capacity();
        metrics.count_deferred();
        metrics
    }

    /// Determines for each rank how many waiting requests are blocked by something other than capacity.
    fn count_deferred(&mut self) {
        for rank in self.by_rank.values_mut() {
            if let Some(requests) = &mut rank.requests {
                requests.deferred = rank.deferral.deferred(self.adapter_demand);
            }
        }
    }

    /// Converts cache sizes from blocks to tokens.
    fn convert_blocks(&mut self) {
        for rank in self.by_rank.values_mut() {
            if let Some((blocks, block_tokens)) = rank.capacity_blocks.zip(self.block_tokens) {
                rank.capacity_tokens = Some(blocks.saturating_mul(block_tokens.into()));
            }
        }
    }

    /// Returns whether the page has nothing that Covey recognizes.
    pub(crate) fn is_empty(&self) -> bool {
        self.boot_id == UNTRACKED && self.block_tokens.is_none() && self.by_rank.is_empty()
    }

    /// Returns the smallest reported size of a cache that must hold the full context length, in tokens.
    pub(crate) fn context_cache_tokens(&self) -> Option<u64> {
        self.ranks(None)
            .filter(|rank| rank.must_fit_context)
            .filter_map(|rank| rank.capacity_tokens)
            .min()
    }

    /// Computes the usable cache size of each vLLM rank. vLLM reports `num_gpu_blocks` summed over all ranks, but
    /// `kv_cache_size_tokens` for a single one. See
    /// <https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/engine/core_client.py>.
    fn split_capacity(&mut self) {
        let ranks = self
            .by_rank
            .values()
            .filter(|rank| rank.longest_requests_tokens.is_some())
            .count() as u64;

        for rank in self.by_rank.values_mut() {
            if let Some(tokens) = rank.longest_requests_tokens {
                let tokens_per_rank = rank.capacity_tokens.unwrap_or_default() / ranks;
                rank.capacity_tokens = Some(usable_tokens(tokens_per_rank, tokens));
            }
        }
    }

    /// Passes a sample to the engine kind whose prefix matches its name.
    fn add(&mut self, sample: &Sample<'_>) {
        if sample.name == "process_start_time_seconds" {
            self.set_boot_id(sample.text);
            return;
        }

        let reader = EngineKind::KNOWN.into_iter().find_map(|kind| {
            let (prefix, read_sample) = kind.metrics?;
            sample
                .name
                .starts_with(prefix)
                .then_some((kind, read_sample))
        });
        let Some((kind, read_sample)) = reader else {
            return;
        };
        read_sample(self, sample);

        if kind.progress.token_counter == Some(sample.name) {
            self.add_activity(sample).counts_tokens = true;
        } else if kind.progress.prefill_series.contains(&sample.name) {
            self.add_activity(sample);
        }
    }

    fn set_boot_id(&mut self, text: &str) {
        if BootId::new(text).is_ok() {
            text.clone_into(&mut self.boot_id);
        }
    }

    /// Adds a request gauge to the selected `field` of the sample's rank.
    pub(super) fn add_requests(
        &mut self,
        sample: &Sample<'_>,
        field: fn(&mut Requests) -> &mut u32,
    ) {
        let process = (
            sample.numeric_label("tp_rank").unwrap_or(0),
            sample.numeric_label("pp_rank").unwrap_or(0),
        );
        let values = self.rank_mut(sample);

        // All processes of a rank run the same requests, and each may report them, so count only the lowest-numbered
        // process. That is not always 0: with data-parallel attention, `tp_rank` counts across all ranks.
        if values
            .process
            .is_none_or(|counted_process| process < counted_process)
        {
            values.process = Some(process);
            values.requests = None;
        }

        if values.process == Some(process) {
            let sum = field(values.requests.get_or_insert_default());
            *sum = sum.saturating_add(sample.value as u32);
        }
    }

    /// Adds a cache hit counter, in tokens, to the selected `field` of the sample's rank.
    pub(super) fn add_hits(&mut self, sample: &Sample<'_>, field: fn(&mut Hits) -> &mut u64) {
        let sum = field(&mut self.rank_mut(sample).hits);
        *sum = sum.saturating_add(sample.value as u64);
    }

    /// Records a counter that grows with every generated token. Each process of a rank may report the same tokens.
    pub(super) fn add_generated_tokens(&mut self, sample: &Sample<'_>) {
        let values = self.rank_mut(sample);
        values.generated_tokens = values.generated_tokens.max(sample.value as u64);
    }

    /// Adds a counter of prompt tokens to the sample's rank.
    pub(super) fn add_prompt_tokens(&mut self, sample: &Sample<'_>) {
        let values = self.rank_mut(sample);
        values.prompt_tokens = values.prompt_tokens.saturating_add(sample.value as u64);
    }

    /// Adds a counter of the tokens that were looked up in the prefix cache to the sample's rank.
    pub(super) fn add_queries(&mut self, sample: &Sample<'_>) {
        let sum = self.rank_mut(sample).queried_tokens.get_or_insert(0);
        *sum = sum.saturating_add(sample.value as u64);
    }

    /// Records a counter of preemptions. Each process of a rank may report the same ones.
    pub(super) fn add_preemptions(&mut self, sample: &Sample<'_>) {
        let values = self.rank_mut(sample);
        values.preemptions = values.preemptions.max(sample.value as u64);
    }

    /// Records a KV usage gauge, which is a fraction. If a rank has several such gauges, the highest one counts.
    pub(super) fn add_kv_usage(&mut self, sample: &Sample<'_>) {
        let usage_ppm = (sample.value.min(1.0) * 1e6).ceil() as u32;
        let values = self.rank_mut(sample);
        values.kv_usage_ppm = values.kv_usage_ppm.max(Some(usage_ppm));
    }

    /// Adds a sample to its rank's activity checksum, and returns that rank's metrics.
    fn add_activity(&mut self, sample: &Sample<'_>) -> &mut RankMetrics {
        let hash = xxh3_64_with_seed(sample.name.as_bytes(), sample.value.to_bits());
        let hash = xxh3_64_with_seed(sample.labels.as_bytes(), hash);

        // Summing the hashes makes the checksum independent of line order.
        let values = self.rank_mut(sample);
        values.activity = values.activity.wrapping_add(hash);
        values
    }

    /// Returns the metrics of the rank in the sample's labels.
    pub(super) fn rank_mut(&mut self, sample: &Sample<'_>) -> &mut RankMetrics {
        let rank = sample
            .numeric_label("engine")
            .or_else(|| sample.numeric_label("dp_rank"));
        self.by_rank.entry(rank).or_default()
    }

    /// Iterates over the metrics of `rank`, or of all ranks for `None`.
    fn ranks(&self, rank: Option<u16>) -> impl Iterator<Item = &RankMetrics> {
        let selected = self
            .by_rank
            .iter()
            .filter(move |(key, _)| rank.is_none() || **key == rank);
        selected.map(|(_, values)| values)
    }

    /// Summarizes the metrics of `rank`, or of all ranks together for `None`.
    pub fn report(&self, rank: Option<u16>) -> Report {
        let capacity_tokens = self
            .ranks(self.capacity_rank(rank))
            .filter_map(|values| values.capacity_tokens)
            .reduce(u64::saturating_add);
        let requests = self
            .ranks(rank)
            .filter_map(|values| values.requests)
            .reduce(sum_requests);
        let queried_tokens = self
            .ranks(rank)
            .filter_map(|values| values.queried_tokens)
            .reduce(u64::saturating_add);
        let any_awake = self.ranks(rank).filter_map(|values| values.is_awake).max();

        let mut hits = Hits::default();
        let mut generated_tokens = 0_u64;
        let mut prompt_tokens = 0_u64;
        let mut kv_usage_ppm = None;
        let mut preemptions = 0_u64;
        let mut activity = 0_u64;
        let mut counts_tokens = false;
        for values in self.ranks(rank) {
            hits = hits.plus(values.hits);
            generated_tokens = generated_tokens.saturating_add(values.generated_tokens);
            prompt_tokens = prompt_tokens.saturating_add(values.prompt_tokens);
            kv_usage_ppm = values.kv_usage_ppm.max(kv_usage_ppm);
            preemptions = preemptions.saturating_add(values.preemptions);
            activity = activity.wrapping_add(values.activity);
            counts_tokens |= values.counts_tokens;
        }

        Report {
            boot_id: self.boot_id.clone(),
            capacity_tokens,
            block_tokens: self.block_tokens,
            requests,
            hits,
            generated_tokens,
            prompt_tokens,
            kv_usage_ppm,
            queried_tokens,
            preemptions,
            is_prefix_caching_off: self
                .ranks(self.capacity_rank(rank))
                .any(|values| values.is_prefix_caching_off),
            engine_ranks: several_ranks(self.by_rank.keys().flatten().count()),
            is_asleep: any_awake == Some(false),
            // Without a per-token counter, an unchanged checksum would not prove a stall.
            progress: counts_tokens.then_some(activity),
        }
    }

    /// Returns the rank whose cache sizes apply to `rank`, which is `None` if the sizes have no rank label.
    fn capacity_rank(&self, rank: Option<u16>) -> Option<u16> {
        if self.lacks_rank_capacity(rank) {
            None
        } else {
            rank
        }
    }

    /// Fills in what a filtered scrape ([`EngineKind::short_metrics`]) omits, using an earlier `full` scrape. Returns
    /// `None` if a new full scrape is needed, because the engine restarted or the filter dropped a required series.
    #[must_use]
    pub fn fill_missing_from(self, full: &Self) -> Option<Self> {
        // The filter omits the adapter gauge, which gains a series for each combination of adapters. Only engine
        // versions that do not report deferred requests need that gauge.
        let reports_deferred = self
            .ranks(None)
            .any(|rank| rank.deferral.reported.is_some());
        if full.adapter_demand.is_some() && self.adapter_demand.is_none() && !reports_deferred {
            return None;
        }

        let has_same_series = self.by_rank.len() == full.by_rank.len()
            && self
                .ranks(None)
                .zip(full.ranks(None))
                .all(|(filtered, full)| filtered.has_same_series(full));
        if self.boot_id != full.boot_id || !has_same_series {
            return None;
        }

        Some(Self {
            offload: full.offload,
            ..self
        })
    }

    /// Returns the offloading tier of one rank, or that of all ranks together for `None`.
    pub fn offload(&self, rank: Option<u16>) -> Offload {
        self.ranks(self.capacity_rank(rank))
            .filter(|values| {
                values.capacity_tokens.is_some()
                    || values.offload != Offload::Absent
                    || values.is_offloading_configured
            })
            .map(|values| values.offload_given(self.offload))
            .reduce(Offload::plus)
            .unwrap_or(self.offload)
    }

    /// Returns whether `rank` discarded its cache to sleep. For `None`, all ranks that report a sleep state must have.
    pub fn has_discarded_cache(&self, rank: Option<u16>) -> bool {
        let states = self.ranks(rank).filter(|values| values.is_awake.is_some());
        states.map(|values| values.has_discarded_cache).min() == Some(true)
    }

    /// Returns whether `rank` falls back to the engine-wide cache size, because no reported size has a rank label.
    pub fn lacks_rank_capacity(&self, rank: Option<u16>) -> bool {
        let ranks_with_capacity = self
            .by_rank
            .iter()
            .filter(|(_, values)| values.capacity_tokens.is_some());
        rank.is_some() && ranks_with_capacity.map(|(rank, _)| *rank).eq([None])
    }
}

impl RankMetrics {
    /// Returns the rank's offloading tier, given the one that the page's declarations reveal.
    fn offload_given(&self, declared: Offload) -> Offload {
        let has_stepped = self.prompt_tokens > 0;
        match declared {
            _ if self.offload != Offload::Absent => self.offload,
            Offload::SizePending if !has_stepped => declared,
            _ if self.is_offloading_configured => Offload::UnknownSize,
            Offload::SizePending => Offload::Absent,
            Offload::Absent | Offload::UnknownSize | Offload::Tokens(_) | Offload::AtLeast(_) => {
                declared
            }
        }
    }

    /// Returns whether both have the same cache size and the same kinds of metrics.
    fn has_same_series(&self, other: &Self) -> bool {
        self.capacity_tokens == other.capacity_tokens
            && self.requests.is_some() == other.requests.is_some()
            && self.is_awake.is_some() == other.is_awake.is_some()
            && self.counts_tokens == other.counts_tokens
    }
}

impl<'a> Sample<'a> {
    /// Parses one line of the [text format](https://prometheus.io/docs/instrumenting/exposition_formats/). Returns
    /// `None` unless the value is finite and non-negative.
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

    /// Parses the value of the label `name` as a number.
    pub(super) fn numeric_label<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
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

/// Returns whether `text` has at least one valid sample, or consists only of comments and blank lines.
fn is_prometheus_text(text: &str) -> bool {
    let mut lines = text
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with('#'))
        .peekable();

    lines.peek().is_none()
        || lines
            .filter_map(Sample::parse)
            .any(|sample| is_metric_name(sample.name))
}

fn is_metric_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_:".contains(&byte))
}

fn sum_requests(sum: Requests, next: Requests) -> Requests {
    Requests {
        running: sum.running.saturating_add(next.running),
        waiting: sum.waiting.saturating_add(next.waiting),
        deferred: sum.deferred.plus(next.deferred),
    }
}

#[cfg(test)]
mod tests;
