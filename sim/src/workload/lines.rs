//! Reads JSON Lines files, either plain or compressed with Zstandard or gzip.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use serde::de::DeserializeOwned;

use super::error::{LINE_MIB_MAX, TraceError, TraceProblem};

/// The magic number at the start of a Zstandard file.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Some Windows tools write this at the start of a UTF-8 file.
pub(super) const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
const LINE_BYTES_MAX: usize = LINE_MIB_MAX << 20;

/// A streaming reader that parses one line at a time and skips blank lines.
pub(crate) struct Lines<'a> {
    pub(super) path: &'a Path,
    reader: Box<dyn BufRead>,
    line: Vec<u8>,
    /// The current line's number, starting from 1.
    pub(super) line_number: usize,
    /// The number of uncompressed bytes consumed so far.
    pub(super) bytes_read: u64,
    /// Whether the next call to [`Self::advance`] stays on the current line.
    is_put_back: bool,
    /// Whether the last line was cut off, for example because the recorder was killed. Such a line is skipped.
    pub(super) is_truncated: bool,
}

impl<'a> Lines<'a> {
    pub(super) fn open(path: &'a Path) -> Result<Self, TraceError> {
        let reader = open_decompressed(path)
            .map_err(|error| TraceError::new(path, TraceProblem::Io(error)))?;
        Ok(Self::new(path, reader))
    }

    /// Reads from `reader`, which has the decompressed content of the file at `path`.
    pub(super) fn new(path: &'a Path, reader: Box<dyn BufRead>) -> Self {
        Self {
            path,
            reader,
            line: Vec::new(),
            line_number: 0,
            bytes_read: 0,
            is_put_back: false,
            is_truncated: false,
        }
    }

    /// Parses the next non-blank line. Returns `None` at the end of the file, or if the last line is cut off.
    pub(super) fn read<T: DeserializeOwned>(&mut self) -> Result<Option<T>, TraceError> {
        if !self.advance()? {
            return Ok(None);
        }
        let Some(line) = self.current() else {
            return Err(self.line_error(TraceProblem::LineTooLong));
        };

        match serde_json::from_slice(line) {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.is_eof() && !self.line.ends_with(b"\n") => {
                self.is_truncated = true;
                Ok(None)
            }
            Err(error) => Err(self.line_error(TraceProblem::Json(error))),
        }
    }

    /// Moves to the next non-blank line. Returns `false` at the end of the file.
    pub(super) fn advance(&mut self) -> Result<bool, TraceError> {
        if std::mem::take(&mut self.is_put_back) {
            return Ok(true);
        }

        loop {
            self.read_line()
                .map_err(|error| self.file_error(TraceProblem::Io(error)))?;
            if self.line.is_empty() {
                return Ok(false);
            }
            if self.current().is_none_or(|line| !line.is_empty()) {
                return Ok(true);
            }
        }
    }

    /// Returns the current line, or `None` if it exceeds the size limit.
    pub(super) fn current(&self) -> Option<&[u8]> {
        let line = self
            .line
            .strip_prefix(BYTE_ORDER_MARK)
            .unwrap_or(&self.line);
        (self.line.len() <= LINE_BYTES_MAX).then(|| line.trim_ascii_end())
    }

    /// Makes the next read return the current line again.
    pub(super) const fn put_back(&mut self) {
        self.is_put_back = true;
    }

    /// Returns everything after the current line, for another parser. The last line always ends with a line feed.
    pub(super) fn remainder(&mut self) -> impl io::Read {
        self.reader.by_ref().chain(&b"\n"[..])
    }

    /// Reads one line, and discards whatever exceeds the size limit.
    fn read_line(&mut self) -> io::Result<()> {
        self.line.clear();
        self.line_number += 1;

        let mut limited = self.reader.by_ref().take(LINE_BYTES_MAX as u64 + 1);
        let mut bytes = limited.read_until(b'\n', &mut self.line)?;
        if bytes > LINE_BYTES_MAX && !self.line.ends_with(b"\n") {
            bytes += self.reader.skip_until(b'\n')?;
        }
        self.bytes_read += bytes as u64;
        Ok(())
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
pub(super) fn open_decompressed(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut file = BufReader::new(File::open(path)?);
    if file.fill_buf()?.starts_with(&ZSTD_MAGIC) {
        return Ok(Box::new(BufReader::new(zstd::Decoder::with_buffer(file)?)));
    }
    if file.fill_buf()?.starts_with(&GZIP_MAGIC) {
        return Ok(Box::new(BufReader::new(MultiGzDecoder::new(file))));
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
