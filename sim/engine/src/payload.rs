//! Batches of KV events in the format of vLLM 0.24 and later.

use covey_crdt::lane::Tier;
use rmp::encode::{self, ByteBuf};

use crate::{Group, KvEvent, KvOffloaded, KvStored};

/// The error type of writes to memory has no values.
const INFALLIBLE: &str = "writing to memory cannot fail";
const FULL_ATTENTION: &str = "full_attention";

/// Encodes a batch of rank 0 with the time 0.
pub fn vllm(block_tokens: u32, events: &[KvEvent]) -> Vec<u8> {
    encode(0.0, 0, block_tokens, events)
}

/// Encodes a batch. `unix_s` is the time of the engine's clock.
pub fn encode(unix_s: f64, rank: u32, block_tokens: u32, events: &[KvEvent]) -> Vec<u8> {
    let mut out = Out(ByteBuf::new());
    out.array(3);
    encode::write_f64(&mut out.0, unix_s).expect(INFALLIBLE);
    out.array(events.len());
    events
        .iter()
        .for_each(|event| out.event(event, block_tokens));
    out.number(u64::from(rank));
    out.0.into_vec()
}

/// Returns vLLM's name of a tier.
pub const fn medium(tier: Tier) -> &'static str {
    match tier {
        Tier::Device => "GPU",
        Tier::Host => "CPU",
        Tier::Storage => "STORAGE",
    }
}

/// MessagePack with the shortest form of each number, as written by msgspec.
struct Out(ByteBuf);

impl Out {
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

    fn stored(&mut self, stored: &KvStored, block_tokens: u32) {
        let (kind, window_tokens) = match stored.kind {
            Group::Full => (FULL_ATTENTION, None),
            Group::Sliding { window_tokens } => ("sliding_window", Some(window_tokens)),
            Group::Recurrent => ("mamba", None),
        };
        let has_hashes = !stored.hashes.is_empty();
        self.map(10 + u32::from(has_hashes) + u32::from(window_tokens.is_some()));
        self.blocks(&stored.hashes, stored.parent, &stored.tokens);
        self.place(block_tokens, Tier::Device);
        if has_hashes {
            self.key("extra_keys").array(stored.hashes.len());
        }
        for nth in 0..stored.hashes.len() {
            // Only the first block of a prompt contains the salt.
            let is_root = nth == 0 && stored.parent.is_none();
            match stored.salt.as_deref().filter(|_| is_root) {
                Some(salt) => {
                    self.array(1);
                    self.text(salt);
                }
                None => self.nil(),
            }
        }
        self.key("group_idx").number(u64::from(stored.group));
        self.key("kv_cache_spec_kind").text(kind);
        if let Some(tokens) = window_tokens {
            self.key("kv_cache_spec_sliding_window")
                .number(u64::from(tokens));
        }
    }

    fn offloaded(&mut self, offloaded: &KvOffloaded, block_tokens: u32) {
        let (parent, tokens, block_tokens) = match &offloaded.description {
            Some(description) => (description.parent, &description.tokens[..], block_tokens),
            None => (None, &[][..], 0),
        };
        self.map(9 + u32::from(offloaded.description.is_some()));
        self.blocks(&[offloaded.hash], parent, tokens);
        self.place(block_tokens, Tier::Host);
        self.key("group_idx").number(u64::from(offloaded.group));
        if offloaded.description.is_some() {
            self.key("kv_cache_spec_kind").text(FULL_ATTENTION);
        }
    }

    /// Writes the first four fields of a store.
    fn blocks(&mut self, hashes: &[u64], parent: Option<u64>, tokens: &[u32]) {
        self.key("type").text("BlockStored");
        self.key("block_hashes").numbers(hashes);
        self.key("parent_block_hash").number_or_nil(parent);
        self.key("token_ids").numbers(tokens);
    }

    /// Writes the next four fields of a store.
    fn place(&mut self, block_tokens: u32, tier: Tier) {
        self.key("block_size").number(u64::from(block_tokens));
        self.key("lora_id").nil();
        self.key("medium").text(medium(tier));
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
        numbers
            .iter()
            .for_each(|number| self.number((*number).into()));
    }
}

#[cfg(test)]
mod capture_tests;
#[cfg(test)]
mod tests;
