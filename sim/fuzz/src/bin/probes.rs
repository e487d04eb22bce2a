//! Fuzzes the parsers for the pages that a gateway fetches from engines: metrics, model lists and KV event sources.

#![no_main]

use covey::internal::fuzzing::read_page;
use covey_fuzz::{MEMORY_BYTES_MAX, with_memory_limit, write_seeds};
use libfuzzer_sys::fuzz_target;

const SEEDS: [&str; 5] = [
    r#"# HELP process_start_time_seconds Start time
process_start_time_seconds 1.76e+09
vllm:cache_config_info{block_size="16",engine="0",num_gpu_blocks="100"} 1.0
vllm:num_requests_running{engine="0",model_name="a\"}b"} 2.0
vllm:num_requests_waiting{engine="1"} NaN 1760000000
vllm:engine_sleep_state{engine="0",sleep_state="awake"} 0
vllm:generation_tokens_total{engine="0"} 7
"#,
    r#"sglang:page_size 1
sglang:max_total_num_tokens{dp_rank="0",tp_rank="1",pp_rank="0"} 1000
sglang:num_running_reqs{dp_rank="0",tp_rank="1",priority=""} 3
sglang:num_queue_reqs{dp_rank="1",tp_rank="2"} +Inf
"#,
    r#"{"data":[{"id":"m","root":"r","owned_by":"vllm","max_model_len":4096},{"id":"a","root":"/a","parent":"m"}]}"#,
    r#"{"0":{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5557","replay_endpoint":"tcp://*:5558","topic":"kv"}}"#,
    r#"{"max_total_num_tokens":1000,"dp_size":2,"page_size":1,"kv_events":{"publisher":"zmq","endpoint_host":"*",
"endpoint_port_base":5557,"topic":"kv","block_size":1,"dp_size":2}}"#,
];

fuzz_target!(init: write_seeds(SEEDS), |page: &[u8]| {
    with_memory_limit(MEMORY_BYTES_MAX, || read_page(page));
});
