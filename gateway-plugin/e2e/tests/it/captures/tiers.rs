//! Captures of engines with a tier in host memory.

use std::collections::BTreeMap;

use super::*;

const BLOCK_TOKENS: usize = 32;

/// Returns a request for each prefix that an engine has stored, to be sent after its last event, and the sum of their
/// tokens in host memory. The real captures have no requests, so this reads their decoded events without the code of
/// Covey.
fn requests_after(capture: &str) -> (Vec<Value>, usize) {
    let (batches, mut copies) = (lines(capture), BTreeMap::<(u64, bool), i32>::new());
    // The hashes and the tokens from the start of a prompt up to each block, and its salt.
    let mut prefixes = BTreeMap::<u64, (Vec<u64>, Vec<Value>, Value)>::new();
    for event in batches
        .iter()
        .flat_map(|batch| batch["payload"][1].as_array().expect("events"))
    {
        let (is_stored, is_device) = (event["type"] == "BlockStored", event["medium"] == "GPU");
        if event["type"] == "AllBlocksCleared" {
            copies.retain(|(_, is_device), _| !is_device);
        }
        let hashes = event["block_hashes"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_u64);
        let parent = event["parent_block_hash"].as_u64();
        let mut prefix = parent
            .and_then(|parent| prefixes.get(&parent).cloned())
            .unwrap_or_else(|| (Vec::new(), Vec::new(), event["extra_keys"][0][0].clone()));
        for (nth, hash) in hashes.enumerate() {
            *copies.entry((hash, is_device)).or_default() += if is_stored { 1 } else { -1 };
            if is_stored && is_device {
                let tokens = event["token_ids"].as_array().expect("tokens");
                prefix.0.push(hash);
                prefix
                    .1
                    .extend_from_slice(&tokens[nth * BLOCK_TOKENS..][..BLOCK_TOKENS]);
                prefixes.insert(hash, prefix.clone());
            }
        }
    }
    let has = |hash: u64, is_device| copies.get(&(hash, is_device)) > Some(&0);
    let time = batches
        .last()
        .and_then(|batch| batch["t"].as_f64())
        .expect("a time")
        + 1.0;
    let mut host_tokens = 0;
    let request = |(hashes, mut tokens, salt): (Vec<u64>, Vec<Value>, Value)| {
        // The engine continues the prefix on the device with blocks of the host.
        let device = hashes.iter().take_while(|hash| has(**hash, true)).count();
        let host = hashes[device..]
            .iter()
            .take_while(|hash| has(**hash, false))
            .count();
        host_tokens += host * BLOCK_TOKENS;
        tokens.push(json!(0));
        json!({"t": time, "prompt_token_ids": tokens, "cache_salt": salt, "cached": (device + host) * BLOCK_TOKENS})
    };
    let requests = prefixes.into_values().map(request).collect();
    (requests, host_tokens)
}

#[test]
fn default_and_self_describing_events_of_a_real_engine_predict_its_host_blocks() {
    for capture in [
        "offload_default.events.jsonl.gz",
        "offload_self.events.jsonl.gz",
    ] {
        let (requests, host_tokens) = requests_after(capture);
        let file = write(&requests);
        let report = check_exact(capture, &["--requests", name(&file)], requests.len(), &[]);
        assert!(host_tokens > 10_000, "{capture}: {host_tokens}");
        assert_eq!(report["host_tokens"], host_tokens, "{capture}");
    }
}

#[test]
fn hits_in_host_memory_are_exact() {
    for layout in [
        "full16_host",
        "full16_host_kept",
        "full16_host_self",
        "full16_host32",
        "full32_window32_host",
        "full32_window32_host_self",
        "full32_mamba32_host",
        "full32_mamba32_host_vllm_0.36",
    ] {
        let (report, differences) = stream(layout);
        assert!(
            differences.is_empty() && report["state"] == "exact",
            "{layout}: {report}"
        );
        assert!(
            report["host_tokens"].as_u64() > Some(1_000),
            "{layout}: {report}"
        );
    }
}

#[test]
fn self_describing_events_of_larger_host_blocks_cost_at_most_one_block() {
    let (_, mut differences) = stream("full16_host32_self");
    differences.sort_unstable();
    // The last one is the second request after the reset, whose event does not show that host memory was cleared, too.
    assert_eq!(differences, [16, 16, 16, 16, 16, 128]);
}
