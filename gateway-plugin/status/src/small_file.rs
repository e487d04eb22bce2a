//! Reads files that people write, such as settings and keys. A huge file in their place is refused before it fills the memory.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The size limit for a configuration or a scenario, in MiB.
pub const SETTINGS_MIB_MAX: u64 = 64;
/// The size limit for a file with keys, tokens or certificates, in MiB.
pub const CREDENTIAL_MIB_MAX: u64 = 4;

/// Reads a UTF-8 file of at most `mib_max` MiB, without its byte order mark.
///
/// # Errors
/// Fails if the file is unreadable or too large, and with [`io::ErrorKind::InvalidData`] if it is not UTF-8.
pub fn read(path: &Path, mib_max: u64) -> io::Result<String> {
    String::from_utf8(read_bytes(path, mib_max)?).map_err(|_| not_utf8())
}

/// Reads a file like [`read`], but replaces single bytes that are not UTF-8, such as Latin-1 letters in a comment.
///
/// # Errors
/// Fails if the file is unreadable or too large, or if it contains NUL bytes, as UTF-16 does.
pub fn read_lossy(path: &Path, mib_max: u64) -> io::Result<String> {
    let bytes = read_bytes(path, mib_max)?;
    if bytes.contains(&0) {
        return Err(not_utf8());
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn read_bytes(path: &Path, mib_max: u64) -> io::Result<Vec<u8>> {
    let bytes_max = mib_max << 20;
    let mut bytes = Vec::new();
    File::open(path)?
        .take(bytes_max + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let problem =
            format!("the file is larger than {mib_max} MiB; check that it is the right one");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }

    let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    Ok(text.to_vec())
}

fn not_utf8() -> io::Error {
    let problem = "the file is not UTF-8 text; save it as UTF-8";
    io::Error::new(io::ErrorKind::InvalidData, problem)
}
