//! [`NamedTenants`] bounds the tenants that a trusted proxy names in a header.
//!
//! Each name costs an account on every gateway. So a key gets a limited number of names, and all others share one
//! account (I9: memory is bounded). A name that has been idle for some minutes gives up its place.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lru::LruCache;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

/// The tenant of requests without a name, and of the names beyond the bound.
const SHARED_NAME: &str = "other";
/// After this time, a tenant's usage has decayed to almost nothing.
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);
const NAME_BYTES_MAX: usize = 48;

/// When each name was last used, by the ID of its API key.
#[derive(Default)]
pub(crate) struct NamedTenants(Mutex<HashMap<u64, LruCache<Arc<str>, Instant>>>);

impl NamedTenants {
    /// Returns the name under which a request is accounted.
    pub(crate) fn resolve(
        &self,
        key_id: u64,
        claimed: &[u8],
        names_max: usize,
        now: Instant,
    ) -> Arc<str> {
        let name = printable(claimed.trim_ascii());
        if name.is_empty() {
            return SHARED_NAME.into();
        }

        let mut by_key = self.0.lock();
        let names = by_key.entry(key_id).or_insert_with(LruCache::unbounded);
        while let Some((_, used)) = names.peek_lru()
            && (now - *used >= IDLE_TIMEOUT || names.len() > names_max)
        {
            names.pop_lru();
        }

        if names.len() == names_max && !names.contains(&name) {
            return SHARED_NAME.into();
        }
        names.put(Arc::clone(&name), now);
        name
    }
}

/// Replaces a name that is unfit for logs with its hash, which keeps it distinct.
fn printable(name: &[u8]) -> Arc<str> {
    match str::from_utf8(name) {
        Ok(text) if text.len() <= NAME_BYTES_MAX && !text.contains(char::is_control) => text.into(),
        _ => format!("#{:016x}", xxh3_64(name)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_bound_share_an_account_until_one_is_idle() {
        let tenants = NamedTenants::default();
        let start = Instant::now();
        let resolve = |key, name: &str, minute| {
            let now = start + Duration::from_mins(minute);
            tenants.resolve(key, name.as_bytes(), 2, now).to_string()
        };

        assert_eq!(
            ["a", " ", "b", "c"].map(|name| resolve(1, name, 0)),
            ["a", "other", "b", "other"]
        );
        assert_eq!(resolve(2, "c", 0), "c");
        assert_eq!(resolve(1, "a", 4), "a");
        assert_eq!(
            ["c", "b", "a"].map(|name| resolve(1, name, 6)),
            ["c", "other", "a"]
        );
    }

    #[test]
    fn long_and_invalid_names_stay_distinct() {
        assert_ne!(printable(&[b'a'; 1_000]), printable(&[b'a'; 1_001]));
        assert_ne!(printable(b"\xff"), printable(b"\xfe"));
        assert!(printable(&[b'a'; 1_000]).len() <= NAME_BYTES_MAX);
    }
}
