//! The files in the state directory, and the rule that a save never destroys a file that the gateway could not use.
//!
//! `replica` holds the whole replica. `commands` repeats only the operators' commands, so that they survive when the much
//! larger `replica` is damaged or unreadable (I23).
//!
//! Before a save replaces a file that the gateway could not use, it *sets that file aside* as `NAME.unused-N`. Every
//! start tries those files again, because the gateway may have the right version or secret by then. A file that was
//! loaded is deleted after the next save. If all numbers are taken, saving fails until an operator deletes a file.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use tracing::warn;

use crate::persistence::state_file::{Header, Kinship, SectionReader, owner_only};
use crate::statistics::saved_state::{SeenFile, UnusedFile};

/// How many files of each kind can be set aside.
const SET_ASIDE_MAX: u32 = 4;

/// The two kinds of state file. Both have the same format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Commands,
    Replica,
}

impl Kind {
    /// The kinds in the order in which they are saved and loaded.
    pub(crate) const ALL: [Self; 2] = [Self::Commands, Self::Replica];

    /// Returns the name of the file that saves write.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Commands => "commands",
            Self::Replica => "replica",
        }
    }

    /// Returns the names under which files of this kind are set aside.
    pub(crate) fn aside_names(self) -> impl Iterator<Item = String> {
        (1..=SET_ASIDE_MAX).map(move |number| format!("{}.unused-{number}", self.name()))
    }

    /// Returns why a gateway with the header `ours` cannot use all of a file with the header `theirs`, if it cannot.
    pub(crate) fn objection(self, theirs: &Header, ours: &Header) -> Option<String> {
        match (theirs.kinship(ours), self) {
            (Kinship::SameMesh, _) | (Kinship::OtherKey, Self::Commands) => None,
            (Kinship::OtherKey, Self::Replica) => {
                Some("its coverage needs another secret file".to_owned())
            }
            (Kinship::OtherCluster, _) => {
                Some(format!("it belongs to cluster {:?}", theirs.cluster))
            }
        }
    }
}

/// Returns a file's current version.
pub(crate) fn look_at(dir: &Path, name: &str) -> io::Result<SeenFile> {
    let metadata = fs::symlink_metadata(dir.join(name))?;
    Ok(SeenFile {
        name: name.to_owned(),
        version: Some((metadata.len(), metadata.modified()?)),
    })
}

/// Returns whether a file is known to have been deleted or replaced.
fn is_gone(dir: &Path, file: &SeenFile) -> bool {
    match look_at(dir, &file.name) {
        Ok(now) => file.version.is_some() && file.version != now.version,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// The state directory during one save. Gateways that share a directory save one at a time.
pub(crate) struct LockedDir<'a> {
    dir: &'a Path,
    _lock: File,
}

impl<'a> LockedDir<'a> {
    /// Creates the directory if it has been deleted, and waits for its lock.
    pub(crate) fn new(dir: &'a Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let lock = owner_only().open(dir.join("lock"))?;
        // Some network file systems do not support locks. There, the checksum catches interleaved writes.
        let _ = lock.lock();
        Ok(Self { dir, _lock: lock })
    }

    /// Updates `unused` with what others have done: an operator may have deleted a file, and a gateway that shares the
    /// directory may have set it aside.
    pub(crate) fn refresh(&self, unused: &mut Vec<UnusedFile>) {
        unused.retain_mut(|UnusedFile { file, .. }| {
            if !is_gone(self.dir, file) {
                return true;
            }

            let names = Kind::ALL.into_iter().flat_map(Kind::aside_names);
            let mut files = names.filter_map(|name| look_at(self.dir, &name).ok());
            let Some(renamed) = files.find(|other| other.version == file.version) else {
                return false;
            };
            *file = renamed;
            true
        });
    }

    /// Sets the current file of a kind aside, unless a gateway with the header `ours` may replace it. Updates `unused`.
    ///
    /// # Errors
    /// Fails if the file must be kept, but cannot be set aside.
    pub(crate) fn make_room(
        &self,
        kind: Kind,
        ours: &Header,
        unused: &mut Vec<UnusedFile>,
    ) -> io::Result<()> {
        let is_current = |unused: &UnusedFile| unused.name() == kind.name();
        if !unused.iter().any(is_current) {
            unused.extend(self.find_foreign(kind, ours)?);
        }
        let Some(current) = unused.iter_mut().find(|unused| is_current(unused)) else {
            return Ok(());
        };

        let free_name = kind
            .aside_names()
            .find(|name| look_at(self.dir, name).is_err());
        let Some(name) = free_name else {
            return Err(io::Error::other(format!(
                "{} is unusable, and {SET_ASIDE_MAX} files are set aside already; delete some",
                kind.name()
            )));
        };

        let path = self.dir.join(&name);
        fs::rename(self.dir.join(kind.name()), &path)?;
        if current.needs_attention {
            warn!(file = %path.display(), "set a state file aside, because {}", current.reason);
        }
        current.file.name = name;
        Ok(())
    }

    /// Returns the current file of a kind if it is not this mesh's. Since the start, a gateway of a later version, or one
    /// without a [claim](super::claim), may have written it.
    fn find_foreign(&self, kind: Kind, ours: &Header) -> io::Result<Option<UnusedFile>> {
        let file = match look_at(self.dir, kind.name()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };

        let objection = match SectionReader::open(&self.dir.join(kind.name())) {
            Ok(reader) => kind.objection(&reader.header, ours),
            Err(error) => Some(error.to_string()),
        };
        Ok(objection.map(|reason| UnusedFile::new(file, reason)))
    }

    /// Deletes the files that were set aside and then `loaded`. The save that has just ended contains their state.
    pub(crate) fn delete_loaded(&self, loaded: &[SeenFile]) {
        for file in loaded {
            let is_unchanged = look_at(self.dir, &file.name).is_ok_and(|now| now == *file);
            if is_unchanged {
                // If this fails, the next start loads the file again, which does no harm.
                let _ = fs::remove_file(self.dir.join(&file.name));
            }
        }
    }
}
