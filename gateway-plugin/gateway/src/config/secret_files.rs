//! Reads the secrets that authenticate mesh peers, and the key with which all gateways hash prompt blocks.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use covey_crdt::hash::HashKey;
use covey_mesh_net::{ACCEPTED_SECRETS_MAX, SecretError, derive_hash_key, load_secret};

use super::error::ConfigError;

const ACCEPTED_SETTING: &str = "mesh.accepted_secret_files";

/// Paths of the mesh secret, the secrets also accepted during a rotation, and the optional hash key.
#[derive(Clone, Debug)]
pub struct SecretFiles {
    pub(super) secret: PathBuf,
    pub(super) accepted: Vec<PathBuf>,
    pub(super) hash_key: Option<PathBuf>,
}

/// The contents of the [`SecretFiles`].
#[derive(PartialEq)]
pub(crate) struct MeshKeys {
    pub(crate) secret: Arc<[u8]>,
    pub(crate) accepted: Vec<Arc<[u8]>>,
    pub(crate) hash_key: HashKey,
    pub(crate) is_hash_key_derived: bool,
}

impl SecretFiles {
    /// Reads all files. Without a hash key file, the key is derived from the secret.
    pub(crate) fn read(&self) -> Result<MeshKeys, ConfigError> {
        if self.accepted.len() > ACCEPTED_SECRETS_MAX {
            let problem =
                format!("list at most {ACCEPTED_SECRETS_MAX} files; a rotation needs two");
            return Err(ConfigError::new(ACCEPTED_SETTING, problem));
        }

        let secret = load_secret(&self.secret)
            .map_err(|error| ConfigError::new("mesh.secret_file", error))?;
        let mut accepted = Vec::new();
        for path in &self.accepted {
            accepted.extend(read_accepted(path)?);
        }
        let hash_key = match &self.hash_key {
            Some(path) => read_hash_key(path)?,
            None => derive_hash_key(&secret),
        };

        Ok(MeshKeys {
            secret,
            accepted,
            hash_key,
            is_hash_key_derived: self.hash_key.is_none(),
        })
    }
}

/// Reads an additional accepted secret. Returns `None` if the file is missing or empty, which is normal between
/// rotations.
fn read_accepted(path: &Path) -> Result<Option<Arc<[u8]>>, ConfigError> {
    match load_secret(path) {
        Ok(secret) => Ok(Some(secret)),
        Err(SecretError::Empty { .. }) => Ok(None),
        Err(SecretError::Unreadable { error, .. }) if error.kind() == ErrorKind::NotFound => {
            Ok(None)
        }
        // An empty placeholder made with `touch` is world-readable, but exposes nothing.
        Err(SecretError::Exposed { .. }) if path.metadata().is_ok_and(|file| file.len() == 0) => {
            Ok(None)
        }
        Err(error) => Err(ConfigError::new(ACCEPTED_SETTING, error)),
    }
}

fn read_hash_key(path: &Path) -> Result<HashKey, ConfigError> {
    let error = |problem: String| {
        let advice =
            "copy the key from another gateway, or create a new mesh with `covey init DIR`";
        ConfigError::new("mesh.hash_key_file", format!("{problem}; {advice}"))
    };

    let bytes =
        std::fs::read(path).map_err(|cause| error(format!("cannot read {path:?}: {cause}")))?;
    covey::parse_hash_key(&bytes).ok_or_else(|| {
        error(format!(
            "{path:?} must contain 64 hexadecimal digits or 32 raw bytes, not all zero"
        ))
    })
}
