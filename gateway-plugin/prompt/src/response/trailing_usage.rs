//! [`TrailingUsage`]: reads the usage of responses without generated text, such as embeddings.
//!
//! These bodies have megabytes of numbers, and engines write the usage last. So only the end is kept.

use serde::Deserialize as _;
use serde_json::{Deserializer, Value};

/// Size of the end of a body in which the usage is searched, in bytes.
const TAIL_BYTES: usize = 512;
const KEY: &[u8] = b"\"usage\":";

/// The end of a JSON body.
#[derive(Debug, Default)]
pub struct TrailingUsage {
    tail: Vec<u8>,
}

impl TrailingUsage {
    /// Reads a part of the body.
    pub fn read(&mut self, data: &[u8]) {
        self.tail
            .extend_from_slice(&data[data.len().saturating_sub(TAIL_BYTES)..]);
        self.tail
            .drain(..self.tail.len().saturating_sub(TAIL_BYTES));
    }

    /// Returns the tokens of the input; `None` if the body does not end with a usage.
    #[must_use]
    pub fn prompt_tokens(&self) -> Option<u64> {
        // Rerankers report only the total.
        self.count(&["prompt_tokens", "total_tokens"])
    }

    /// Does the same for the tokens of the input and the output together.
    #[must_use]
    pub fn total_tokens(&self) -> Option<u64> {
        self.count(&["total_tokens", "prompt_tokens"])
    }

    fn count(&self, names: &[&str]) -> Option<u64> {
        let at = self
            .tail
            .windows(KEY.len())
            .rposition(|window| window == KEY)?;
        let usage =
            Value::deserialize(&mut Deserializer::from_slice(&self.tail[at + KEY.len()..])).ok()?;
        names.iter().find_map(|name| usage.get(name))?.as_u64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_cut_of_a_large_body_gives_its_usage_in_bounded_memory() {
        let numbers = "0.25,".repeat(1_000);
        let body =
            format!(r#"{{"data":[{numbers}1],"usage": {{"prompt_tokens":8,"total_tokens":8}}}}"#);
        for size in [1, 7, 600, body.len()] {
            let mut usage = TrailingUsage::default();
            body.as_bytes()
                .chunks(size)
                .for_each(|part| usage.read(part));
            assert_eq!(
                (usage.prompt_tokens(), usage.tail.len()),
                (Some(8), TAIL_BYTES)
            );
        }
        assert_eq!(TrailingUsage::default().prompt_tokens(), None);
    }
}
