//! [`SecretFile`]: the one file that a gateway needs in order to join a mesh.
//!
//! ```toml
//! secret = "…"         # authenticates the gateways, and can be rotated
//! next_secret = "…"    # only during a rotation, like `previous_secret`
//! hash_key = "…"       # keys the prompt hashes, and never changes
//! ```
//!
//! The file can instead hold a *bare secret*, such as the output of `openssl rand -hex 32`, from which the hash key is
//! derived. A bare secret has no spaces, quotes or `#`, so a damaged file of the first kind is never mistaken for one.
//!
//! A file without a `version` entry has format version 1. Only a later format states its version, so that gateways of
//! different releases can share a file for as long as possible.
//!
//! No error quotes the file's contents. There is no key stretching, so short secrets are rejected.

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use covey_crdt::hash::HashKey;
use covey_mesh::net_config::NetConfig;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::Deserialize;

use crate::authentication::key_derivation::derive_hash_key_bytes;
use crate::authentication::secrets::Secrets;
use crate::config::limits::SECRET_BYTES_MIN;
use crate::config::start_error::StartError;
use crate::platform::clock::fill_random;

/// The maximum size of a secret file. Anything larger is probably the wrong file.
const FILE_BYTES_MAX: usize = 4_096;

/// The format version that this release writes.
const VERSION: u32 = 1;

const HEADER: &str = "\
# Every gateway of this Covey mesh needs a copy of this file. Keep it private.
# To replace the secret, use `covey rotate-secret`. Changing the hash key discards the coverage.
";

/// The contents of a mesh's secret file. `Debug` shows none of them.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretFile {
    /// The secret that the gateway presents to its peers.
    secret: String,
    /// Accepted from peers, which are about to switch to it.
    next_secret: Option<String>,
    /// Accepted from peers that have not switched yet.
    previous_secret: Option<String>,
    hash_key: [u8; 32],
}

impl SecretFile {
    /// Generates a random 256-bit secret and hash key for a new mesh.
    #[must_use]
    pub fn generate() -> Self {
        Self {
            secret: HEXLOWER.encode(&random_bytes()),
            next_secret: None,
            previous_secret: None,
            hash_key: random_bytes(),
        }
    }

    /// Reads a file that only its owner and group can access. Line endings and a byte order mark do not matter.
    ///
    /// # Errors
    /// Returns a [`SecretError`] whose message explains how to fix the file.
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        let bytes = read_private(path)?;
        if let Some(version) = later_version(&bytes) {
            let path = path.to_owned();
            return Err(SecretError::LaterVersion { path, version });
        }

        Self::parse(&bytes).map_err(|problem| SecretError::Invalid {
            path: path.to_owned(),
            problem,
        })
    }

    /// Returns the key with which all gateways of the mesh hash prompt blocks.
    #[must_use]
    pub const fn hash_key(&self) -> HashKey {
        HashKey::new(self.hash_key)
    }

    /// Returns the network settings of a member that listens on `listen` and joins through `seeds`.
    #[must_use]
    pub fn net_config(&self, listen: SocketAddr, seeds: Vec<String>) -> NetConfig {
        let mut net = NetConfig::new(listen, seeds, self.secret.as_bytes().into());
        net.accepted_secrets = self.accepted_secrets();
        net
    }

    /// Returns the secrets to pass to a running member after the file has changed.
    ///
    /// # Errors
    /// [`StartError::Identity`] if no certificate can be derived, which indicates a bug in Covey.
    pub fn secrets(&self) -> Result<Secrets, StartError> {
        Secrets::new(self.secret.as_bytes(), &self.accepted_secrets())
    }

    /// Takes one step of a rotation. The hash key never changes, and repeating a step has no effect.
    ///
    /// # Errors
    /// [`RotationError`] if another step must come first. Nothing has changed then.
    pub fn rotate(&mut self, step: RotationStep) -> Result<(), RotationError> {
        let has_next = self.next_secret.is_some();
        let has_previous = self.previous_secret.is_some();

        match step {
            RotationStep::Accept if has_previous => return Err(RotationError::NotRevoked),
            RotationStep::Accept if has_next => {}
            RotationStep::Accept => self.next_secret = Some(HEXLOWER.encode(&random_bytes())),

            RotationStep::Present => match self.next_secret.take() {
                Some(next) => {
                    self.previous_secret = Some(std::mem::replace(&mut self.secret, next));
                }
                None if has_previous => {}
                None => return Err(RotationError::NotAccepted),
            },

            RotationStep::Revoke if has_previous => self.previous_secret = None,
            RotationStep::Revoke if has_next => return Err(RotationError::NotPresented),
            RotationStep::Revoke => {}
        }
        Ok(())
    }

    /// Returns the text of the file, which contains the secrets. The hash key is included even if it was derived.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = HEADER.to_owned();
        for (name, secret) in self.named_secrets() {
            let _ = writeln!(text, "{name} = \"{secret}\"");
        }
        let _ = writeln!(text, "hash_key = \"{}\"", HEXLOWER.encode(&self.hash_key));
        text
    }

    /// Returns the secrets by their names in the file, starting with the presented one.
    fn named_secrets(&self) -> impl Iterator<Item = (&'static str, &String)> {
        let all = [
            ("secret", Some(&self.secret)),
            ("next_secret", self.next_secret.as_ref()),
            ("previous_secret", self.previous_secret.as_ref()),
        ];
        all.into_iter()
            .filter_map(|(name, secret)| Some((name, secret?)))
    }

    fn accepted_secrets(&self) -> Vec<Arc<[u8]>> {
        let accepted = self.next_secret.iter().chain(&self.previous_secret);
        accepted.map(|secret| secret.as_bytes().into()).collect()
    }

    fn parse(bytes: &[u8]) -> Result<Self, InvalidContents> {
        if bytes.len() > FILE_BYTES_MAX {
            return Err(InvalidContents::TooLong);
        }
        let text = std::str::from_utf8(bytes).map_err(|_| InvalidContents::NotText)?;
        let text = text.trim_start_matches('\u{feff}');

        // `base64` and `openssl rand` wrap long output.
        let unwrapped: String = text.lines().map(str::trim).collect();
        let file = match unwrapped.as_str() {
            "" => return Err(InvalidContents::Empty),
            bare if is_hex_or_base64(bare) => Self {
                hash_key: derive_hash_key_bytes(bare.as_bytes()),
                secret: unwrapped,
                next_secret: None,
                previous_secret: None,
            },
            _ => Self::parse_entries(text)?,
        };

        for (name, secret) in file.named_secrets() {
            if secret.len() < SECRET_BYTES_MIN || !is_hex_or_base64(secret) {
                return Err(InvalidContents::Secret(name));
            }
        }
        Ok(file)
    }

    fn parse_entries(text: &str) -> Result<Self, InvalidContents> {
        // The parser's own message would quote the file.
        let entries: Entries = toml::from_str(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            let before = text.get(..offset).unwrap_or_default();
            InvalidContents::Line(before.matches('\n').count() + 1)
        })?;

        let secret = entries.secret.ok_or(InvalidContents::Missing("secret"))?;
        let hash_key = entries
            .hash_key
            .ok_or(InvalidContents::Missing("hash_key"))?;
        Ok(Self {
            secret,
            next_secret: entries.next_secret,
            previous_secret: entries.previous_secret,
            hash_key: parse_hash_key(&hash_key).ok_or(InvalidContents::HashKey)?,
        })
    }
}

impl fmt::Debug for SecretFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretFile").finish_non_exhaustive()
    }
}

/// The steps of a secret rotation, in order. Each must have reached all gateways before the next begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationStep {
    /// Generate a new secret, and accept it from peers.
    Accept,
    /// Present the new secret, and still accept the old one.
    Present,
    /// Stop accepting the old secret.
    Revoke,
}

/// Why a step of a rotation was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RotationError {
    /// There is no new secret to present.
    #[error("there is no new secret yet; run the step `accept` first")]
    NotAccepted,
    /// The old secret is still the one in use.
    #[error("the old secret is still in use; run the step `present` first")]
    NotPresented,
    /// The last rotation has not finished.
    #[error("the last rotation has not finished; run the step `revoke` first")]
    NotRevoked,
}

/// What to do about a file that is missing or invalid.
const REMEDY: &str =
    "copy mesh.secret from another gateway, or create a new mesh with `covey init`";

/// Why a secret file was rejected. The operator must fix the file.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file cannot be read.
    #[error("{}", if error.kind() == io::ErrorKind::NotFound {
        format!("secret file {} does not exist; {REMEDY}", path.display())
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
    /// A later release wrote the file. It is intact, and must not be replaced with that of a new mesh.
    #[error(
        "secret file {path} has format version {version} from a later release, and this one reads up to version \
         {VERSION}; upgrade Covey, or restore the file that this release used"
    )]
    LaterVersion {
        /// The file.
        path: PathBuf,
        /// The version that the file states.
        version: u32,
    },
    /// The contents are damaged, or this is the wrong file.
    #[error("secret file {path} is invalid: {problem}; {REMEDY}")]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: InvalidContents,
    },
}

/// What is wrong with the contents of a secret file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidContents {
    /// The file contains at most white space.
    #[error("it is empty")]
    Empty,
    /// The file is too large to be a secret file.
    #[error("it has more than {FILE_BYTES_MAX} bytes")]
    TooLong,
    /// The file is binary, or has another encoding.
    #[error("it is not UTF-8 text")]
    NotText,
    /// The line with this number, counted from 1, does not parse.
    #[error(
        "cannot parse line {0}; expected NAME = \"VALUE\", at most once for each of secret, next_secret, \
         previous_secret and hash_key, or else only a secret in hexadecimal or base64"
    )]
    Line(usize),
    /// The entry with this name is required.
    #[error("`{0}` is missing")]
    Missing(&'static str),
    /// The secret with this name is too short, or has other characters.
    #[error("`{0}` must have at least {SECRET_BYTES_MIN} random hexadecimal or base64 digits")]
    Secret(&'static str),
    /// The hash key does not parse.
    #[error("`hash_key` must have 64 hexadecimal digits, not all zero")]
    HashKey,
}

/// The entries of a file, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entries {
    #[serde(rename = "version")]
    _version: Option<u32>,
    secret: Option<String>,
    next_secret: Option<String>,
    previous_secret: Option<String>,
    hash_key: Option<String>,
}

/// Returns the file's format version if this release cannot read it. The other entries may be unknown in that case.
fn later_version(bytes: &[u8]) -> Option<u32> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u32,
    }

    let Versioned { version } = toml::from_slice(bytes).ok()?;
    (version > VERSION).then_some(version)
}

/// Reads at most one byte more than [`FILE_BYTES_MAX`] from a file that other users cannot access.
fn read_private(path: &Path) -> Result<Vec<u8>, SecretError> {
    let unreadable = |error| SecretError::Unreadable {
        path: path.to_owned(),
        error,
    };
    let file = File::open(path).map_err(unreadable)?;

    // Reading comes first, so that a directory is reported as such, and not with advice to change its mode.
    let mut bytes = Vec::new();
    (&file)
        .take(FILE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(unreadable)?;

    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        let mode = file.metadata().map_err(unreadable)?.permissions().mode() & 0o777;
        // Group read access is allowed, because orchestrators mount secrets with mode 0440 and the service's group.
        if mode & 0o027 != 0 {
            let path = path.to_owned();
            return Err(SecretError::Exposed { path, mode });
        }
    }

    Ok(bytes)
}

/// Returns whether the text has only the digits of base64, in either alphabet. They include the hexadecimal digits.
fn is_hex_or_base64(text: &str) -> bool {
    let mut digits = text.trim_end_matches('=').bytes();
    digits.all(|digit| digit.is_ascii_alphanumeric() || b"+/-_".contains(&digit))
}

/// Parses 64 hexadecimal digits. The all-zero key is reserved for standalone gateways.
fn parse_hash_key(digits: &str) -> Option<[u8; 32]> {
    let bytes = HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?;
    let key: [u8; 32] = bytes.try_into().ok()?;
    (key != [0; 32]).then_some(key)
}

fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    fill_random(&mut bytes);
    bytes
}
