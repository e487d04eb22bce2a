//! Parses `mesh.hash_key_file`, which holds the key that all gateways use to hash prompts.

use covey_crdt::hash::HashKey;

/// Parses a key given as 64 hex digits or 32 raw bytes. Returns `None` for any other input, and for an all-zero key.
#[must_use]
pub fn parse_hash_key(bytes: &[u8]) -> Option<HashKey> {
    // Never treat hex as raw bytes. The 32 digits from `openssl rand -hex 16` would fit, but have half the entropy.
    let is_hex = bytes.trim_ascii().iter().all(u8::is_ascii_hexdigit);
    let key = match bytes.try_into() {
        Ok(raw) if !is_hex => HashKey::new(raw),
        _ => HashKey::new(from_hex(bytes.trim_ascii())?),
    };
    (key != HashKey::ZERO).then_some(key)
}

fn from_hex(digits: &[u8]) -> Option<[u8; 32]> {
    // `from_str_radix` alone would also accept a sign, as in "+f".
    if digits.len() != 64 || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let mut key = [0; 32];
    for (byte, pair) in key.iter_mut().zip(digits.chunks_exact(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_is_not_a_hex_digit() {
        let parse = |pair: &str| parse_hash_key(pair.repeat(32).as_bytes());
        assert_eq!(parse("0f"), Some(HashKey::new([0x0f; 32])));
        assert_eq!(parse("+f"), None);
    }
}
