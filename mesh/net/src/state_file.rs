//! The file of a saved replica, and its replacement in one step.
//!
//! Layout: [`MAGIC`], then records, then the XXH3-128 checksum of everything before it. A record is its length (32
//! bits, little endian) and its bytes. The first record is the [`Header`], the others are sections, and an empty one
//! ends them.
//!
//! The checksum detects damage. It does not authenticate: the directory is trusted like a member of the mesh.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};

use covey_crdt::timestamp::WallMs;
use covey_mesh::node::NodeConfig;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

/// Name of the file in its directory.
pub(crate) const NAME: &str = "replica";
/// Start of the file. The number is the version of the layout, including that of sections.
const MAGIC: &[u8] = b"covey replica 1\n";
/// An older file is ignored, in milliseconds. The mesh may have lost its state since then, and have counted the
/// incarnations again. Higher counters in the file would then replace newer coverage.
const AGE_MS_MAX: u64 = 24 * 3_600_000;
/// Written bytes after which the file is flushed, because unwritten pages count towards the memory limit of a
/// container.
const UNSYNCED_BYTES_MAX: usize = 32 << 20;

/// The origin of a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    cluster: String,
    /// Identifies the hash key, and does not reveal it.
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

    /// Returns the reason why a gateway with the header `own` must not use this file.
    fn check(&self, own: &Self) -> io::Result<()> {
        let age_ms = own.saved_ms.saturating_sub(self.saved_ms);
        if self.cluster != own.cluster {
            Err(invalid(format!(
                "it belongs to the mesh {:?}",
                self.cluster
            )))
        } else if self.key_id != own.key_id {
            Err(invalid("it was written with another hash key"))
        } else if age_ms > AGE_MS_MAX {
            Err(invalid(format!("it is {} hours old", age_ms / 3_600_000)))
        } else {
            Ok(())
        }
    }
}

/// A file that is being written. The previous one stays until [`Self::finish`].
pub(crate) struct SectionWriter {
    dir: PathBuf,
    file: BufWriter<File>,
    checksum: Xxh3,
    bytes: u64,
    unsynced: usize,
    /// Gateways that share a directory take turns.
    _lock: File,
}

impl SectionWriter {
    pub(crate) fn create(dir: &Path, header: &Header) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let lock = private().open(dir.join("lock"))?;
        // Some network file systems have no locks. The checksum then detects a file that two gateways wrote.
        let _ = lock.lock();
        let mut writer = Self {
            dir: dir.to_owned(),
            file: BufWriter::new(private().truncate(true).open(temporary(dir))?),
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

    /// Replaces the previous file. Returns the size of the new one in bytes.
    pub(crate) fn finish(mut self) -> io::Result<u64> {
        self.add(&[])?;
        self.write(&self.checksum.digest128().to_le_bytes())?;
        self.file.flush()?;
        // Otherwise, a power failure could leave the new name with incomplete content.
        self.file.get_ref().sync_all()?;
        fs::rename(temporary(&self.dir), self.dir.join(NAME))?;
        // Not all file systems support this. Without it, a power failure can bring back the previous file.
        let _ = File::open(&self.dir).and_then(|dir| dir.sync_all());
        Ok(self.bytes)
    }
}

impl Drop for SectionWriter {
    /// Frees the space of an incomplete file, which may have filled the disk.
    fn drop(&mut self) {
        let _ = fs::remove_file(temporary(&self.dir));
    }
}

/// The sections of a file that is intact and belongs to this mesh.
pub(crate) struct SectionReader {
    file: BufReader<File>,
    /// Size of the file in bytes. It bounds the length of a record.
    pub(crate) bytes: u64,
}

impl SectionReader {
    /// Opens a file and checks all of it, so that no part of a damaged file is used. `progress` is called for each
    /// record.
    ///
    /// # Errors
    /// The text of the error is the reason for ignoring the file.
    pub(crate) fn open(path: &Path, own: &Header, progress: impl Fn()) -> io::Result<Self> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let mut reader = Self {
            file: BufReader::new(file),
            bytes,
        };
        let header = reader.verify(progress).map_err(|error| {
            let is_cut = error.kind() == io::ErrorKind::UnexpectedEof;
            if is_cut { damaged() } else { error }
        })?;
        header.check(own)?;
        reader.file.seek(io::SeekFrom::Start(MAGIC.len() as u64))?;
        reader.next()?;
        Ok(reader)
    }

    fn verify(&mut self, progress: impl Fn()) -> io::Result<Header> {
        if self.read::<{ MAGIC.len() }>()? != MAGIC {
            return Err(invalid(
                "it is no replica, or has the format of another version",
            ));
        }
        let (mut checksum, mut header) = (Xxh3::new(), None);
        checksum.update(MAGIC);
        while let Some(record) = self.next()? {
            checksum.update(&(record.len() as u32).to_le_bytes());
            checksum.update(&record);
            header = header.or(Some(record));
            progress();
        }
        checksum.update(&0_u32.to_le_bytes());
        if self.read()? != checksum.digest128().to_le_bytes() {
            return Err(damaged());
        }
        rmp_serde::from_slice(&header.unwrap_or_default()).map_err(|_| damaged())
    }

    /// Returns the next record; `None` after the last one.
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
    private().open(&probe)?;
    // Another gateway may have removed it.
    let _ = fs::remove_file(probe);
    Ok(())
}

/// Returns the options for a file that only its owner can read: it has the addresses of workers and the hashes of
/// prompts.
fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create(true);
    options
}

fn temporary(dir: &Path) -> PathBuf {
    dir.join(NAME).with_extension("new")
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

pub(crate) fn damaged() -> io::Error {
    invalid("it is damaged")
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

    fn load(dir: &Path, own: &Header) -> Result<Vec<Vec<u8>>, String> {
        let mut reader =
            SectionReader::open(&dir.join(NAME), own, || {}).map_err(|error| error.to_string())?;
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
        assert!(!temporary(dir.path()).exists());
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
        for (own, why) in [
            (header("other", 7, 0), "it belongs to the mesh \"covey\""),
            (
                header("covey", 8, 0),
                "it was written with another hash key",
            ),
            (header("covey", 7, 2 * AGE_MS_MAX), "it is 48 hours old"),
        ] {
            assert_eq!(load(dir.path(), &own), Err(why.to_owned()));
        }
    }
}
