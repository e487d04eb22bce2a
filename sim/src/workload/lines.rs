//! [`Lines`]: a file of JSON lines, plain or compressed with Zstandard.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read as _};
use std::path::Path;

use serde::de::DeserializeOwned;

/// First bytes of files compressed with Zstandard.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Reads one line at a time, and skips empty ones. The text of each error names the file.
pub(crate) struct Lines<'a> {
    path: &'a Path,
    reader: Box<dyn BufRead>,
    line: Vec<u8>,
    /// Number of the current line, from 1.
    number: usize,
    /// Whether the file ends within its last line, because its writer was killed. That line is skipped.
    pub(super) is_truncated: bool,
}

impl<'a> Lines<'a> {
    pub(super) fn open(path: &'a Path) -> Result<Self, String> {
        Ok(Self {
            path,
            reader: reader(path).map_err(|why| unreadable(path, &why))?,
            line: Vec::new(),
            number: 0,
            is_truncated: false,
        })
    }

    /// Returns the value of the next line; `None` at the end.
    pub(super) fn read<T: DeserializeOwned>(&mut self) -> Result<Option<T>, String> {
        self.line.clear();
        while self.line.trim_ascii().is_empty() {
            self.line.clear();
            self.number += 1;
            let read = self.reader.read_until(b'\n', &mut self.line);
            if read.map_err(|why| unreadable(self.path, &why))? == 0 {
                return Ok(None);
            }
        }
        match serde_json::from_slice(self.line.trim_ascii_end()) {
            Ok(value) => Ok(Some(value)),
            Err(why) if why.is_eof() && !self.line.ends_with(b"\n") => {
                self.is_truncated = true;
                Ok(None)
            }
            Err(why) => {
                // The parser counts every line as line 1.
                let text = why.to_string();
                let what = text
                    .rsplit_once(" at line ")
                    .map_or(&*text, |(what, _)| what);
                Err(self.invalid(&format!("{what} (column {})", why.column())))
            }
        }
    }

    /// Returns the value of the next line, which the next call of [`Self::read`] returns again.
    pub(super) fn peek<T: DeserializeOwned>(&mut self) -> Result<Option<T>, String> {
        let value = self.read()?;
        let rest = std::mem::replace(&mut self.reader, Box::new(io::empty()));
        self.reader = Box::new(Cursor::new(std::mem::take(&mut self.line)).chain(rest));
        self.number -= 1;
        Ok(value)
    }

    /// Returns the values of all further lines.
    pub(super) fn rest<T: DeserializeOwned>(&mut self) -> Result<Vec<T>, String> {
        std::iter::from_fn(|| self.read().transpose()).collect()
    }

    /// Returns the error text for a problem of the current line.
    pub(super) fn invalid(&self, why: &dyn Display) -> String {
        self.unreadable(&format!("line {}: {why}", self.number))
    }

    /// Returns the error text for a problem of the whole file.
    pub(super) fn unreadable(&self, why: &dyn Display) -> String {
        unreadable(self.path, why)
    }
}

/// Reads all lines.
///
/// # Errors
/// If the file cannot be read or a line is not a `T`. The text names the file and the line.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, String> {
    Lines::open(path)?.rest()
}

/// Returns the error text for a file that is not a trace.
pub(crate) fn unreadable(path: &Path, why: &dyn Display) -> String {
    format!("{} cannot be read as a trace: {why}", path.display())
}

fn reader(path: &Path) -> io::Result<Box<dyn BufRead>> {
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
        let why = read::<Vec<u8>>(file.path()).expect_err("cut off");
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
        let why = read::<Vec<u8>>(Path::new("/no/such/trace")).expect_err("no file");
        assert!(why.contains("/no/such/trace"), "{why}");
    }

    #[test]
    fn half_a_compressed_file_is_an_error() {
        let packed = zstd::encode_all(&b"[1]\n".repeat(1_000)[..], 3).expect("packed");
        assert!(read::<Vec<u8>>(written(&packed[..packed.len() / 2]).path()).is_err());
    }
}
