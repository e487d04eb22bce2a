//! Errors that prevent a mesh member from starting.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use covey_mesh::net_config::InvalidSeed;

use crate::config::limits::{ACCEPTED_SECRETS_MAX, SECRET_BYTES_MIN};

/// Why a mesh member failed to start. No thread is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configured secret is shorter than [`SECRET_BYTES_MIN`].
    #[error(
        "the mesh secret has {bytes} bytes; at least {SECRET_BYTES_MIN} random bytes are required"
    )]
    SecretTooShort {
        /// The secret's length.
        bytes: usize,
    },
    /// More than [`ACCEPTED_SECRETS_MAX`] accepted secrets are configured.
    #[error(
        "there are {count} accepted secrets; at most {ACCEPTED_SECRETS_MAX} are allowed; \
         remove the ones left over from finished rotations"
    )]
    TooManySecrets {
        /// The number of accepted secrets.
        count: usize,
    },
    /// A configured seed is not an address.
    #[error(transparent)]
    Seed(#[from] InvalidSeed),
    /// The listening address cannot be bound.
    #[error("{}", if error.kind() == io::ErrorKind::AddrInUse {
        format!("UDP address {address} is in use; check for another gateway on this host")
    } else {
        format!("cannot listen on UDP address {address}: {error}")
    })]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The certificate authority could not be derived from the secret. This indicates a bug in Covey.
    #[error("cannot create the certificate authority: {error}")]
    Identity {
        /// The certificate library's error message.
        error: String,
    },
    /// The configured state directory is not writable.
    #[error(
        "cannot write to state_dir {dir}: {error}; give this user access to it, or set another directory"
    )]
    StateDir {
        /// The directory.
        dir: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// A running gateway that is not in this mesh uses the configured state directory.
    #[error(
        "state_dir {dir} is in use by a running gateway that is not in this mesh; stop that gateway, or set another directory"
    )]
    StateDirInUse {
        /// The directory.
        dir: PathBuf,
    },
    /// A thread could not be started.
    #[error("cannot start a thread: {error}")]
    Thread {
        /// The underlying I/O error.
        error: io::Error,
    },
}
