//! Opens files that may be compressed with Zstandard or gzip, and reads them line by line.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::bufread::MultiGzDecoder;
use serde::de::DeserializeOwned;

use super::error::{LINE_MIB_MAX, TraceError, TraceProblem};

/// The magic number at the start of a Zstandard file.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Some Windows tools write this at the start of a UTF-8 file, so it can start any line of concatenated files.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
const LINE_BYTES_MAX: usize = LINE_MIB_MAX << 20;
/// How much of a file is searched to recognize its format.
const HEAD_BYTES: u64 = 16 * 1024;

/// A streaming reader that parses one line at a time and skips blank lines.
pub(super) struct Lines<'a, R> {
    path: &'a Path,
    reader: R,
    line: Vec<u8>,
    /// The current line's number, starting from 1.
    pub(super) line_number: usize,
}

impl<'a, R: BufRead> Lines<'a, R> {
    /// Reads from `reader`, which has the decompressed content of the file at `path`.
    pub(super) const fn new(path: &'a Path, reader: R) -> Self {
        Self {
            path,
            reader,
            line: Vec::new(),
            line_number: 0,
        }
    }

    /// Parses the next non-blank line. Returns `None` at the end of the file, or if the last line is cut off.
    fn read<T: DeserializeOwned>(&mut self) -> Result<Option<T>, TraceError> {
        if !self.advance()? {
            return Ok(None);
        }
        let Some(line) = self.current() else {
            return Err(self.line_error(TraceProblem::LineTooLong));
        };

        match serde_json::from_slice(line) {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.is_eof() && !self.line.ends_with(b"\n") => Ok(None),
            Err(error) => Err(self.line_error(TraceProblem::Json(error))),
        }
    }

    /// Moves to the next non-blank line. Returns `false` at the end of the file.
    pub(super) fn advance(&mut self) -> Result<bool, TraceError> {
        loop {
            self.read_line()
                .map_err(|error| TraceError::new(self.path, error))?;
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
        let unmarked = self.line.strip_prefix(BYTE_ORDER_MARK);
        let line = unmarked.unwrap_or(&self.line);
        (self.line.len() <= LINE_BYTES_MAX).then(|| line.trim_ascii_end())
    }

    /// Reads one line, and discards whatever exceeds the size limit.
    fn read_line(&mut self) -> io::Result<()> {
        self.line.clear();
        self.line_number += 1;

        let mut limited = self.reader.by_ref().take(LINE_BYTES_MAX as u64 + 1);
        if limited.read_until(b'\n', &mut self.line)? > LINE_BYTES_MAX
            && !self.line.ends_with(b"\n")
        {
            self.reader.skip_until(b'\n')?;
        }
        Ok(())
    }

    /// Creates an error that points at the current line.
    pub(super) fn line_error(&self, problem: TraceProblem) -> TraceError {
        TraceError {
            line: Some(self.line_number),
            ..TraceError::new(self.path, problem)
        }
    }
}

/// Parses every line in a file as a `T`.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, TraceError> {
    let opened = open_decompressed(path).and_then(peek);
    let (_, content) = opened.map_err(|error| TraceError::new(path, error))?;
    let mut lines = Lines::new(path, content);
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

/// Returns the first bytes of `content`, and a reader for all of it. UTF-16 with a byte order mark becomes UTF-8.
pub(super) fn peek<R: Read>(content: R) -> io::Result<(Vec<u8>, BufReader<impl Read>)> {
    let mut content = DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(content);

    // If a compressed file is cut off, the reader reports that again after the bytes that it has.
    let mut head = Vec::new();
    if let Err(error) = content.by_ref().take(HEAD_BYTES).read_to_end(&mut head)
        && (error.kind() != io::ErrorKind::UnexpectedEof || head.is_empty())
    {
        return Err(error);
    }
    let reader = BufReader::new(Cursor::new(head.clone()).chain(content));
    Ok((head, reader))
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
