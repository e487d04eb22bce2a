//! Encodes KV event batches in the MessagePack format of vLLM 0.24 and later.
//!
//! Field order and optional fields match vLLM exactly. The tests compare the output with captured bytes.

use covey_crdt::lane::Tier;
use rmp::encode::{self, ByteBuf};

use crate::{Group, KvEvent, KvOffloaded, KvStored};

/// [`ByteBuf`]'s error type is uninhabited, so this message never appears.
const INFALLIBLE: &str = "writing to memory cannot fail";
const FULL_ATTENTION: &str = "full_attention";
/// Number of fields that [`Encoder::common_store_fields`] writes.
const COMMON_STORE_FIELDS: u32 = 8;

/// Encodes a batch with a zero timestamp, for data-parallel rank 0.
pub fn vllm(block_tokens: u32, events: &[KvEvent]) -> Vec<u8> {
    encode(0.0, 0, block_tokens, events)
}

/// Encodes a batch as `[timestamp, events, rank]`. `unix_s` is the engine's wall clock, and `rank` is its data-parallel
/// rank.
pub fn encode(unix_s: f64, rank: u32, block_tokens: u32, events: &[KvEvent]) -> Vec<u8> {
    let mut encoder = Encoder(ByteBuf::new());
    encoder.array(3);
    encode::write_f64(&mut encoder.0, unix_s).expect(INFALLIBLE);

    encoder.array(events.len());
    for event in events {
        encoder.event(event, block_tokens);
    }

    encoder.number(u64::from(rank));
    encoder.0.into_vec()
}

/// Returns vLLM's name for a memory tier.
pub const fn medium(tier: Tier) -> &'static str {
    match tier {
        Tier::Device => "GPU",
        Tier::Host => "CPU",
        Tier::Storage => "STORAGE",
    }
}

/// The values that every `BlockStored` event starts with.
struct StoreFields<'a> {
    hashes: &'a [u64],
    parent: Option<u64>,
    tokens: &'a [u32],
    block_tokens: u32,
    tier: Tier,
}

/// A MessagePack writer that uses the shortest encoding for each integer, like vLLM's serializer msgspec.
struct Encoder(ByteBuf);

impl Encoder {
    /// Writes an event as a map whose `type` field identifies the variant.
    fn event(&mut self, event: &KvEvent, block_tokens: u32) {
        match event {
            KvEvent::Stored(stored) => self.stored(stored, block_tokens),
            KvEvent::Offloaded(offloaded) => self.offloaded(offloaded, block_tokens),
            KvEvent::Removed(removed) => {
                self.map(4);
                self.key("type").text("BlockRemoved");
                self.key("block_hashes").numbers(&removed.hashes);
                self.key("medium").text(medium(removed.tier));
                self.key("group_idx").number(u64::from(removed.group));
            }
            KvEvent::Cleared => {
                self.map(1);
                self.key("type").text("AllBlocksCleared");
            }
        }
    }

    /// Writes a `BlockStored` event for blocks on the device.
    fn stored(&mut self, stored: &KvStored, block_tokens: u32) {
        let (kind, window_tokens) = match stored.kind {
            Group::Full => (FULL_ATTENTION, None),
            Group::Sliding { window_tokens } => ("sliding_window", Some(window_tokens)),
            Group::Recurrent => ("mamba", None),
        };
        let has_hashes = !stored.hashes.is_empty();

        // The group's index and kind are always present. The extra keys and the window size are optional.
        let optional_fields = u32::from(has_hashes) + u32::from(window_tokens.is_some());
        self.map(COMMON_STORE_FIELDS + 2 + optional_fields);
        self.common_store_fields(&StoreFields {
            hashes: &stored.hashes,
            parent: stored.parent,
            tokens: &stored.tokens,
            block_tokens,
            tier: Tier::Device,
        });

        if has_hashes {
            self.extra_keys(stored);
        }
        self.key("group_idx").number(u64::from(stored.group));
        self.key("kv_cache_spec_kind").text(kind);
        if let Some(tokens) = window_tokens {
            self.key("kv_cache_spec_sliding_window")
                .number(u64::from(tokens));
        }
    }

    /// Writes each block's additional hash inputs. Only a prompt's first block can have one: the cache salt.
    fn extra_keys(&mut self, stored: &KvStored) {
        self.key("extra_keys").array(stored.hashes.len());

        for index in 0..stored.hashes.len() {
            let starts_prompt = index == 0 && stored.parent.is_none();
            if starts_prompt && let Some(salt) = &stored.salt {
                self.array(1);
                self.text(salt);
            } else {
                self.nil();
            }
        }
    }

    /// Writes a `BlockStored` event for a block in host memory. Unless the event describes the block's content, vLLM
    /// sends empty placeholders for the parent, the tokens and the block size.
    fn offloaded(&mut self, offloaded: &KvOffloaded, block_tokens: u32) {
        let mut fields = StoreFields {
            hashes: &[offloaded.hash],
            parent: None,
            tokens: &[],
            block_tokens: 0,
            tier: Tier::Host,
        };
        if let Some(description) = &offloaded.description {
            fields.parent = description.parent;
            fields.tokens = &description.tokens;
            fields.block_tokens = block_tokens;
        }

        // The group's index is always present, and its kind is optional.
        let has_kind = offloaded.description.is_some();
        self.map(COMMON_STORE_FIELDS + 1 + u32::from(has_kind));
        self.common_store_fields(&fields);
        self.key("group_idx").number(u64::from(offloaded.group));
        if has_kind {
            self.key("kv_cache_spec_kind").text(FULL_ATTENTION);
        }
    }

    fn common_store_fields(&mut self, fields: &StoreFields<'_>) {
        self.key("type").text("BlockStored");
        self.key("block_hashes").numbers(fields.hashes);
        self.key("parent_block_hash").number_or_nil(fields.parent);
        self.key("token_ids").numbers(fields.tokens);
        self.key("block_size")
            .number(u64::from(fields.block_tokens));
        self.key("lora_id").nil();
        self.key("medium").text(medium(fields.tier));
        self.key("lora_name").nil();
    }

    fn array(&mut self, items: usize) {
        encode::write_array_len(&mut self.0, items as u32).expect(INFALLIBLE);
    }

    fn map(&mut self, items: u32) {
        encode::write_map_len(&mut self.0, items).expect(INFALLIBLE);
    }

    fn text(&mut self, text: &str) {
        encode::write_str(&mut self.0, text).expect(INFALLIBLE);
    }

    fn key(&mut self, name: &str) -> &mut Self {
        self.text(name);
        self
    }

    fn nil(&mut self) {
        encode::write_nil(&mut self.0).expect(INFALLIBLE);
    }

    fn number(&mut self, number: u64) {
        encode::write_uint(&mut self.0, number).expect(INFALLIBLE);
    }

    fn number_or_nil(&mut self, number: Option<u64>) {
        match number {
            Some(number) => self.number(number),
            None => self.nil(),
        }
    }

    fn numbers<T: Copy + Into<u64>>(&mut self, numbers: &[T]) {
        self.array(numbers.len());
        for &number in numbers {
            self.number(number.into());
        }
    }
}

#[cfg(test)]
mod capture_tests;
#[cfg(test)]
mod tests;
