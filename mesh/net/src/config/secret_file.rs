//! Loads the mesh's shared secret from a file, and defines the limits on secrets.
//!
//! There is no key stretching, so short secrets are rejected.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The minimum length of a secret.
pub const SECRET_BYTES_MIN: usize = 32;
/// The maximum size of a secret file. Anything larger is probably the wrong file.
pub const SECRET_BYTES_MAX: usize = 4_096;
/// How many secrets a gateway can accept besides its own. Each one adds a signature check to the handshake.
pub const ACCEPTED_SECRETS_MAX: usize = 4;

pub(crate) const CREATE_SECRET_HINT: &str =
    "create one with: (umask 077; head -c 32 /dev/urandom | base64 > FILE)";

/// Why a secret file was rejected. The operator must fix the file.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file cannot be read.
    #[error("{}", if error.kind() == io::ErrorKind::NotFound {
        format!("secret file {} does not exist; {CREATE_SECRET_HINT}, and copy it to every gateway", path.display())
    } else {
        format!("cannot read secret file {}: {error}", path.display())
    })]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        error: io::Error,
    },
    /// The file is empty or contains only white space.
    #[error("secret file {path} is empty; {CREATE_SECRET_HINT}")]
    Empty {
        /// The file.
        path: PathBuf,
    },
    /// The secret is shorter than [`SECRET_BYTES_MIN`].
    #[error(
        "the secret in {path} has {bytes} bytes; at least {SECRET_BYTES_MIN} random bytes are required; {CREATE_SECRET_HINT}"
    )]
    TooShort {
        /// The file.
        path: PathBuf,
        /// The secret's length.
        bytes: usize,
    },
    /// The file is larger than [`SECRET_BYTES_MAX`].
    #[error(
        "{path} has more than {SECRET_BYTES_MAX} bytes; check that it is the right file; {CREATE_SECRET_HINT}"
    )]
    TooLong {
        /// The file.
        path: PathBuf,
    },
    /// Other users can access the file, or its group can write to it.
    #[error(
        "secret file {path} is accessible to other users (mode {mode:03o}); run: chmod 600 {path}"
    )]
    Exposed {
        /// The file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
}

/// Reads a secret of at least [`SECRET_BYTES_MIN`] bytes from a file that only its owner and group can access. A text
/// secret is trimmed, because editors tend to add a trailing newline.
///
/// # Errors
/// Returns a [`SecretError`] whose message explains how to fix the file.
pub fn load_secret(path: &Path) -> Result<Arc<[u8]>, SecretError> {
    let unreadable = |error| SecretError::Unreadable {
        path: path.to_owned(),
        error,
    };
    let file = File::open(path).map_err(unreadable)?;
    check_exposed(path, &file)?;

    let mut bytes = Vec::new();
    file.take(SECRET_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(unreadable)?;
    if bytes.len() > SECRET_BYTES_MAX {
        return Err(SecretError::TooLong {
            path: path.to_owned(),
        });
    }

    let secret =
        std::str::from_utf8(&bytes).map_or(&bytes[..], |text| text.trim_ascii().as_bytes());
    match secret.len() {
        0 => Err(SecretError::Empty {
            path: path.to_owned(),
        }),
        bytes if bytes < SECRET_BYTES_MIN => Err(SecretError::TooShort {
            path: path.to_owned(),
            bytes,
        }),
        _ => Ok(Arc::from(secret)),
    }
}

/// Rejects a file that is group-writable or accessible to other users.
#[cfg(unix)]
fn check_exposed(path: &Path, file: &File) -> Result<(), SecretError> {
    use std::os::unix::fs::PermissionsExt;
    let meta = file.metadata().map_err(|error| SecretError::Unreadable {
        path: path.to_owned(),
        error,
    })?;
    let mode = meta.permissions().mode() & 0o777;

    // Group read access is allowed, because orchestrators mount secrets with mode 0440 and the service's group.
    if mode & 0o027 == 0 {
        Ok(())
    } else {
        Err(SecretError::Exposed {
            path: path.to_owned(),
            mode,
        })
    }
}

#[cfg(not(unix))]
fn check_exposed(_: &Path, _: &File) -> Result<(), SecretError> {
    Ok(())
}
