//! [`StartError`]: the reasons why a mesh member does not start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::secret::{ACCEPTED_SECRETS_MAX, MAKE_ONE, SECRET_BYTES_MIN};

/// Reason for a failed start. No thread is running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The secret is shorter than [`SECRET_BYTES_MIN`]. Fault: configuration.
    #[error(
        "the mesh secret has {bytes} bytes; at least {SECRET_BYTES_MIN} random bytes are required; {MAKE_ONE}"
    )]
    SecretTooShort {
        /// Its size.
        bytes: usize,
    },
    /// There are more than [`ACCEPTED_SECRETS_MAX`] accepted secrets. Fault: configuration.
    #[error(
        "there are {count} accepted secrets; at most {ACCEPTED_SECRETS_MAX} are allowed; \
         remove those of finished rotations"
    )]
    TooManySecrets {
        /// Their number.
        count: usize,
    },
    /// The advertised address is a wildcard, which peers cannot dial. Fault: configuration.
    #[error("{}", if *is_configured {
        format!("cannot advertise {address}, because peers cannot dial a wildcard; \
                 advertise an address of this host that peers can reach")
    } else {
        format!("peers cannot dial {address}, which is a wildcard; \
                 listen on one address of this host, or configure the address to advertise")
    })]
    AdvertiseWildcard {
        /// The address.
        address: SocketAddr,
        /// Whether it was configured. Otherwise, it is the listening address.
        is_configured: bool,
    },
    /// A seed is not `host:port`. Fault: configuration.
    #[error("seed {seed:?} is not HOST:PORT (IPv6 addresses need brackets)")]
    Seed {
        /// The seed.
        seed: String,
    },
    /// The listening address cannot be bound.
    #[error("{}", if error.kind() == io::ErrorKind::AddrInUse {
        format!("UDP address {address} is in use; check for another gateway on this host")
    } else {
        format!("cannot listen on UDP address {address}: {error}")
    })]
    Listen {
        /// The address.
        address: SocketAddr,
        /// Error of the operating system.
        error: io::Error,
    },
    /// The certificate authority could not be derived from the secret. Fault: a bug in Covey.
    #[error("cannot create the certificate authority: {error}")]
    Identity {
        /// Error of the certificate library.
        error: String,
    },
    /// The directory for the saved replica cannot be written. Fault: configuration.
    #[error(
        "cannot write to state_dir {dir}: {error}; give this user access to it, or set another directory"
    )]
    StateDir {
        /// The directory.
        dir: PathBuf,
        /// Error of the operating system.
        error: io::Error,
    },
    /// A thread could not be started.
    #[error("cannot start a thread: {error}")]
    Thread {
        /// Error of the operating system.
        error: io::Error,
    },
}
