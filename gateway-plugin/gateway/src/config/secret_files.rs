//! [`SecretFiles`]: the files with the secrets and the hash key of the mesh.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use covey_crdt::hash::HashKey;
use covey_mesh_net::{ACCEPTED_SECRETS_MAX, SecretError, derive_hash_key, load_secret};

use super::error::ConfigError;

const ACCEPTED: &str = "mesh.accepted_secret_files";

/// The paths of the files.
#[derive(Clone, Debug)]
pub struct SecretFiles {
    pub(super) secret: PathBuf,
    pub(super) accepted: Vec<PathBuf>,
    pub(super) hash_key: Option<PathBuf>,
}

/// The content of the files.
#[derive(PartialEq)]
pub(crate) struct MeshKeys {
    pub(crate) secret: Arc<[u8]>,
    pub(crate) accepted: Vec<Arc<[u8]>>,
    pub(crate) hash_key: HashKey,
    pub(crate) is_hash_key_derived: bool,
}

impl SecretFiles {
    /// Reads all files.
    pub(crate) fn read(&self) -> Result<MeshKeys, ConfigError> {
        if self.accepted.len() > ACCEPTED_SECRETS_MAX {
            let problem =
                format!("list at most {ACCEPTED_SECRETS_MAX} files; a rotation needs two");
            return Err(ConfigError::new(ACCEPTED, problem));
        }
        let secret = load_secret(&self.secret);
        let secret = secret.map_err(|error| ConfigError::new("mesh.secret_file", error))?;
        let accepted = self
            .accepted
            .iter()
            .filter_map(|path| read_accepted(path).transpose());
        Ok(MeshKeys {
            accepted: accepted.collect::<Result<_, _>>()?,
            hash_key: match &self.hash_key {
                Some(path) => read_hash_key(path)?,
                None => derive_hash_key(&secret),
            },
            is_hash_key_derived: self.hash_key.is_none(),
            secret,
        })
    }
}

/// Returns `None` for a file that is missing or empty, as it is between two rotations.
fn read_accepted(path: &Path) -> Result<Option<Arc<[u8]>>, ConfigError> {
    match load_secret(path) {
        Ok(secret) => Ok(Some(secret)),
        Err(SecretError::Empty { .. }) => Ok(None),
        Err(SecretError::Unreadable { error, .. }) if error.kind() == ErrorKind::NotFound => {
            Ok(None)
        }
        // `touch` creates a file that all users can read.
        Err(SecretError::Exposed { .. }) if path.metadata().is_ok_and(|file| file.len() == 0) => {
            Ok(None)
        }
        Err(error) => Err(ConfigError::new(ACCEPTED, error)),
    }
}

fn read_hash_key(path: &Path) -> Result<HashKey, ConfigError> {
    let error = |problem: String| {
        let advice =
            "copy the key of the other gateways, or create a new mesh with `covey init DIR`";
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
