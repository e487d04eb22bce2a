//! Decodes the MessagePack KV event batches that vLLM, SGLang and TensorRT-LLM publish.
//!
//! A message is an array of a timestamp, a list of events and an optional data-parallel rank. Each event is either an
//! array of positional fields (vLLM up to 0.23) or a map of named fields (vLLM 0.24 and later).
//!
//! Unknown fields are ignored. An invalid event is counted and skipped without affecting the others. All lengths are
//! checked before allocating, so a decoded message takes at most 12 times as much memory as its encoding.
//!
//! The schemas are defined in [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_events.py)
//! and [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/disaggregation/kv_events.py).

use std::num::NonZeroU64;

use covey_crdt::lane::{LaneKind, Tier};
use xxhash_rust::xxh3::Xxh3;

use super::Malformed;
use super::event::{Event, ExtraKey, Removed, Stored};
use super::msgpack::{Cursor, Value};

/// The encoded size of the smallest supported event, which is a removal without blocks.
const EVENT_BYTES_MIN: usize = 15;
/// The maximum block size in tokens. Hybrid models use blocks of several thousand tokens.
const BLOCK_TOKENS_MAX: u32 = 1 << 16;

/// The `ownership` values whose blocks the engine can load, namely [vLLM's secondary
/// tiers](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/kv_offload/tiering/kvcr/manager.py). Blocks that
/// the engine manages itself have no owner.
const SUPPORTED_OWNERS: [&str; 1] = ["kvcr"];

/// An event's type and its still undecoded fields, which are named as in vLLM. A missing field reads as nil.
#[derive(Default)]
struct RawEvent<'a> {
    type_name: Option<&'a str>,
    block_hashes: Cursor<'a>,
    parent_block_hash: Cursor<'a>,
    token_ids: Cursor<'a>,
    block_size: Cursor<'a>,
    /// Unused, but occupies a position in the array encoding.
    lora_id: Cursor<'a>,
    medium: Cursor<'a>,
    lora_name: Cursor<'a>,
    extra_keys: Cursor<'a>,
    group_idx: Cursor<'a>,
    kv_cache_spec_kind: Cursor<'a>,
    kv_cache_spec_sliding_window: Cursor<'a>,
    cache_salt: Cursor<'a>,
    ownership: Cursor<'a>,
}

impl<'a> RawEvent<'a> {
    /// Reads the items of an array-encoded event: the type name, followed by that type's fields in a fixed order.
    fn read_array(&mut self, mut items: Cursor<'a>) -> Result<(), Malformed> {
        self.type_name = as_text(items.next()?);
        let fields: &mut [&mut Cursor<'a>] = if self.type_name == Some("BlockRemoved") {
            &mut [
                &mut self.block_hashes,
                &mut self.medium,
                &mut self.group_idx,
            ]
        } else {
            &mut [
                &mut self.block_hashes,
                &mut self.parent_block_hash,
                &mut self.token_ids,
                &mut self.block_size,
                &mut self.lora_id,
                &mut self.medium,
                &mut self.lora_name,
                &mut self.extra_keys,
                &mut self.group_idx,
                &mut self.kv_cache_spec_kind,
                &mut self.kv_cache_spec_sliding_window,
            ]
        };

        // The number of items depends on the engine version. Missing fields stay nil, and extra items are ignored.
        let mut fields = fields.iter_mut();
        while items.remaining() > 0 {
            let item = items.take_value()?;
            if let Some(field) = fields.next() {
                **field = item;
            }
        }
        Ok(())
    }

    /// Reads the entries of a map-encoded event, ignoring unknown keys.
    fn read_map(&mut self, mut entries: Cursor<'a>) -> Result<(), Malformed> {
        while entries.remaining() > 0 {
            let key = as_text(entries.next()?).ok_or(Malformed)?;
            let mut value = entries.take_value()?;

            match key {
                "type" => self.type_name = as_text(value.next()?),
                "block_hashes" => self.block_hashes = value,
                "parent_block_hash" => self.parent_block_hash = value,
                "token_ids" => self.token_ids = value,
                "block_size" => self.block_size = value,
                "medium" => self.medium = value,
                "lora_name" => self.lora_name = value,
                "extra_keys" => self.extra_keys = value,
                "group_idx" => self.group_idx = value,
                "kv_cache_spec_kind" => self.kv_cache_spec_kind = value,
                "kv_cache_spec_sliding_window" => self.kv_cache_spec_sliding_window = value,
                "cache_salt" => self.cache_salt = value,
                "ownership" => self.ownership = value,
                _ => {}
            }
        }
        Ok(())
    }
}

/// A decoded message.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoded {
    /// When the engine created the message, in Unix seconds according to its clock.
    pub ts: f64,
    /// The engine's data-parallel rank, if reported.
    pub rank: Option<u32>,
    /// Events of supported types.
    pub events: Vec<Event>,
    /// The number of events that were skipped because their type or owner is unknown.
    pub unknown: u64,
    /// The number of events that were skipped because they are invalid.
    pub refused: u64,
    /// Whether the message is truncated or corrupt. If so, `events` contains the events before the error.
    pub is_broken: bool,
}

/// Decodes a message's payload. Problems are reported in the result, along with whatever could be decoded.
#[must_use]
pub fn decode(payload: &[u8]) -> Decoded {
    let mut decoded = Decoded::default();
    decoded.is_broken = read_message(payload, &mut decoded).is_err();
    decoded
}

/// Reads a `[timestamp, events, rank]` message into `decoded`. On error, `decoded` keeps the events read so far.
fn read_message(payload: &[u8], decoded: &mut Decoded) -> Result<(), Malformed> {
    let mut cursor = Cursor::new(payload);
    let Value::Array(field_count @ 2..) = cursor.next()? else {
        return Err(Malformed);
    };

    let timestamp = cursor.take_value()?.next()?;
    decoded.ts = if let Value::Float(seconds) = timestamp {
        seconds
    } else {
        as_u32(timestamp).unwrap_or_default().into()
    };

    let Value::Array(event_count) = cursor.next()? else {
        return Err(Malformed);
    };
    // The count is untrusted, so allocate only for as many events as the remaining bytes can hold.
    let events_max = cursor.remaining() / EVENT_BYTES_MIN;
    decoded.events.reserve_exact(event_count.min(events_max));
    for _ in 0..event_count {
        match read_event(cursor.take_value()?) {
            Ok(Event::Unknown) => decoded.unknown += 1,
            Ok(event) => decoded.events.push(event),
            Err(Malformed) => decoded.refused += 1,
        }
    }

    if field_count > 2 {
        decoded.rank = as_u32(cursor.take_value()?.next()?);
    }
    Ok(())
}

/// Decodes one event in either encoding. `cursor` must span exactly that event.
fn read_event(mut cursor: Cursor<'_>) -> Result<Event, Malformed> {
    let mut raw = RawEvent::default();
    let header = cursor.next()?;
    if let Value::Array(1..) = header {
        raw.read_array(cursor)?;
    } else if let Value::Map(_) = header {
        raw.read_map(cursor)?;
    } else {
        return Err(Malformed);
    }

    // Skip events from unknown owners. Their removals would be mistaken for evictions of the engine's copies.
    let owner = raw.ownership.next()?;
    let is_supported_owner =
        owner == Value::Nil || as_text(owner).is_some_and(|name| SUPPORTED_OWNERS.contains(&name));
    if !is_supported_owner {
        return Ok(Event::Unknown);
    }

    match raw.type_name.ok_or(Malformed)? {
        "BlockStored" => Ok(Event::Stored(Box::new(read_stored(&raw)?))),
        "BlockRemoved" => Ok(Event::Removed(Removed {
            hashes: read_list(raw.block_hashes, as_block_hash)?,
            medium: parse_tier(read_optional(raw.medium, as_text)?),
            group: read_optional(raw.group_idx, as_u32)?.unwrap_or_default(),
        })),
        "AllBlocksCleared" => Ok(Event::Cleared),
        _ => Ok(Event::Unknown),
    }
}

/// Decodes and validates the fields of a `BlockStored` event.
fn read_stored(raw: &RawEvent<'_>) -> Result<Stored, Malformed> {
    let parent = read_optional(raw.parent_block_hash, as_block_hash)?;
    let medium = parse_tier(read_optional(raw.medium, as_text)?);

    // A block size of 0 is valid only for offloaded blocks, which vLLM reports by hash alone by default.
    let block_tokens = read_optional(raw.block_size, as_u32)?.ok_or(Malformed)?;
    if block_tokens > BLOCK_TOKENS_MAX || (block_tokens == 0 && medium == Tier::Device) {
        return Err(Malformed);
    }

    let (lora, embedded_salt) = read_lora_or_salt(raw.lora_name)?;
    let salt = read_optional(raw.cache_salt, as_text)?
        .map(ExtraKey::salt)
        .or(embedded_salt);
    let mut extra = read_extra_keys(raw.extra_keys, lora.as_deref())?;
    if parent.is_none() && salt.is_some() {
        // SGLang repeats the cache salt in every event for a prompt, but it applies only to the prompt's first block.
        extra = vec![salt];
    }

    Ok(Stored {
        hashes: read_list(raw.block_hashes, as_block_hash)?,
        parent,
        tokens: read_token_ids(raw.token_ids)?,
        block_tokens,
        lora,
        medium,
        extra,
        group: read_optional(raw.group_idx, as_u32)?.unwrap_or_default(),
        kind: read_optional(raw.kv_cache_spec_kind, as_text)?.and_then(parse_lane_kind),
        window_tokens: read_optional(raw.kv_cache_spec_sliding_window, as_u32)?.unwrap_or_default(),
    })
}

/// Parses vLLM's [`KVCacheSpecKind`](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/kv_cache_interface.py).
/// Returns `None` if the kind should be treated as not reported.
fn parse_lane_kind(name: &str) -> Option<LaneKind> {
    Some(match name {
        "full_attention" | "sink_full_attention" | "mla_attention" => LaneKind::Full,
        "sliding_window" | "sliding_window_mla" => LaneKind::SlidingWindow,
        "chunked_local_attention" => LaneKind::ChunkedLocal,
        "mamba" => LaneKind::Recurrent,
        // Older versions report this for a group whose layers have different variants of full attention.
        "unknown" => return None,
        _ => LaneKind::UNKNOWN,
    })
}

fn as_text(value: Value<'_>) -> Option<&str> {
    if let Value::Text(text) = value {
        Some(text)
    } else {
        None
    }
}

fn as_u32(value: Value<'_>) -> Option<u32> {
    if let Value::Int(number) = value {
        u32::try_from(number).ok()
    } else {
        None
    }
}

/// Converts a block hash to 64 bits. A binary hash is truncated to its last eight bytes, as the engines do when they
/// report integers.
fn as_block_hash(value: Value<'_>) -> Option<u64> {
    if let Value::Int(hash) = value {
        return Some(hash);
    }
    let Value::Bin(bytes) = value else {
        return None;
    };
    bytes.last_chunk().map(|last| u64::from_be_bytes(*last))
}

/// Maps an event's `medium` to a memory tier. The default is device memory, and unrecognized values count as storage.
fn parse_tier(medium: Option<&str>) -> Tier {
    match medium.map(str::to_ascii_uppercase).as_deref() {
        None | Some("GPU" | "HBM" | "DEVICE") => Tier::Device,
        Some(name) if name.starts_with("CPU") => Tier::Host,
        Some(_) => Tier::Storage,
    }
}

/// Reads a field that may be nil. Fails if it has a value that `convert` rejects.
fn read_optional<'a, T>(
    mut cursor: Cursor<'a>,
    convert: impl Fn(Value<'a>) -> Option<T>,
) -> Result<Option<T>, Malformed> {
    let value = cursor.next()?;
    if value == Value::Nil {
        Ok(None)
    } else {
        convert(value).map(Some).ok_or(Malformed)
    }
}

/// Reads an array of scalars. Fails if `convert` rejects any item.
fn read_list<'a, T>(
    mut cursor: Cursor<'a>,
    convert: impl Fn(Value<'a>) -> Option<T>,
) -> Result<Vec<T>, Malformed> {
    let Value::Array(count) = cursor.next()? else {
        return Err(Malformed);
    };
    let mut list = Vec::with_capacity(count);
    for _ in 0..count {
        list.push(convert(cursor.next()?).ok_or(Malformed)?);
    }
    Ok(list)
}

/// Reads an array of token IDs.
fn read_token_ids(mut cursor: Cursor<'_>) -> Result<Vec<u32>, Malformed> {
    let Value::Array(count) = cursor.next()? else {
        return Err(Malformed);
    };

    let mut tokens = Vec::with_capacity(count);
    for _ in 0..count {
        let mut item = cursor.take_value()?;
        let mut token = item.next()?;

        // With EAGLE speculative decoding, SGLang reports `[token, next_token]` pairs. Keep the first of each.
        if token == Value::Array(2) {
            token = item.next()?;
        }
        tokens.push(as_u32(token).ok_or(Malformed)?);
    }
    Ok(tokens)
}

/// Reads the `lora_name` field, and returns the adapter name and the cache salt. At most one of them is set: in the
/// array encoding, SGLang uses this position for a map that contains the salt.
fn read_lora_or_salt(field: Cursor<'_>) -> Result<(Option<String>, Option<ExtraKey>), Malformed> {
    let mut cursor = field;
    let Value::Map(_) = cursor.next()? else {
        let lora = read_optional(field, as_text)?;
        return Ok((lora.map(str::to_owned), None));
    };

    let mut salt = None;
    while cursor.remaining() > 0 {
        let key = as_text(cursor.next()?).ok_or(Malformed)?;
        let value = cursor.take_value()?.next()?;
        if key == "cache_salt" {
            salt = as_text(value).map(ExtraKey::salt);
        }
    }
    Ok((None, salt))
}

/// Reads the `extra_keys` field, which lists each block's hash inputs other than tokens, such as a cache salt or an
/// image hash. Returns one entry per block, or an empty list if no block has any.
fn read_extra_keys(
    mut cursor: Cursor<'_>,
    lora: Option<&str>,
) -> Result<Vec<Option<ExtraKey>>, Malformed> {
    let header = cursor.next()?;
    if header == Value::Nil {
        return Ok(Vec::new());
    }
    let Value::Array(count) = header else {
        return Err(Malformed);
    };

    let mut keys = Vec::with_capacity(count);
    for _ in 0..count {
        keys.push(ExtraKey::decode(cursor.take_value()?, lora)?);
    }

    if keys.iter().all(Option::is_none) {
        return Ok(Vec::new());
    }
    Ok(keys)
}

impl ExtraKey {
    /// Returns the key for a block whose only extra input is a cache salt.
    #[must_use]
    pub fn salt(salt: &str) -> Self {
        Self(covey_crdt::scope::salt_key(salt))
    }

    /// Hashes one block's list of extra inputs into a key, or returns `None` if the block has none.
    ///
    /// The inputs can have any type. They are hashed after decoding, so different MessagePack encodings of the same
    /// values produce the same key.
    fn decode(mut cursor: Cursor<'_>, lora: Option<&str>) -> Result<Option<Self>, Malformed> {
        if !matches!(cursor.next()?, Value::Nil | Value::Array(_)) {
            return Err(Malformed);
        }

        // vLLM repeats the LoRA adapter as every block's first input. Skip it, because Covey already accounts for the
        // adapter at the start of the hash chain.
        let mut lookahead = cursor;
        if lora.is_some() && lookahead.next().ok().and_then(as_text) == lora {
            cursor = lookahead;
        }
        if cursor.remaining() == 0 {
            return Ok(None);
        }

        let hasher = &mut Xxh3::new();
        while cursor.remaining() > 0 {
            match cursor.next()? {
                Value::Nil => hash_tagged(hasher, b'n', &[]),
                Value::Bool(flag) => hash_tagged(hasher, b'b', &[u8::from(flag)]),
                Value::Int(number) => hash_tagged(hasher, b'i', &number.to_be_bytes()),
                Value::Float(number) => hash_tagged(hasher, b'f', &number.to_bits().to_be_bytes()),
                Value::Text(text) => hash_tagged(hasher, b't', text.as_bytes()),
                Value::Bin(bytes) => hash_tagged(hasher, b'x', bytes),
                Value::Array(items) => hash_tagged(hasher, b'a', &(items as u64).to_be_bytes()),
                Value::Map(pairs) => hash_tagged(hasher, b'm', &(pairs as u64).to_be_bytes()),
                Value::Ext => return Err(Malformed),
            }
        }

        let key = NonZeroU64::new(hasher.digest()).unwrap_or(NonZeroU64::MIN);
        Ok(Some(Self(key)))
    }
}

/// Hashes a value together with its type tag and length, so that the boundaries between values are unambiguous.
fn hash_tagged(hasher: &mut Xxh3, type_tag: u8, bytes: &[u8]) {
    hasher.update(&[type_tag]);
    hasher.update(&(bytes.len() as u64).to_be_bytes());
    hasher.update(bytes);
}

#[cfg(test)]
mod tests;
