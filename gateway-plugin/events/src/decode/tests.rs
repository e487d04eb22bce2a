//! Messages in the formats of all engines, damaged messages, and the memory that they take.

use std::sync::LazyLock;

use covey_crdt::hash::HashKey;
use covey_crdt::id::ModelName;
use rmp_serde::to_vec;
use serde_json::{Value as Json, json};

use super::super::EngineCache;
use super::*;

/// Returns the payloads of messages that were recorded with vLLM.
fn real_payloads() -> Vec<Vec<u8>> {
    let payload = |line| {
        let line: Json = serde_json::from_str(line).expect("JSON");
        let hex = line["frames_hex"][2].as_str().expect("a payload");
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("a byte");
        (0..hex.len()).step_by(2).map(byte).collect()
    };
    let capture = include_str!("../../../tests/captures/llama_bs32_sha256cbor.events.jsonl");
    capture.lines().map(payload).collect()
}

fn batch(events: Json) -> Vec<u8> {
    to_vec(&json!([1.5, events, 3])).expect("plain data")
}

fn only(events: Json) -> Event {
    let decoded = decode(&batch(json!([events])));
    assert!(decoded.refused == 0 && !decoded.is_broken, "{decoded:?}");
    decoded.events.into_iter().next().expect("one event")
}

#[test]
fn arrays_and_maps_are_equivalent() {
    let array = only(json!([
        "BlockStored",
        [1, 2],
        9,
        [5, 6, 7, 8],
        2,
        null,
        "GPU",
        "ad",
        [null, ["s"]],
        0,
        "full_attention"
    ]));
    let map = only(json!({
        "later_field": {"deep": [1, [2]]}, "kv_cache_spec_kind": "full_attention", "extra_keys": [null, ["s"]],
        "lora_name": "ad", "medium": "GPU", "block_size": 2, "token_ids": [5, 6, 7, 8], "type": "BlockStored",
        "parent_block_hash": 9, "block_hashes": [1, 2], "lora_id": null, "group_idx": 0
    }));
    assert_eq!(array, map);
    let Event::Stored(stored) = array else {
        panic!("{array:?}")
    };
    assert_eq!(
        (stored.hashes.as_slice(), stored.parent, stored.block_tokens),
        (&[1, 2][..], Some(9), 2)
    );
    assert_eq!(stored.extra, [None, Some(ExtraKey::salt("s"))]);
    assert_eq!(
        (stored.lora.as_deref(), stored.medium, stored.kind),
        (Some("ad"), Tier::Device, Some(LaneKind::Full))
    );
}

#[test]
fn missing_and_additional_fields_are_accepted() {
    let short = only(json!(["BlockStored", [1], null, [5, 6], 2]));
    let long = only(json!([
        "BlockStored",
        [1],
        null,
        [5, 6],
        2,
        null,
        null,
        null,
        null,
        null,
        null,
        null,
        "LOCAL",
        null,
        "x",
        []
    ]));
    assert_eq!(short, long);
    assert_eq!(only(json!(["AllBlocksCleared"])), Event::Cleared);
    assert_eq!(only(json!({"type": "AllBlocksCleared"})), Event::Cleared);
    assert_eq!(
        only(json!(["BlockRemoved", [7], "CPU_TIER1"])),
        Event::Removed(Removed {
            hashes: vec![7],
            medium: Tier::Host,
            group: 0
        })
    );
}

#[test]
fn an_invalid_event_does_not_affect_the_others() {
    let decoded = decode(&batch(json!([
        ["BlockStored", [1], null, [[5, 6, 7], [6, 7]], 2],
        ["BlockStored", [1], null, ["text"], 2],
        ["BlockStored", [1], null, [5, 6], 0],
        {"no": "type"},
        17,
        ["BlockStored", "not a list", null, [5, 6], 2],
        ["BlockTeleported", 1, 2],
        ["BlockRemoved", [3]],
    ])));
    assert_eq!(
        decoded.events,
        [Event::Removed(Removed {
            hashes: vec![3],
            medium: Tier::Device,
            group: 0
        })]
    );
    assert_eq!(
        (decoded.unknown, decoded.is_broken, decoded.rank),
        (1, false, Some(3))
    );
    assert_eq!(decoded.refused, 6);
}

#[test]
fn the_pairs_of_speculative_decoding_are_tokens_with_their_successors() {
    let Event::Stored(stored) = only(json!(["BlockStored", [1], null, [[5, 6], [6, 7]], 2])) else {
        panic!("a store")
    };
    assert_eq!(stored.tokens, [5, 6]);
}

#[test]
fn hashes_can_be_integers_or_bytes() {
    let hashes = |hashes: Json| match only(json!(["BlockRemoved", hashes])) {
        Event::Removed(removed) => removed.hashes,
        Event::Stored(_) | Event::Cleared | Event::Unknown => panic!("a removal"),
    };
    assert_eq!(hashes(json!([u64::MAX, -1, 5])), [u64::MAX, u64::MAX, 5]);
    let digest: Vec<u8> = (0..32).collect();
    let bytes =
        to_vec(&(0.0, [("BlockRemoved", [serde_bytes::Bytes::new(&digest)])])).expect("plain data");
    let decoded = decode(&bytes);
    let expected = u64::from_be_bytes([24, 25, 26, 27, 28, 29, 30, 31]);
    let Some(Event::Removed(removed)) = decoded.events.first() else {
        panic!("{decoded:?}")
    };
    assert_eq!(
        removed.hashes,
        [expected],
        "the last eight bytes, as engines shorten them"
    );
}

#[test]
fn the_salt_of_sglang_is_in_the_field_of_the_adapter() {
    let Event::Stored(stored) = only(
        json!(["BlockStored", [1], null, [5, 6], 2, null, "GPU", {"cache_salt": "t", "session_id": "x"}]),
    ) else {
        panic!("a store")
    };
    assert_eq!(
        (stored.extra.as_slice(), stored.lora),
        (&[Some(ExtraKey::salt("t"))][..], None)
    );
}

#[test]
fn events_of_an_unknown_owner_are_skipped_and_counted() {
    let removed =
        |owner: Json| json!({"type": "BlockRemoved", "block_hashes": [1], "ownership": owner});
    let stored = json!({
        "type": "BlockStored", "block_hashes": [1], "token_ids": [5], "block_size": 1, "ownership": "other",
    });
    let owners = [Json::Null, "kvcr".into(), "other".into(), 7.into()];
    let decoded = decode(&batch(
        owners.map(removed).into_iter().chain([stored]).collect(),
    ));
    assert_eq!(
        (decoded.events.len(), decoded.unknown, decoded.refused),
        (2, 3, 0)
    );
}

#[test]
fn events_before_the_end_of_a_cut_message_are_read() {
    let whole = batch(json!([["BlockRemoved", [1]], ["BlockRemoved", [2]]]));
    for cut in 0..whole.len() {
        let decoded = decode(&whole[..cut]);
        assert!(decoded.is_broken, "{cut}");
        assert!(decoded.events.len() <= 2);
    }
    assert_eq!(decode(&whole).events.len(), 2);
    let events = |cut: usize| decode(&whole[..cut]).events.len();
    assert!(
        (0..whole.len()).any(|cut| events(cut) == 1),
        "the first event survives the loss of the second"
    );
}

#[test]
fn a_message_of_vllm_0_33_is_read() {
    // An event of vLLM is a map with a 16-bit length, also if it is short.
    let mut bytes = vec![
        0x93, 0xcb, 0x3f, 0xf8, 0, 0, 0, 0, 0, 0, 0x91, 0xde, 0, 1, 0xa4,
    ];
    bytes.extend_from_slice(b"type");
    bytes.push(0xb0);
    bytes.extend_from_slice(b"AllBlocksCleared");
    bytes.push(0);
    let decoded = decode(&bytes);
    assert_eq!(
        (decoded.ts, decoded.rank, decoded.events, decoded.is_broken),
        (1.5, Some(0), vec![Event::Cleared], false)
    );
}

/// Memory that a decoded message takes, in bytes.
fn allocated(decoded: &Decoded) -> usize {
    let event = |event: &Event| match event {
        Event::Stored(stored) => {
            size_of::<Stored>()
                + stored.hashes.capacity() * size_of::<u64>()
                + stored.tokens.capacity() * size_of::<u32>()
                + stored.extra.capacity() * size_of::<Option<ExtraKey>>()
                + stored.lora.as_ref().map_or(0, String::capacity)
        }
        Event::Removed(removed) => removed.hashes.capacity() * size_of::<u64>(),
        Event::Cleared | Event::Unknown => 0,
    };
    decoded.events.capacity() * size_of::<Event>() + decoded.events.iter().map(event).sum::<usize>()
}

#[test]
fn dense_messages_take_a_bounded_amount_of_memory() {
    for event in [
        json!(["BlockRemoved", []]),
        json!(["BlockStored", [1], null, [], 1]),
        json!(["BlockStored", [], null, [], 1]),
        json!([
            "BlockStored",
            [],
            null,
            [],
            1,
            null,
            null,
            null,
            [null, [1]]
        ]),
        json!(["AllBlocksCleared"]),
    ] {
        let bytes = batch(Json::Array(vec![event.clone(); 70_000]));
        let decoded = decode(&bytes);
        assert_eq!(decoded.events.len(), 70_000, "{event}");
        assert!(
            allocated(&decoded) <= 12 * bytes.len(),
            "{} for {} of {event}",
            allocated(&decoded),
            bytes.len()
        );
    }
    // Lengths that are larger than the message.
    let claims = [
        &b"\x92\x00\xdd\x00\x00\x75\x30\x92\xacBlockRemoved\xdd\x00\x00\xea\x60"[..],
        &[1; 59_999],
    ]
    .concat();
    let decoded = decode(&claims);
    assert!(decoded.is_broken && allocated(&decoded) <= 12 * claims.len());
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(2_000))]

    /// Damaged, cut and combined messages of real engines.
    #[test]
    fn damaged_messages_cause_no_panic_and_take_a_bounded_amount_of_memory(
        (first, second) in (0..25_usize, 0..25_usize),
        flips in proptest::collection::vec((0..2_000_usize, 0..=255_u8), 0..12),
        cut in 0..2_000_usize,
        noise in proptest::collection::vec(0..=255_u8, 0..200),
    ) {
        static PAYLOADS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(real_payloads);
        let mut bytes = PAYLOADS[first].clone();
        for (at, byte) in flips {
            let at = at % bytes.len();
            bytes[at] = byte;
        }
        if cut < bytes.len() {
            bytes.truncate(cut);
            bytes.extend_from_slice(&PAYLOADS[second][cut.min(PAYLOADS[second].len())..]);
        }
        let model = ModelName::new("m").expect("a name");
        let mut cache = EngineCache::new(model, HashKey::ZERO, None);
        for bytes in [&bytes, &noise] {
            let decoded = decode(bytes);
            proptest::prop_assert!(allocated(&decoded) <= 12 * bytes.len(), "{} of {}", allocated(&decoded), bytes.len());
            let _ = cache.apply(&decoded.events);
        }
    }
}
