//! Reads and atomically replaces the state file, which stores the replica across restarts.
//!
//! The file consists of [`MAGIC`], a sequence of records, and an XXH3-128 checksum of everything before it. Each record
//! has a little-endian `u32` length prefix. The first record is the [`Header`], the following ones are *sections*
//! (opaque chunks of the replica), and an empty record marks the end.
//!
//! The checksum detects corruption but not tampering, so the directory must be as trusted as a mesh member.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use covey_crdt::timestamp::WallMs;
use covey_mesh::node::NodeConfig;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

/// The file name within the state directory.
pub(crate) const NAME: &str = "replica";
/// The first bytes of the file. The number is the format version, which also covers the section encoding.
const MAGIC: &[u8] = b"covey replica 2\n";
/// Older files are ignored. The mesh may have lost its state in the meantime and restarted its worker incarnation
/// counters, in which case the file's higher counters would override newer data.
const AGE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The file is synced after this many bytes, because dirty pages count towards a container's memory limit.
const UNSYNCED_BYTES_MAX: usize = 32 << 20;

/// Records which mesh wrote the file, and when.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    cluster: String,
    /// Identifies the hash key without revealing it.
    key_id: u64,
    saved_ms: u64,
}

impl Header {
    pub(crate) fn new(config: &NodeConfig, wall: WallMs) -> Self {
        Self {
            cluster: config.cluster.clone(),
            key_id: config.key_id.0,
            saved_ms: wall.0,
        }
    }

    /// Checks that the file is recent and belongs to this mesh. `expected` is the header that we would write now.
    fn check(&self, expected: &Self) -> io::Result<()> {
        let age = Duration::from_millis(expected.saved_ms.saturating_sub(self.saved_ms));
        if self.cluster != expected.cluster {
            Err(invalid(format!(
                "the file belongs to cluster {:?}",
                self.cluster
            )))
        } else if self.key_id != expected.key_id {
            Err(invalid("the file was written with a different hash key"))
        } else if age > AGE_MAX {
            Err(invalid(format!(
                "the file is {} hours old",
                age.as_secs() / 3_600
            )))
        } else {
            Ok(())
        }
    }
}

/// Writes a new state file under a temporary name. The previous file stays intact until [`Self::finish`].
pub(crate) struct SectionWriter {
    dir: PathBuf,
    file: BufWriter<File>,
    checksum: Xxh3,
    bytes: u64,
    unsynced: usize,
    /// Serializes writes from gateways that share a directory.
    _lock: File,
}

impl SectionWriter {
    /// Locks the directory, creates the temporary file and writes its header.
    pub(crate) fn create(dir: &Path, header: &Header) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let lock = owner_only().open(dir.join("lock"))?;
        // Some network file systems do not support locks. There, the checksum catches interleaved writes.
        let _ = lock.lock();

        let mut writer = Self {
            dir: dir.to_owned(),
            file: BufWriter::new(owner_only().truncate(true).open(temporary_path(dir))?),
            checksum: Xxh3::new(),
            bytes: 0,
            unsynced: 0,
            _lock: lock,
        };
        writer.write(MAGIC)?;
        writer.add(&rmp_serde::to_vec(header).map_err(io::Error::other)?)?;
        Ok(writer)
    }

    /// Appends a record.
    pub(crate) fn add(&mut self, record: &[u8]) -> io::Result<()> {
        let length = u32::try_from(record.len()).map_err(io::Error::other)?;
        self.write(&length.to_le_bytes())?;
        self.write(record)?;

        self.unsynced += record.len();
        if self.unsynced >= UNSYNCED_BYTES_MAX {
            self.unsynced = 0;
            self.file.get_ref().sync_data()?;
        }
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.bytes += bytes.len() as u64;
        self.file.write_all(bytes)
    }

    /// Completes the file and renames it over the previous one. Returns its size in bytes.
    pub(crate) fn finish(mut self) -> io::Result<u64> {
        self.add(&[])?;
        self.write(&self.checksum.digest128().to_le_bytes())?;
        self.file.flush()?;

        // Sync before renaming, or a power failure could leave an incomplete file under the final name.
        self.file.get_ref().sync_all()?;
        fs::rename(temporary_path(&self.dir), self.dir.join(NAME))?;
        // Syncing the directory makes the rename durable, but not every file system supports it.
        let _ = File::open(&self.dir).and_then(|dir| dir.sync_all());
        Ok(self.bytes)
    }
}

impl Drop for SectionWriter {
    /// Deletes an incomplete file, which may have filled the disk.
    fn drop(&mut self) {
        let _ = fs::remove_file(temporary_path(&self.dir));
    }
}

/// Reads the sections of a verified state file.
pub(crate) struct SectionReader {
    file: BufReader<File>,
    /// The file size, which also bounds the length of any record.
    pub(crate) bytes: u64,
}

impl SectionReader {
    /// Opens a file and verifies all of it up front, so that no part of a corrupt file is ever used. `progress` is
    /// called after each record.
    ///
    /// # Errors
    /// Fails if the file is unreadable, corrupt, too old or from another mesh.
    pub(crate) fn open(path: &Path, expected: &Header, progress: impl Fn()) -> io::Result<Self> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let mut reader = Self {
            file: BufReader::new(file),
            bytes,
        };

        let header = reader.verify(progress).map_err(|error| {
            let is_truncated = error.kind() == io::ErrorKind::UnexpectedEof;
            if is_truncated { damaged() } else { error }
        })?;
        header.check(expected)?;

        // Rewind and skip the header, so that the next record is the first section.
        reader.file.seek(io::SeekFrom::Start(MAGIC.len() as u64))?;
        reader.next()?;
        Ok(reader)
    }

    /// Reads the whole file, checks its magic bytes and checksum, and returns its header.
    fn verify(&mut self, progress: impl Fn()) -> io::Result<Header> {
        if self.read::<{ MAGIC.len() }>()? != MAGIC {
            return Err(invalid(
                "the file is not a state file, or was written by an incompatible version",
            ));
        }

        let mut header = None;
        let mut checksum = Xxh3::new();
        checksum.update(MAGIC);
        while let Some(record) = self.next()? {
            checksum.update(&(record.len() as u32).to_le_bytes());
            checksum.update(&record);
            if header.is_none() {
                header = Some(record);
            }
            progress();
        }
        // The checksum also covers the empty record that marks the end.
        checksum.update(&0_u32.to_le_bytes());

        if self.read()? != checksum.digest128().to_le_bytes() {
            return Err(damaged());
        }
        rmp_serde::from_slice(&header.unwrap_or_default()).map_err(|_| damaged())
    }

    /// Returns the next record, or `None` at the end marker.
    pub(crate) fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let length = u32::from_le_bytes(self.read()?);
        if u64::from(length) > self.bytes {
            return Err(damaged());
        }
        let mut record = vec![0; length as usize];
        self.file.read_exact(&mut record)?;
        Ok((length > 0).then_some(record))
    }

    fn read<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.file.read_exact(&mut bytes).map(|()| bytes)
    }
}

/// Creates the directory if it is missing, and checks that files can be created in it.
pub(crate) fn check_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let probe = dir.join("probe");
    owner_only().open(&probe)?;
    // Another gateway that shares the directory may have removed the file already.
    let _ = fs::remove_file(probe);
    Ok(())
}

/// Returns options for creating a file that only its owner can read. The state file needs this, because it contains
/// worker addresses and prompt hashes.
fn owner_only() -> OpenOptions {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create(true);
    options
}

fn temporary_path(dir: &Path) -> PathBuf {
    dir.join(NAME).with_extension("new")
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

pub(crate) fn damaged() -> io::Error {
    invalid("the file is corrupt")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster: &str, key_id: u64, saved_ms: u64) -> Header {
        Header {
            cluster: cluster.to_owned(),
            key_id,
            saved_ms,
        }
    }

    fn save(dir: &Path, sections: &[&[u8]]) -> SectionWriter {
        let mut writer = SectionWriter::create(dir, &header("covey", 7, 0)).expect("a directory");
        for section in sections {
            writer.add(section).expect("room");
        }
        writer
    }

    fn load(dir: &Path, expected: &Header) -> Result<Vec<Vec<u8>>, String> {
        let mut reader = SectionReader::open(&dir.join(NAME), expected, || {})
            .map_err(|error| error.to_string())?;
        Ok(std::iter::from_fn(|| reader.next().expect("an intact file")).collect())
    }

    #[test]
    fn a_directory_is_usable_only_if_a_file_can_be_created_in_it() {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("new/state");
        check_dir(&dir).expect("it is created");
        assert_eq!(fs::read_dir(&dir).expect("a directory").count(), 0);
        // Permissions do not stop root, but a directory cannot be opened as a file.
        fs::create_dir(dir.join("probe")).expect("a directory");
        assert!(check_dir(&dir).is_err());
    }

    #[test]
    fn an_unfinished_save_leaves_the_previous_file() {
        let dir = tempfile::tempdir().expect("a directory");
        save(dir.path(), &[b"one", b"two"]).finish().expect("room");
        drop(save(dir.path(), &[b"three"]));
        let sections = load(dir.path(), &header("covey", 7, 0));
        assert_eq!(sections, Ok(vec![b"one".to_vec(), b"two".to_vec()]));
        assert!(!temporary_path(dir.path()).exists());
    }

    #[test]
    fn each_changed_byte_and_each_cut_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        save(dir.path(), &[b"one", b"two"]).finish().expect("room");
        let path = dir.path().join(NAME);
        let intact = fs::read(&path).expect("the file");
        for at in 0..intact.len() {
            let mut changed = intact.clone();
            changed[at] ^= 0x81;
            for bytes in [&changed[..], &intact[..at]] {
                fs::write(&path, bytes).expect("room");
                assert!(load(dir.path(), &header("covey", 7, 0)).is_err(), "{at}");
            }
        }
    }

    #[test]
    fn foreign_and_old_files_are_ignored_with_their_reason() {
        let dir = tempfile::tempdir().expect("a directory");
        save(dir.path(), &[b"one"]).finish().expect("room");
        for (expected, reason) in [
            (
                header("other", 7, 0),
                "the file belongs to cluster \"covey\"",
            ),
            (
                header("covey", 8, 0),
                "the file was written with a different hash key",
            ),
            (
                header("covey", 7, 2 * AGE_MAX.as_millis() as u64),
                "the file is 48 hours old",
            ),
        ] {
            assert_eq!(load(dir.path(), &expected), Err(reason.to_owned()));
        }
    }
}
