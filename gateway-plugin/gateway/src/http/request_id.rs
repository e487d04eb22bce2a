//! Assigns request IDs. The client's `x-request-id` is used if it is safe to show in headers, URLs and terminals.
//! Otherwise, the gateway generates an ID. The response returns the ID in the same header.
//!
//! Workers receive the client's header, or the generated ID if the client sent none.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::HeaderMap;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::headers;

/// Maximum length of a client's ID.
const CHARS_MAX: usize = 128;

/// A request ID. Not necessarily unique, because clients can reuse theirs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestId(Arc<str>);

impl RequestId {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Generates IDs. They are unique in this process. Two gateways generate the same ID with a probability of 2^-64.
#[derive(Debug)]
pub(crate) struct RequestIds {
    seed: u64,
    count: AtomicU64,
}

impl RequestIds {
    /// Creates a generator. `seed` must differ between gateways and across restarts.
    pub(crate) const fn new(seed: u64) -> Self {
        Self {
            seed,
            count: AtomicU64::new(0),
        }
    }

    /// Returns the client's ID if it is valid, or a new one.
    pub(crate) fn for_request(&self, client: &HeaderMap) -> RequestId {
        let client_id = client
            .get(headers::REQUEST_ID)
            .and_then(|value| value.to_str().ok());
        let client_id = client_id.filter(|text| is_valid(text));
        RequestId(client_id.map_or_else(|| self.generate(), Arc::from))
    }

    fn generate(&self) -> Arc<str> {
        let sequence = self.count.fetch_add(1, Ordering::Relaxed);
        Arc::from(format!(
            "{:032x}",
            xxh3_128_with_seed(&sequence.to_le_bytes(), self.seed)
        ))
    }
}

fn is_valid(id: &str) -> bool {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "-_.:=+@~/".contains(c);
    // URLs cannot have these as a path segment.
    let is_dot_segment = matches!(id, "." | "..");
    (1..=CHARS_MAX).contains(&id.len()) && id.chars().all(is_safe) && !is_dot_segment
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn of(ids: &RequestIds, client_id: &[u8]) -> String {
        let mut client = HeaderMap::new();
        client.insert(
            headers::REQUEST_ID,
            HeaderValue::from_bytes(client_id).expect("a header can carry it"),
        );
        ids.for_request(&client).to_string()
    }

    #[test]
    fn valid_ids_of_clients_are_used_and_others_are_replaced_by_unique_ones() {
        let ids = RequestIds::new(7);
        for valid in [
            "r-17",
            "Root=1-67891233-abcdef012345678912345678",
            "a/b+c=",
            "5e1f0c84-5a1c-4a67-9a1b-0e6f3a7f5d10",
        ] {
            assert_eq!(of(&ids, valid.as_bytes()), valid);
        }
        let mut generated = std::collections::BTreeSet::new();
        let long = [b'x'; CHARS_MAX + 1];
        for invalid in [
            &b""[..],
            b"two words",
            b"<script>",
            b"\xff\xfe",
            b"a\"b",
            &long,
        ] {
            assert!(generated.insert(of(&ids, invalid)), "{invalid:?}");
        }
        generated.insert(ids.for_request(&HeaderMap::new()).to_string());
        assert_eq!(generated.len(), 7);
        assert!(
            generated.iter().all(|id| id.len() == 32 && is_valid(id)),
            "{generated:?}"
        );
        assert!(
            !generated.contains(&of(&RequestIds::new(8), b"")),
            "another start generates other IDs"
        );
    }
}
