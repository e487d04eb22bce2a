//! Reads and atomically replaces a state file.
//!
//! The file consists of a line with its format version, a sequence of records, and an XXH3-128 checksum of everything
//! before it. Each record has a little-endian `u32` length prefix. The first record is the [`Header`], the following ones
//! are *sections* (opaque chunks of the replica), and an empty record marks the end.
//!
//! Every released format stays readable. The reader converts older sections, so its callers know only the current format.
//!
//! The checksum detects corruption but not tampering, so the directory must be as trusted as a mesh member.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};

use covey_crdt::hash::HashKey;
use covey_crdt::timestamp::WallMs;
use covey_mesh::node::{NodeConfig, convert_format_1};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

/// The first line of a file consists of this text and the format version.
const MAGIC: &str = "covey replica ";
/// The format that this version writes. The number also covers the section encoding.
const FORMAT: u32 = 2;
/// Limits the first line and the header, so that a damaged length cannot exhaust the memory.
const HEAD_BYTES_MAX: u64 = 4_096;
/// The file is synced after this many bytes, because dirty pages count towards a container's memory limit.
const UNSYNCED_BYTES_MAX: usize = 32 << 20;

/// Records which mesh wrote the file, and when.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) cluster: String,
    /// Identifies the hash key without revealing it.
    key_id: u64,
    saved_ms: u64,
}

/// How a file's writer relates to the gateway that reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kinship {
    SameMesh,
    /// The gateway has changed its secret, or switched between standalone and mesh mode. The file's commands still
    /// apply, but its hashes are useless.
    OtherKey,
    OtherCluster,
}

impl Header {
    pub(crate) fn new(config: &NodeConfig, wall: WallMs) -> Self {
        Self {
            cluster: config.cluster.clone(),
            key_id: config.key_id.0,
            saved_ms: wall.0,
        }
    }

    /// Returns whether the writer had no secret.
    pub(crate) fn is_standalone(&self) -> bool {
        self.key_id == HashKey::ZERO.id().0
    }

    /// Compares a file's header with the one that this gateway would write.
    pub(crate) fn kinship(&self, ours: &Self) -> Kinship {
        // A standalone gateway usually gets its cluster name together with its secret.
        let has_switched_mode = self.is_standalone() != ours.is_standalone();
        if self.cluster != ours.cluster && !has_switched_mode {
            Kinship::OtherCluster
        } else if self.key_id != ours.key_id {
            Kinship::OtherKey
        } else {
            Kinship::SameMesh
        }
    }
}

/// Writes a new state file under a temporary name. The previous file stays intact until [`Self::finish`].
pub(crate) struct SectionWriter {
    path: PathBuf,
    file: BufWriter<File>,
    checksum: Xxh3,
    bytes: u64,
    unsynced: usize,
}

impl SectionWriter {
    /// Creates the temporary file that will replace `path`, and writes its header.
    pub(crate) fn create(path: &Path, header: &Header) -> io::Result<Self> {
        let mut writer = Self {
            path: path.to_owned(),
            file: BufWriter::new(owner_only().truncate(true).open(temporary_path(path))?),
            checksum: Xxh3::new(),
            bytes: 0,
            unsynced: 0,
        };
        writer.write(first_line(FORMAT).as_bytes())?;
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
        fs::rename(temporary_path(&self.path), &self.path)?;
        // Syncing the directory makes the rename durable, but not every file system supports it.
        let _ = File::open(self.path.with_file_name(".")).and_then(|dir| dir.sync_all());
        Ok(self.bytes)
    }
}

impl Drop for SectionWriter {
    /// Deletes an incomplete file, which may have filled the disk.
    fn drop(&mut self) {
        let _ = fs::remove_file(temporary_path(&self.path));
    }
}

/// Reads the sections of a state file.
pub(crate) struct SectionReader {
    file: BufReader<File>,
    /// The file size, which bounds the length of any record.
    bytes: u64,
    format: u32,
    pub(crate) header: Header,
}

impl SectionReader {
    /// Opens a file, and reads its header.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is not a state file, or has a later format.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        // Opening a named pipe would block.
        if !path.is_file() {
            return Err(invalid("it is not a regular file"));
        }
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let mut file = BufReader::new(file);

        let format = read_format(&mut file)?;
        let header = read_record(&mut file, HEAD_BYTES_MAX)?;
        let header = rmp_serde::from_slice(&header).map_err(|_| damaged())?;
        Ok(Self {
            file,
            bytes,
            format,
            header,
        })
    }

    /// Verifies the whole file. This must precede [`Self::next_section`], so that no part of a corrupt file is ever
    /// used. `progress` is called after each record.
    pub(crate) fn verify(&mut self, progress: impl Fn()) -> io::Result<()> {
        let first_section = self.file.stream_position()?;
        let first_line = first_line(self.format);
        self.file
            .seek(io::SeekFrom::Start(first_line.len() as u64))?;

        let mut checksum = Xxh3::new();
        checksum.update(first_line.as_bytes());
        loop {
            let record = read_record(&mut self.file, self.bytes)?;
            checksum.update(&(record.len() as u32).to_le_bytes());
            checksum.update(&record);
            if record.is_empty() {
                break;
            }
            progress();
        }

        let mut stored = [0; 16];
        read_exact(&mut self.file, &mut stored)?;
        if stored != checksum.digest128().to_le_bytes() {
            return Err(damaged());
        }
        self.file.seek(io::SeekFrom::Start(first_section))?;
        Ok(())
    }

    /// Returns the next section in the current format, or `None` at the end marker.
    pub(crate) fn next_section(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut section = read_record(&mut self.file, self.bytes)?;
        if section.is_empty() {
            return Ok(None);
        }

        if self.format == 1 {
            let saved_at = WallMs(self.header.saved_ms);
            section = convert_format_1(&section, saved_at).map_err(|_| damaged())?;
        }
        Ok(Some(section))
    }
}

fn first_line(format: u32) -> String {
    format!("{MAGIC}{format}\n")
}

/// Reads the first line, and returns the format version if this gateway can read it.
fn read_format(file: &mut impl BufRead) -> io::Result<u32> {
    let mut line = Vec::new();
    file.take(HEAD_BYTES_MAX).read_until(b'\n', &mut line)?;
    let line = String::from_utf8_lossy(&line);

    let number = line.strip_prefix(MAGIC).map(str::trim_end);
    match number.and_then(|number| number.parse().ok()) {
        Some(format @ 1..=FORMAT) => Ok(format),
        Some(format) if format > FORMAT => Err(invalid(format!(
            "it has format {format}, which needs a later version of Covey"
        ))),
        _ => Err(invalid("it is corrupt, or not a state file")),
    }
}

/// Reads a record of at most `bytes_max` bytes. The end marker is an empty record.
fn read_record(file: &mut impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    read_exact(file, &mut length)?;
    let length = u32::from_le_bytes(length);
    if u64::from(length) > bytes_max {
        return Err(damaged());
    }

    let mut record = vec![0; length as usize];
    read_exact(file, &mut record)?;
    Ok(record)
}

/// Fills `buffer`, and reports a file that ends early as corrupt.
fn read_exact(file: &mut impl Read, buffer: &mut [u8]) -> io::Result<()> {
    match file.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged()),
        result => result,
    }
}

/// Returns options for creating a file that only its owner can read. The state file needs this, because it contains
/// worker addresses and prompt hashes.
pub(crate) fn owner_only() -> OpenOptions {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create(true);
    options
}

fn temporary_path(path: &Path) -> PathBuf {
    path.with_extension("new")
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

pub(crate) fn damaged() -> io::Error {
    invalid("it is corrupt")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster: &str, key_id: u64) -> Header {
        Header {
            cluster: cluster.to_owned(),
            key_id,
            saved_ms: 5,
        }
    }

    fn save(path: &Path, sections: &[&[u8]]) -> SectionWriter {
        let mut writer = SectionWriter::create(path, &header("covey", 7)).expect("a directory");
        for section in sections {
            writer.add(section).expect("room");
        }
        writer
    }

    fn load(path: &Path) -> Result<Vec<Vec<u8>>, String> {
        let mut reader = SectionReader::open(path).map_err(|error| error.to_string())?;
        reader.verify(|| {}).map_err(|error| error.to_string())?;
        Ok(std::iter::from_fn(|| reader.next_section().expect("an intact file")).collect())
    }

    // Other bytes need a new format version, and a conversion of this one.
    #[test]
    fn the_framing_of_format_2_is_pinned() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("replica");
        save(&path, &[b"one"]).finish().expect("room");

        let body = b"covey replica 2\n\x09\0\0\0\x93\xa5covey\x07\x05\x03\0\0\0one\0\0\0\0";
        let checksum = xxhash_rust::xxh3::xxh3_128(body).to_le_bytes();
        assert_eq!(
            fs::read(path).expect("the file"),
            [&body[..], &checksum].concat()
        );
    }

    #[test]
    fn an_unfinished_save_leaves_the_previous_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("replica");
        save(&path, &[b"one", b"two"]).finish().expect("room");
        drop(save(&path, &[b"three"]));
        assert_eq!(load(&path), Ok(vec![b"one".to_vec(), b"two".to_vec()]));
        assert!(!temporary_path(&path).exists());
    }

    #[test]
    fn each_changed_byte_and_each_cut_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("replica");
        save(&path, &[b"one", b"two"]).finish().expect("room");
        let intact = fs::read(&path).expect("the file");
        for at in 0..intact.len() {
            let flipped = [0x81, 0x03].map(|bits| {
                let mut changed = intact.clone();
                changed[at] ^= bits;
                changed
            });
            for bytes in [&flipped[0][..], &flipped[1][..], &intact[..at]] {
                fs::write(&path, bytes).expect("room");
                assert!(load(&path).is_err(), "{at}");
            }
        }
    }

    #[test]
    fn commands_follow_a_new_key_or_mode_but_stay_within_a_cluster() {
        let standalone = HashKey::ZERO.id().0;
        for (theirs, ours, kinship) in [
            (("a", 7), ("a", 7), Kinship::SameMesh),
            (("a", 7), ("a", 8), Kinship::OtherKey),
            (("covey", standalone), ("a", 7), Kinship::OtherKey),
            (("a", 7), ("covey", standalone), Kinship::OtherKey),
            (("a", 7), ("b", 7), Kinship::OtherCluster),
            (("a", 7), ("b", 8), Kinship::OtherCluster),
            (("a", standalone), ("b", standalone), Kinship::OtherCluster),
        ] {
            let found = header(theirs.0, theirs.1).kinship(&header(ours.0, ours.1));
            assert_eq!(found, kinship, "{theirs:?}, {ours:?}");
        }
    }
}
