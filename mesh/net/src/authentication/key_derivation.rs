//! Derives keys from the mesh's shared secret with HKDF. Each purpose has its own key.

use covey_crdt::hash::HashKey;
use ring::hkdf::{HKDF_SHA256, Salt};

const HASH_KEY_PURPOSE: &[u8] = b"covey/hash-key/v1";

/// Derives the key for block hashes from a secret that comes without one. The secret cannot be derived from the key.
#[must_use]
pub fn derive_hash_key(secret: &[u8]) -> HashKey {
    HashKey::new(derive_hash_key_bytes(secret))
}

/// Returns the bytes of the key from [`derive_hash_key`].
pub(crate) fn derive_hash_key_bytes(secret: &[u8]) -> [u8; 32] {
    derive(secret, HASH_KEY_PURPOSE, &[])
}

/// Derives 32 bytes from the secret for one purpose (HKDF-SHA256 with the purpose as salt).
pub(crate) fn derive(secret: &[u8], purpose: &[u8], info: &[&[u8]]) -> [u8; 32] {
    let mut out = [0; 32];
    Salt::new(HKDF_SHA256, purpose)
        .extract(secret)
        .expand(info, HKDF_SHA256)
        .and_then(|okm| okm.fill(&mut out))
        .expect("HKDF-SHA256 should be able to produce 32 bytes");
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_purpose_has_its_own_key() {
        let secret = [7; 32];
        assert_eq!(derive_hash_key(&secret), derive_hash_key(&secret));
        assert_ne!(derive_hash_key(&secret), derive_hash_key(&[8; 32]));
        assert_ne!(derive(&secret, b"a", &[]), derive(&secret, b"b", &[]));
        assert_ne!(
            derive(&secret, b"a", &[b"x"]),
            derive(&secret, b"a", &[b"y"])
        );
    }

    // Computed with another implementation (Python's hmac). A change of the derivation would split a mesh during a
    // rollout.
    #[test]
    fn the_hash_key_is_pinned() {
        assert_eq!(derive(&[0x0b; 32], b"covey/hash-key/v1", &[]), PINNED);
    }

    const PINNED: [u8; 32] = [
        0xd7, 0x81, 0xd1, 0x26, 0x0b, 0x6c, 0x0c, 0xe9, 0x7b, 0xb5, 0x06, 0x2f, 0x54, 0xf0, 0x4f,
        0xc3, 0xdb, 0x51, 0x39, 0xb8, 0x4e, 0x6a, 0x82, 0xe3, 0xbc, 0x9e, 0x39, 0x61, 0x05, 0x3e,
        0x2b, 0x37,
    ];
}
