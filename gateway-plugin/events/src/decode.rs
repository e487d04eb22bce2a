//! Decodes messages of vLLM (arrays up to version 0.23, maps from 0.24), SGLang and TensorRT-LLM.
//!
//! Unknown fields are ignored. An event that cannot be read is counted and does not affect the others. A decoded
//! message takes at most 12 times the memory of the message, because all lengths are checked first.
//!
//! The structures are those of [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_events.py)
//! and [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/disaggregation/kv_events.py).

use std::num::NonZeroU64;

use covey_crdt::lane::{LaneKind, Tier};
use xxhash_rust::xxh3::Xxh3;

use super::Malformed;
use super::event::{Event, ExtraKey, Removed, Stored};
use super::msgpack::{Cursor, Value};

/// Size of the smallest event that is kept, a removal without blocks.
const EVENT_BYTES_MIN: usize = 15;
/// Maximum number of tokens in a block. Hybrid models have blocks of some thousand tokens.
const BLOCK_TOKENS_MAX: u32 = 1 << 16;

/// Values of the field `ownership` whose blocks the engine can load: the secondary tiers of
/// [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/kv_offload/tiering/kvcr/manager.py). The engine's
/// own blocks have no owner.
const OWNERS: [&str; 1] = ["kvcr"];

/// Names of the fields of `BlockStored`, in the order of the array form. Later fields exist only in maps.
const FIELDS: [&str; 11] = [
    "block_hashes",
    "parent_block_hash",
    "token_ids",
    "block_size",
    "lora_id",
    "medium",
    "lora_name",
    "extra_keys",
    "group_idx",
    "kv_cache_spec_kind",
    "kv_cache_spec_sliding_window",
];
/// Fields of `BlockRemoved` in the order of the array form, as positions in [`FIELDS`].
const REMOVED: [usize; 3] = [0, 5, 8];

/// Values of [`FIELDS`]. A missing field is nil.
type Fields<'a> = [Cursor<'a>; FIELDS.len()];

/// A decoded message.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoded {
    /// Time of the message by the engine's clock, in seconds since 1970.
    pub ts: f64,
    /// Data-parallel rank of the engine, if reported.
    pub rank: Option<u32>,
    /// Events of supported types.
    pub events: Vec<Event>,
    /// Number of events of other types, or of an unknown owner.
    pub unknown: u64,
    /// Number of events that could not be read.
    pub refused: u64,
    /// Whether the message ended early or became invalid. `events` contains the events before.
    pub is_broken: bool,
}

/// Decodes the payload of a message.
#[must_use]
pub fn decode(payload: &[u8]) -> Decoded {
    let mut decoded = Decoded::default();
    decoded.is_broken = read(payload, &mut decoded).is_err();
    decoded
}

fn read(payload: &[u8], decoded: &mut Decoded) -> Result<(), Malformed> {
    let mut cursor = Cursor::new(payload);
    let Value::Array(items @ 2..) = cursor.next()? else {
        return Err(Malformed);
    };
    let ts = cursor.value()?.next()?;
    decoded.ts = if let Value::Float(ts) = ts {
        ts
    } else {
        integer(ts).unwrap_or_default().into()
    };
    let Value::Array(count) = cursor.next()? else {
        return Err(Malformed);
    };
    decoded
        .events
        .reserve_exact(count.min(cursor.remaining() / EVENT_BYTES_MIN));
    for _ in 0..count {
        match event(cursor.value()?) {
            Ok(Event::Unknown) => decoded.unknown += 1,
            Ok(event) => decoded.events.push(event),
            Err(Malformed) => decoded.refused += 1,
        }
    }
    if items > 2 {
        decoded.rank = integer(cursor.value()?.next()?);
    }
    Ok(())
}

fn event(mut cursor: Cursor<'_>) -> Result<Event, Malformed> {
    let (mut kind, mut fields) = (None, [Cursor::NIL; FIELDS.len()]);
    let (mut salt, mut owner) = (Cursor::NIL, Cursor::NIL);
    let value = cursor.next()?;
    if let Value::Array(1..) = value {
        kind = text(cursor.next()?);
        for nth in 0.. {
            if cursor.remaining() == 0 {
                break;
            }
            let field = cursor.value()?;
            let at = if kind == Some("BlockRemoved") {
                REMOVED.get(nth).copied()
            } else {
                Some(nth)
            };
            if let Some(slot) = at.and_then(|at| fields.get_mut(at)) {
                *slot = field;
            }
        }
    } else if let Value::Map(_) = value {
        while cursor.remaining() > 0 {
            let name = text(cursor.next()?).ok_or(Malformed)?;
            let mut field = cursor.value()?;
            match name {
                "type" => kind = text(field.next()?),
                "cache_salt" => salt = field,
                "ownership" => owner = field,
                _ => {
                    if let Some(at) = FIELDS.iter().position(|known| *known == name) {
                        fields[at] = field;
                    }
                }
            }
        }
    }
    // The removals of another owner would remove the engine's own copies of the same blocks.
    let owner = owner.next()?;
    if owner != Value::Nil && !text(owner).is_some_and(|name| OWNERS.contains(&name)) {
        return Ok(Event::Unknown);
    }
    match kind.ok_or(Malformed)? {
        "BlockStored" => stored(fields, salt).map(Box::new).map(Event::Stored),
        "BlockRemoved" => {
            let [hashes, _, _, _, _, medium, _, _, group, ..] = fields;
            let (hashes, medium) = (list(hashes, hash)?, tier(optional(medium, text)?));
            Ok(Event::Removed(Removed {
                hashes,
                medium,
                group: optional(group, integer)?.unwrap_or_default(),
            }))
        }
        "AllBlocksCleared" => Ok(Event::Cleared),
        _ => Ok(Event::Unknown),
    }
}

fn stored(fields: Fields<'_>, salt: Cursor<'_>) -> Result<Stored, Malformed> {
    let [
        hashes,
        parent,
        tokens,
        block_size,
        _,
        medium,
        lora,
        extra,
        group,
        kind,
        window,
    ] = fields;
    let parent = optional(parent, hash)?;
    let medium = tier(optional(medium, text)?);
    // By default, vLLM reports an offloaded block by its hash alone.
    let block_tokens_min = u32::from(medium == Tier::Device);
    let block_tokens = optional(block_size, integer)?
        .filter(|tokens| (block_tokens_min..=BLOCK_TOKENS_MAX).contains(tokens));
    let (lora, old_salt) = lora_or_salt(lora)?;
    let salt = optional(salt, text)?.map(ExtraKey::salt).or(old_salt);
    let mut extra = extra_keys(extra, lora.as_deref())?;
    if parent.is_none() && salt.is_some() {
        // SGLang repeats the salt in every event of a prompt. It is part of the first block only.
        extra = vec![salt];
    }
    Ok(Stored {
        hashes: list(hashes, hash)?,
        parent,
        tokens: token_ids(tokens)?,
        block_tokens: block_tokens.ok_or(Malformed)?,
        lora,
        medium,
        extra,
        group: optional(group, integer)?.unwrap_or_default(),
        kind: optional(kind, text)?.and_then(lane_kind),
        window_tokens: optional(window, integer)?.unwrap_or_default(),
    })
}

/// Returns the kind for a value of vLLM's
/// [`KVCacheSpecKind`](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/kv_cache_interface.py).
fn lane_kind(name: &str) -> Option<LaneKind> {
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

fn text(value: Value<'_>) -> Option<&str> {
    if let Value::Text(text) = value {
        Some(text)
    } else {
        None
    }
}

fn integer(value: Value<'_>) -> Option<u32> {
    if let Value::Int(number) = value {
        u32::try_from(number).ok()
    } else {
        None
    }
}

/// Returns the hash of a block as 64 bits: an integer, or the last eight bytes, as engines shorten it.
fn hash(value: Value<'_>) -> Option<u64> {
    if let Value::Int(hash) = value {
        return Some(hash);
    }
    let Value::Bin(bytes) = value else {
        return None;
    };
    bytes.last_chunk().map(|last| u64::from_be_bytes(*last))
}

fn tier(medium: Option<&str>) -> Tier {
    match medium.map(str::to_ascii_uppercase).as_deref() {
        None | Some("GPU" | "HBM" | "DEVICE") => Tier::Device,
        Some(name) if name.starts_with("CPU") => Tier::Host,
        Some(_) => Tier::Storage,
    }
}

fn optional<'a, T>(
    mut cursor: Cursor<'a>,
    read: impl Fn(Value<'a>) -> Option<T>,
) -> Result<Option<T>, Malformed> {
    let value = cursor.next()?;
    if value == Value::Nil {
        Ok(None)
    } else {
        read(value).map(Some).ok_or(Malformed)
    }
}

fn list<'a, T>(
    mut cursor: Cursor<'a>,
    read: impl Fn(Value<'a>) -> Option<T>,
) -> Result<Vec<T>, Malformed> {
    let Value::Array(count) = cursor.next()? else {
        return Err(Malformed);
    };
    let mut list = Vec::with_capacity(count);
    for _ in 0..count {
        list.push(read(cursor.next()?).ok_or(Malformed)?);
    }
    Ok(list)
}

/// Reads token ids. With speculative decoding by EAGLE, SGLang reports each token with its successor.
fn token_ids(mut cursor: Cursor<'_>) -> Result<Vec<u32>, Malformed> {
    let Value::Array(count) = cursor.next()? else {
        return Err(Malformed);
    };
    let mut tokens = Vec::with_capacity(count);
    for _ in 0..count {
        let mut token = cursor.value()?;
        let value = token.next()?;
        let value = if value == Value::Array(2) {
            token.next()?
        } else {
            value
        };
        tokens.push(integer(value).ok_or(Malformed)?);
    }
    Ok(tokens)
}

/// Reads the field `lora_name`. In the array form, SGLang writes a map with the cache salt in its place.
fn lora_or_salt(field: Cursor<'_>) -> Result<(Option<String>, Option<ExtraKey>), Malformed> {
    let mut cursor = field;
    let Value::Map(_) = cursor.next()? else {
        return Ok((optional(field, text)?.map(str::to_owned), None));
    };
    let mut salt = None;
    while cursor.remaining() > 0 {
        let name = text(cursor.next()?).ok_or(Malformed)?;
        let value = cursor.value()?.next()?;
        if name == "cache_salt" {
            salt = text(value).map(ExtraKey::salt);
        }
    }
    Ok((None, salt))
}

/// Reads the extra keys of the blocks. The list is empty if no block has one.
fn extra_keys(
    mut cursor: Cursor<'_>,
    lora: Option<&str>,
) -> Result<Vec<Option<ExtraKey>>, Malformed> {
    let value = cursor.next()?;
    let Value::Array(count) = value else {
        return if value == Value::Nil {
            Ok(Vec::new())
        } else {
            Err(Malformed)
        };
    };
    let mut keys = Vec::with_capacity(count);
    for _ in 0..count {
        keys.push(ExtraKey::read(cursor.value()?, lora)?);
    }
    Ok(if keys.iter().all(Option::is_none) {
        Vec::new()
    } else {
        keys
    })
}

impl ExtraKey {
    /// Returns the key of a block that depends on a cache salt only.
    #[must_use]
    pub fn salt(salt: &str) -> Self {
        Self(covey_crdt::scope::salt_key(salt))
    }

    /// Reads a list of values of any type. Equal values result in equal keys, independent of their encoding.
    fn read(mut cursor: Cursor<'_>, lora: Option<&str>) -> Result<Option<Self>, Malformed> {
        if !matches!(cursor.next()?, Value::Nil | Value::Array(_)) {
            return Err(Malformed);
        }
        // vLLM repeats the adapter as the first key of each block. Here, the adapter starts its own chain.
        let mut rest = cursor;
        if lora.is_some() && rest.next().ok().and_then(text) == lora {
            cursor = rest;
        }
        if cursor.remaining() == 0 {
            return Ok(None);
        }
        let mut state = Xxh3::new();
        while cursor.remaining() > 0 {
            match cursor.next()? {
                Value::Nil => update(&mut state, b'n', &[]),
                Value::Bool(is) => update(&mut state, b'b', &[u8::from(is)]),
                Value::Int(number) => update(&mut state, b'i', &number.to_be_bytes()),
                Value::Float(number) => update(&mut state, b'f', &number.to_bits().to_be_bytes()),
                Value::Text(text) => update(&mut state, b't', text.as_bytes()),
                Value::Bin(bytes) => update(&mut state, b'x', bytes),
                Value::Array(items) => update(&mut state, b'a', &(items as u64).to_be_bytes()),
                Value::Map(pairs) => update(&mut state, b'm', &(pairs as u64).to_be_bytes()),
                Value::Ext => return Err(Malformed),
            }
        }
        Ok(Some(Self::digest(&state)))
    }

    fn digest(state: &Xxh3) -> Self {
        Self(NonZeroU64::new(state.digest()).unwrap_or(NonZeroU64::MIN))
    }
}

fn update(state: &mut Xxh3, kind: u8, bytes: &[u8]) {
    state.update(&[kind]);
    state.update(&(bytes.len() as u64).to_be_bytes());
    state.update(bytes);
}

#[cfg(test)]
mod tests;
