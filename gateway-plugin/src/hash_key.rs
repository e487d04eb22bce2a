//! The format of the file `mesh.hash_key_file`.

use covey_crdt::hash::HashKey;

/// Reads the content of a key file: 64 hexadecimal digits or 32 raw bytes. `None` for anything else, and if all are zero.
#[must_use]
pub fn parse_hash_key(bytes: &[u8]) -> Option<HashKey> {
    // 32 digits, as from `openssl rand -hex 16`, have the length of a raw key but only half of its bits.
    let is_hex = bytes.trim_ascii().iter().all(u8::is_ascii_hexdigit);
    let key = bytes
        .try_into()
        .ok()
        .filter(|_| !is_hex)
        .or_else(|| from_hex(bytes.trim_ascii()));
    key.map(HashKey::new).filter(|key| *key != HashKey::ZERO)
}

fn from_hex(digits: &[u8]) -> Option<[u8; 32]> {
    if digits.len() != 64 {
        return None;
    }
    let mut key = [0; 32];
    for (byte, pair) in key.iter_mut().zip(digits.chunks_exact(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(key)
}
