//! Metrics in the formats of vLLM and SGLang.

use super::*;
use crate::engine::report::Deferred;

const VLLM: &str = "# HELP process_start_time_seconds Start time.\n\
        # TYPE process_start_time_seconds gauge\n\
        process_start_time_seconds 1.76440000123e+09\n\
        vllm:cache_config_info{block_size=\"16\",cache_dtype=\"auto\",engine=\"0\",num_gpu_blocks=\"7500\",x=\"None\"} 1.0\n\
        vllm:num_requests_running{engine=\"0\"} 3.0\n";

#[test]
fn metrics_of_vllm_contain_start_time_and_capacity() {
    let expected = Report {
        boot_id: "1.76440000123e+09".to_owned(),
        capacity_tokens: Some(120_000),
        requests: Some(Requests {
            running: 3,
            waiting: 0,
            deferred: Default::default(),
        }),
        block_tokens: Some(16),
        ..Report::default()
    };
    assert_eq!(Metrics::parse(VLLM).report(None), expected);
}

#[test]
fn each_rank_has_its_own_capacity_or_else_that_of_all_ranks() {
    let two = format!(
        "{VLLM}vllm:cache_config_info{{block_size=\"16\",engine=\"1\",num_gpu_blocks=\"100\"}} 1.0\n"
    );
    let metrics = Metrics::parse(&two);
    let capacity = |rank| metrics.report(rank).capacity_tokens;
    assert_eq!(
        [None, Some(0), Some(1), Some(2)].map(capacity),
        [Some(121_600), Some(120_000), Some(1_600), None]
    );
    assert!(!metrics.lacks_rank_capacity(Some(0)));
    let whole =
        Metrics::parse("vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"100\"} 1.0\n");
    assert_eq!(
        (
            whole.report(Some(3)).capacity_tokens,
            whole.lacks_rank_capacity(Some(3))
        ),
        (Some(1_600), true)
    );
    assert!(!whole.lacks_rank_capacity(None));
}

#[test]
fn the_blocks_of_vllm_are_the_sum_of_all_ranks_and_can_be_sharded() {
    let series = |rank| {
        format!(
            "vllm:cache_config_info{{block_size=\"16\",effective_attention_block_size=\"32\",engine=\"{rank}\",\
             kv_cache_size_tokens=\"3200\",num_gpu_blocks=\"200\"}} 1.0\n"
        )
    };
    let metrics = Metrics::parse(&[0, 1].map(series).concat());
    let capacity = |rank| metrics.report(rank).capacity_tokens;
    assert_eq!([Some(1), None].map(capacity), [Some(3_200), Some(6_400)]);
}

#[test]
fn other_text_is_an_untracked_engine_of_unknown_capacity() {
    for text in [
        "",
        "<html>",
        "vllm:cache_config_info{block_size=\"16\"",
        "process_start_time_seconds\n",
    ] {
        let expected = Report {
            boot_id: UNTRACKED.to_owned(),
            ..Report::default()
        };
        assert_eq!(
            (
                Metrics::parse(text).report(None),
                Metrics::parse(text).report(Some(1))
            ),
            (expected.clone(), expected),
            "{text:?}"
        );
    }
    let unknown = "vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"None\"} 1.0\n";
    assert_eq!(Metrics::parse(unknown).report(None).capacity_tokens, None);
}

#[test]
fn running_and_waiting_requests_are_counted_by_rank() {
    let total = |text: &str, rank| {
        Metrics::parse(text)
            .report(rank)
            .requests
            .map(Requests::all)
    };
    let vllm = format!(
        "{VLLM}vllm:num_requests_waiting{{engine=\"0\"}} 4.0\nvllm:num_requests_running{{engine=\"1\"}} 2\n\
             vllm:num_requests_waiting_by_reason{{engine=\"0\",reason=\"capacity\"}} 4.0\n"
    );
    assert_eq!(
        [None, Some(0), Some(1), Some(2)].map(|rank| total(&vllm, rank)),
        [Some(9), Some(7), Some(2), None]
    );
    assert_eq!(
        Metrics::parse(&vllm).report(Some(0)).requests,
        Some(Requests {
            running: 3,
            waiting: 4,
            deferred: Default::default(),
        })
    );
    let sglang =
        "sglang:num_running_reqs{dp_rank=\"0\"} 5.0\nsglang:num_queue_reqs{dp_rank=\"0\"} 6.0\n";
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
fn sglang_reports_its_capacity_once_for_each_rank() {
    let metrics = Metrics::parse(
        "sglang:max_total_num_tokens{tp_rank=\"0\",dp_rank=\"0\"} 5000.0\n\
         sglang:max_total_num_tokens{tp_rank=\"1\",dp_rank=\"0\"} 5000.0\n\
         sglang:max_total_num_tokens{tp_rank=\"2\",dp_rank=\"1\"} 4000.0\n\
         sglang:max_total_num_tokens_swa{tp_rank=\"2\",dp_rank=\"1\"} 7.0\n\
         sglang:num_queue_reqs{tp_rank=\"2\",dp_rank=\"1\"} 3.0\n\
         sglang:page_size{tp_rank=\"0\",dp_rank=\"0\"} 64.0\n",
    );
    let capacities = [Some(0), Some(1), None].map(|rank| metrics.report(rank).capacity_tokens);
    assert_eq!(capacities, [Some(5_000), Some(4_000), Some(9_000)]);
    let second = metrics.report(Some(1));
    assert_eq!(
        (second.block_tokens, second.requests.map(Requests::all)),
        (Some(64), Some(3))
    );
}

#[test]
fn only_some_levels_of_sleep_discard_the_cache() {
    let state = |values: [u8; 3]| {
        let line = |(state, value)| {
            format!("vllm:engine_sleep_state{{engine=\"0\",sleep_state=\"{state}\"}} {value}.0\n")
        };
        let lines = ["awake", "weights_offloaded", "discard_all"]
            .into_iter()
            .zip(values)
            .map(line);
        let metrics = Metrics::parse(&lines.collect::<String>());
        (
            metrics.report(None).is_asleep,
            metrics.has_discarded_cache(None),
        )
    };
    assert_eq!(state([1, 0, 0]), (false, false));
    assert_eq!(state([0, 0, 0]), (true, false));
    assert_eq!([state([0, 1, 0]), state([0, 0, 1])], [(true, true); 2]);
}

#[test]
fn progress_changes_only_with_series_that_show_computation() {
    let progress = |text: &str, rank| Metrics::parse(text).report(rank).progress;
    let moves = |name: &str, rank| {
        let of =
            |value| format!("vllm:generation_tokens_total{{engine=\"0\"}} 1e+06\n{name} {value}\n");
        progress(&of(0.25), rank) != progress(&of(0.5), rank)
    };
    assert!(
        moves("vllm:kv_cache_usage_perc{engine=\"0\"}", Some(0)),
        "a chunked prefill"
    );
    assert!(moves("vllm:prompt_tokens_total{engine=\"1\"}", None));
    assert!(
        !moves("vllm:prompt_tokens_total{engine=\"1\"}", Some(0)),
        "another rank"
    );
    for name in [
        "vllm:num_requests_waiting",
        "vllm:prompt_tokens_created",
        "process_cpu_seconds_total",
    ] {
        assert!(!moves(name, None), "{name}");
    }
    assert_eq!(
        progress("sglang:generation_tokens_total 9\n", None),
        None,
        "it grows at the end of requests"
    );
    assert_eq!(
        progress("llamacpp:n_decode_total 9\n", None),
        None,
        "it grows at the end of a batch"
    );
    assert!(progress("sglang:realtime_tokens_total{mode=\"decode\"} 9\n", None).is_some());
}

#[test]
fn a_gauge_with_a_total_and_its_parts_counts_once() {
    let series =
        |(priority, value)| format!("sglang:num_queue_reqs{{priority=\"{priority}\"}} {value}\n");
    let metrics = Metrics::parse(&[("1", 2), ("", 5), ("7", 3)].map(series).concat());
    assert_eq!(metrics.report(None).requests.map(Requests::all), Some(5));
}

fn deferred(page: &str, rank: Option<u16>) -> Deferred {
    let report = Metrics::parse(page).report(rank);
    report.requests.expect("request gauges").deferred
}

#[test]
fn deferred_requests_are_counted_by_rank_and_exclude_kv_transfers() {
    let page = r#"
vllm:num_requests_waiting{engine="0"} 12
vllm:num_requests_waiting{engine="1"} 1
vllm:num_requests_waiting_by_reason{engine="0",reason="deferred"} 7
vllm:num_requests_waiting_by_reason{engine="0",reason="capacity"} 5
vllm:num_requests_waiting_by_reason{engine="1",reason="deferred"} 1
vllm:num_requests_kv_fetch_by_stage{engine="0",stage="waiting_to_start"} 5
vllm:num_requests_kv_fetch_by_stage{engine="0",stage="in_progress"} 2
vllm:num_requests_kv_fetch_by_stage{engine="0",stage="completed_waiting"} 1
vllm:lora_requests_info{max_lora="1",running_lora_adapters="x",waiting_lora_adapters="y"} 100
"#;
    assert_eq!(deferred(page, Some(0)), Deferred::Exactly(4));
    assert_eq!(deferred(page, None), Deferred::Exactly(5));
}

#[test]
fn an_adapter_conflict_that_has_ended_defers_nothing() {
    let page = r#"
vllm:num_requests_waiting 4
vllm:lora_requests_info{max_lora="1",running_lora_adapters="x",waiting_lora_adapters=""} 200
vllm:lora_requests_info{max_lora="1",running_lora_adapters="x",waiting_lora_adapters="y"} 100
"#;
    assert_eq!(deferred(page, None), Deferred::Exactly(0));
    assert_eq!(
        deferred(&page.replace("100", "300"), None),
        Deferred::AtAdapterLimit
    );
}

#[test]
fn sglang_defers_nothing_while_it_has_a_free_adapter_slot() {
    let page =
        "sglang:num_queue_reqs 4\nsglang:lora_pool_slots_total 8\nsglang:lora_pool_slots_used";
    assert_eq!(deferred(&format!("{page} 6"), None), Deferred::Exactly(0));
    assert_eq!(
        deferred(&format!("{page} 7"), None),
        Deferred::AtAdapterLimit
    );
}
