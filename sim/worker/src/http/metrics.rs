//! The `/metrics` page: vLLM's metrics in the Prometheus text format, with one series per data-parallel rank.

use std::fmt::Write as _;

use covey_engine::{EngineConfig, Stats};

use super::models::Models;
use super::ranks::Ranks;

/// A metric whose value comes from an engine's [`Stats`].
struct Metric {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
    value: fn(&Stats) -> f64,
}

const METRICS: [Metric; 12] = [
    Metric {
        name: "vllm:num_requests_running",
        kind: "gauge",
        help: "Number of running requests.",
        value: |stats| stats.running as f64,
    },
    Metric {
        name: "vllm:num_requests_waiting",
        kind: "gauge",
        help: "Number of waiting requests.",
        value: |stats| stats.waiting as f64,
    },
    Metric {
        name: "vllm:kv_cache_usage_perc",
        kind: "gauge",
        help: "Fraction of KV blocks in use, 0 to 1.",
        value: Stats::kv_usage,
    },
    Metric {
        name: "vllm:num_preemptions_total",
        kind: "counter",
        help: "Number of preemptions.",
        value: |stats| stats.preempted as f64,
    },
    Metric {
        name: "vllm:prompt_tokens_total",
        kind: "counter",
        help: "Computed prompt tokens.",
        value: |stats| stats.prompt_tokens as f64,
    },
    Metric {
        name: "vllm:generation_tokens_total",
        kind: "counter",
        help: "Generated tokens.",
        value: |stats| stats.generated_tokens as f64,
    },
    Metric {
        name: "vllm:prefix_cache_queries_total",
        kind: "counter",
        help: "Prompt tokens that were looked up in the prefix cache.",
        value: |stats| stats.queried_tokens as f64,
    },
    Metric {
        name: "vllm:prefix_cache_hits_total",
        kind: "counter",
        help: "Prompt tokens that were in the prefix cache.",
        value: |stats| stats.hit_tokens as f64,
    },
    Metric {
        name: "vllm:external_prefix_cache_hits_total",
        kind: "counter",
        help: "Prompt tokens that were loaded from host memory or the external store.",
        value: |stats| stats.external_hit_tokens as f64,
    },
    Metric {
        name: "vllm:prompt_tokens_cached_total",
        kind: "counter",
        help: "Cached prompt tokens, both local and external.",
        value: |stats| (stats.hit_tokens + stats.external_hit_tokens) as f64,
    },
    Metric {
        name: "vllm:request_success_total",
        kind: "counter",
        help: "Completed requests.",
        value: |stats| stats.finished as f64,
    },
    Metric {
        name: "covey_sim_requests_cancelled_total",
        kind: "counter",
        help: "Requests cancelled because the client disconnected.",
        value: |stats| stats.cancelled as f64,
    },
];

/// Renders the whole page. `reported_cache_tokens` overrides the advertised cache size.
pub(super) fn render(
    ranks: &Ranks,
    models: &Models,
    reported_cache_tokens: Option<u64>,
    is_awake: bool,
) -> String {
    let first_rank = ranks.first();
    let mut page = Page {
        text: String::new(),
        model: escape_label(&models.base),
        rank_stats: ranks.all().iter().map(|driver| driver.stats()).collect(),
    };

    for metric in &METRICS {
        // Token counters stand still while a test holds the clock, and gateways would mistake that for a hung engine.
        if first_rank.has_manual_clock() && metric.name.ends_with("_tokens_total") {
            continue;
        }
        page.write_metric(metric);
    }

    let mut advertised = first_rank.config().clone();
    advertised.cache_tokens = reported_cache_tokens.unwrap_or(advertised.cache_tokens);

    page.write_sleep_state(is_awake);
    page.write_cache_config(&advertised, models.context_tokens);
    page.write_start_time(first_rank.started_unix_s());
    page.text
}

/// A page under construction. Writing to a `String` cannot fail, so the methods ignore write errors.
struct Page {
    text: String,
    /// The model name, escaped for use as a label value.
    model: String,
    rank_stats: Vec<Stats>,
}

impl Page {
    fn write_header(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn write_metric(&mut self, metric: &Metric) {
        self.write_header(metric.name, metric.kind, metric.help);

        for (rank, stats) in self.rank_stats.iter().enumerate() {
            let labels = format!(r#"engine="{rank}",model_name="{}""#, self.model);
            let value = (metric.value)(stats);
            let _ = writeln!(self.text, "{}{{{labels}}} {value:?}", metric.name);
        }
    }

    /// Writes one series per sleep state and rank.
    fn write_sleep_state(&mut self, is_awake: bool) {
        let name = "vllm:engine_sleep_state";
        self.write_header(name, "gauge", "1 for the current state.");

        let model = &self.model;
        for (state, is_current) in [("awake", is_awake), ("weights_offloaded", !is_awake)] {
            for rank in 0..self.rank_stats.len() {
                let labels =
                    format!(r#"engine="{rank}",model_name="{model}",sleep_state="{state}""#);
                let _ = writeln!(self.text, "{name}{{{labels}}} {}.0", u8::from(is_current));
            }
        }
    }

    /// Writes the info metric from whose labels gateways learn the block size and cache capacity.
    fn write_cache_config(&mut self, config: &EngineConfig, context_tokens: u64) {
        let name = "vllm:cache_config_info";
        self.write_header(name, "gauge", "KV cache size.");

        // A hybrid model mixes attention kinds, so its capacity in tokens does not follow from its block count.
        let mut capacity_label = String::new();
        let mut ranks_per_series = 1;
        if config.is_hybrid() {
            let tokens = hybrid_capacity_tokens(config, context_tokens);
            capacity_label = format!(r#"kv_cache_size_tokens="{tokens}","#);
            // vLLM versions that have this label report the blocks of all ranks in every series.
            ranks_per_series = self.rank_stats.len();
        }

        let settings = format!(
            r#"block_size="{}",cache_dtype="auto",enable_prefix_caching="True""#,
            config.block_tokens
        );
        let blocks = config.blocks() as usize * ranks_per_series;
        for rank in 0..self.rank_stats.len() {
            let labels =
                format!(r#"{settings},engine="{rank}",{capacity_label}num_gpu_blocks="{blocks}""#);
            let _ = writeln!(self.text, "{name}{{{labels}}} 1.0");
        }
    }

    fn write_start_time(&mut self, unix_s: f64) {
        let name = "process_start_time_seconds";
        self.write_header(name, "gauge", "Process start time in Unix seconds.");
        let _ = writeln!(self.text, "{name} {unix_s:.3}");
    }
}

fn escape_label(value: &str) -> String {
    value
        .replace('\\', r"\\")
        .replace('"', r#"\""#)
        .replace('\n', r"\n")
}

/// Returns how many tokens fit into a hybrid model's cache if every request uses the full context length. See
/// `get_kv_cache_capacity` in <https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_utils.py>.
fn hybrid_capacity_tokens(config: &EngineConfig, context_tokens: u64) -> u64 {
    let blocks_per_request = config.request_blocks_max(context_tokens).max(1);
    let requests = f64::from(config.blocks()) / blocks_per_request as f64;
    (requests * context_tokens as f64) as u64
}
