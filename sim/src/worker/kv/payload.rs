//! Batches of KV events in the format of vLLM 0.24 and later.
//!
//! Not here: sequence numbers (`publisher`), decoding (`covey::kv_events`).

use rmp::encode::{self, ByteBuf};

use crate::engine::KvEvent;

/// The error type of writes to memory has no values.
const INFALLIBLE: &str = "writing to memory cannot fail";

/// Encodes a batch of rank 0 with the time 0.
pub(crate) fn vllm(block_tokens: u32, events: &[KvEvent]) -> Vec<u8> {
    encode(0.0, 0, block_tokens, events)
}

/// Encodes a batch. `unix_s` is the time of the engine's clock.
pub(super) fn encode(unix_s: f64, rank: u32, block_tokens: u32, events: &[KvEvent]) -> Vec<u8> {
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

/// MessagePack with the shortest form of each number, as written by msgspec.
struct Out(ByteBuf);

impl Out {
    fn event(&mut self, event: &KvEvent, block_tokens: u32) {
        match event {
            KvEvent::Stored(stored) => {
                self.map(11);
                self.key("type").text("BlockStored");
                self.key("block_hashes").numbers(&stored.hashes);
                self.key("parent_block_hash").number_or_nil(stored.parent);
                self.key("token_ids").numbers(&stored.tokens);
                self.key("block_size").number(u64::from(block_tokens));
                self.key("lora_id").nil();
                self.key("medium").text("GPU");
                self.key("lora_name").nil();
                self.key("extra_keys").array(stored.hashes.len());
                for nth in 0..stored.hashes.len() {
                    // Only the first block of a prompt contains the salt.
                    match stored
                        .salt
                        .as_deref()
                        .filter(|_| nth == 0 && stored.parent.is_none())
                    {
                        Some(salt) => {
                            self.array(1);
                            self.text(salt);
                        }
                        None => self.nil(),
                    }
                }
                self.key("group_idx").number(0);
                self.key("kv_cache_spec_kind").text("full_attention");
            }
            KvEvent::Removed(hash) => {
                self.map(4);
                self.key("type").text("BlockRemoved");
                self.key("block_hashes").numbers(&[*hash]);
                self.key("medium").text("GPU");
                self.key("group_idx").number(0);
            }
            KvEvent::Cleared => {
                self.map(1);
                self.key("type").text("AllBlocksCleared");
            }
        }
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
