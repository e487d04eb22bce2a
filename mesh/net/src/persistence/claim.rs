//! [`Claim`]: keeps gateways that do not belong together from using one state directory at the same time.
//!
//! A new hash key does not end operators' commands (I23), so a gateway takes them over from files that were written with
//! another key. That would be wrong if those files belonged to another mesh. Such a mesh gives itself away by running:
//! each gateway locks an empty file that is named after its mesh, and refuses to start if another such file is locked.
//!
//! The operating system releases the locks when a process ends. Where the file system has no locks, every claim succeeds.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::thread;
use std::time::Duration;

use covey_mesh::node::NodeConfig;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::config::start_error::StartError;
use crate::persistence::state_file::owner_only;

/// The prefix of the files that running gateways lock.
const PREFIX: &str = "claim-";
/// A gateway waits for about 3 s, because the directory's previous user may be shutting down.
const ATTEMPTS: u32 = 60;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(50);

/// The right to use a state directory, which lasts until this value is dropped.
pub(crate) struct Claim {
    _lock: File,
}

impl Claim {
    /// Creates the directory if it is missing, and claims it. Members of one mesh can share a directory, but a gateway
    /// that `is_standalone` needs its own.
    pub(crate) fn new(
        dir: &Path,
        config: &NodeConfig,
        is_standalone: bool,
    ) -> Result<Self, StartError> {
        let unwritable = |error| StartError::StateDir {
            dir: dir.to_owned(),
            error,
        };
        check_writable(dir).map_err(unwritable)?;

        let mesh = xxh3_64_with_seed(config.cluster.as_bytes(), config.key_id.0);
        let name = format!("{PREFIX}{mesh:016x}");
        for _ in 0..ATTEMPTS {
            if let Some(claim) = try_claim(dir, &name, is_standalone).map_err(unwritable)? {
                return Ok(claim);
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "the mesh thread has not started yet"
            )]
            thread::sleep(ATTEMPT_INTERVAL);
        }
        Err(StartError::StateDirInUse {
            dir: dir.to_owned(),
        })
    }
}

/// Creates the directory if it is missing, and checks that files can be created in it.
fn check_writable(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let probe = dir.join("probe");
    owner_only().open(&probe)?;
    // Another gateway that shares the directory may have removed the file already.
    let _ = fs::remove_file(probe);
    Ok(())
}

/// Locks the file `name`, and deletes the claims of gateways that have stopped. Returns `None` if the directory is in use.
fn try_claim(dir: &Path, name: &str, is_exclusive: bool) -> io::Result<Option<Claim>> {
    // Testing a claim locks it for a moment, so gateways that start together must take turns.
    let turn = owner_only().open(dir.join("claim.lock"))?;
    if is_taken(&turn.try_lock()) {
        return Ok(None);
    }

    for entry in fs::read_dir(dir)? {
        let other = entry?.file_name();
        if other == name || !other.to_string_lossy().starts_with(PREFIX) {
            continue;
        }

        let path = dir.join(other);
        if is_taken(&owner_only().open(&path)?.try_lock()) {
            return Ok(None);
        }
        fs::remove_file(path)?;
    }

    // NFS grants shared locks only on files that are open for reading.
    let file = owner_only().read(true).open(dir.join(name))?;
    let locked = if is_exclusive {
        file.try_lock()
    } else {
        file.try_lock_shared()
    };
    Ok((!is_taken(&locked)).then_some(Claim { _lock: file }))
}

const fn is_taken(attempt: &Result<(), TryLockError>) -> bool {
    matches!(attempt, Err(TryLockError::WouldBlock))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_usable_only_if_a_file_can_be_created_in_it() {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("new/state");
        check_writable(&dir).expect("it is created");
        assert_eq!(fs::read_dir(&dir).expect("a directory").count(), 0);
        // Permissions do not stop root, but a directory cannot be opened as a file.
        fs::create_dir(dir.join("probe")).expect("a directory");
        assert!(check_writable(&dir).is_err());
    }

    #[test]
    fn only_members_of_one_mesh_share_a_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let claim = |name, is_exclusive| try_claim(dir.path(), name, is_exclusive).expect("access");

        let members = [claim("claim-a", false), claim("claim-a", false)];
        assert!(members.iter().all(Option::is_some));
        assert!(claim("claim-b", false).is_none());
        assert!(claim("claim-a", true).is_none());
        drop(members);

        let standalone = claim("claim-b", true);
        assert!(standalone.is_some());
        assert!(claim("claim-b", true).is_none());
        assert!(!dir.path().join("claim-a").exists());
    }
}
