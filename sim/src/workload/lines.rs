//! Reads JSON Lines files, either plain or compressed with Zstandard.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read as _};
use std::path::Path;

use serde::de::DeserializeOwned;

use super::error::{TraceError, TraceProblem};

/// The magic number at the start of a Zstandard file.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// A streaming reader that parses one line at a time and skips blank lines.
pub(crate) struct Lines<'a> {
    path: &'a Path,
    reader: Box<dyn BufRead>,
    line: Vec<u8>,
    /// The current line's number, starting from 1.
    line_number: usize,
    /// Whether the last line was cut off, for example because the recorder was killed. Such a line is skipped.
    pub(super) is_truncated: bool,
}

impl<'a> Lines<'a> {
    pub(super) fn open(path: &'a Path) -> Result<Self, TraceError> {
        let reader = open_decompressed(path)
            .map_err(|error| TraceError::new(path, TraceProblem::Io(error)))?;
        Ok(Self {
            path,
            reader,
            line: Vec::new(),
            line_number: 0,
            is_truncated: false,
        })
    }

    /// Parses the next non-blank line. Returns `None` at the end of the file, or if the last line is cut off.
    pub(super) fn read<T: DeserializeOwned>(&mut self) -> Result<Option<T>, TraceError> {
        self.line.clear();
        while self.line.trim_ascii().is_empty() {
            self.line.clear();
            self.line_number += 1;
            let bytes_read = self
                .reader
                .read_until(b'\n', &mut self.line)
                .map_err(|error| self.file_error(TraceProblem::Io(error)))?;
            if bytes_read == 0 {
                return Ok(None);
            }
        }

        match serde_json::from_slice(self.line.trim_ascii_end()) {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.is_eof() && !self.line.ends_with(b"\n") => {
                self.is_truncated = true;
                Ok(None)
            }
            Err(error) => Err(self.line_error(TraceProblem::Json(error))),
        }
    }

    /// Parses the next line without consuming it.
    pub(super) fn peek<T: DeserializeOwned>(&mut self) -> Result<Option<T>, TraceError> {
        let value = self.read()?;

        // Put the line back in front of the remaining input.
        let rest = std::mem::replace(&mut self.reader, Box::new(io::empty()));
        self.reader = Box::new(Cursor::new(std::mem::take(&mut self.line)).chain(rest));
        self.line_number -= 1;
        Ok(value)
    }

    /// Creates an error that points at the current line.
    pub(super) fn line_error(&self, problem: TraceProblem) -> TraceError {
        TraceError {
            line: Some(self.line_number),
            ..self.file_error(problem)
        }
    }

    /// Creates an error that concerns the whole file.
    pub(super) fn file_error(&self, problem: TraceProblem) -> TraceError {
        TraceError::new(self.path, problem)
    }
}

/// Parses every line in a file as a `T`.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, TraceError> {
    let mut lines = Lines::open(path)?;
    std::iter::from_fn(|| lines.read().transpose()).collect()
}

/// Opens a file, and decompresses it on the fly if necessary.
fn open_decompressed(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut file = BufReader::new(File::open(path)?);
    if file.fill_buf()?.starts_with(&ZSTD_MAGIC) {
        return Ok(Box::new(BufReader::new(zstd::Decoder::with_buffer(file)?)));
    }
    Ok(Box::new(file))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn written(bytes: &[u8]) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), bytes).expect("written");
        file
    }

    #[test]
    fn plain_and_compressed_files_read_alike() {
        let text = b"[1]\r\n[2, 3]\n";
        let packed = zstd::encode_all(&text[..], 3).expect("packed");
        for bytes in [&text[..], &packed] {
            let read: Vec<Vec<u8>> = read(written(bytes).path()).expect("lines");
            assert_eq!(read, [vec![1], vec![2, 3]]);
        }
    }

    #[test]
    fn an_invalid_line_is_reported_with_its_number() {
        let file = written(b"[1]\n[2]\n[3,\n");
        let why = read::<Vec<u8>>(file.path())
            .expect_err("cut off")
            .to_string();
        assert!(
            why.contains(&format!(
                "{} cannot be read as a trace: line 3: ",
                file.path().display()
            )),
            "{why}"
        );
        assert!(
            why.contains("(column 3)") && !why.contains("line 1"),
            "{why}"
        );
        let why = read::<Vec<u8>>(Path::new("/no/such/trace"))
            .expect_err("no file")
            .to_string();
        assert!(why.contains("/no/such/trace"), "{why}");
    }

    #[test]
    fn half_a_compressed_file_is_an_error() {
        let packed = zstd::encode_all(&b"[1]\n".repeat(1_000)[..], 3).expect("packed");
        assert!(read::<Vec<u8>>(written(&packed[..packed.len() / 2]).path()).is_err());
    }
}
