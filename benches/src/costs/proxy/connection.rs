//! [`Connection`]: minimal blocking HTTP/1.1. Unlike an HTTP library, it lets the benchmark control every write.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use super::TIMEOUT;

/// Either end of an HTTP connection.
pub(super) struct Connection {
    reader: BufReader<TcpStream>,
}

impl Connection {
    pub(super) fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self {
            reader: BufReader::new(stream),
        })
    }

    /// Returns a second handle for writing to this connection.
    pub(super) fn try_clone(&self) -> io::Result<Self> {
        Self::new(self.reader.get_ref().try_clone()?)
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.reader.get_mut().write_all(bytes)
    }

    /// Writes one chunk of a chunked body. An empty chunk ends the body.
    pub(super) fn write_chunk(&mut self, data: &str) -> io::Result<()> {
        self.write(format!("{:x}\r\n{data}\r\n", data.len()).as_bytes())
    }

    /// Reads whole lines until the text ends with `terminator`.
    pub(super) fn read_through(&mut self, terminator: &str) -> io::Result<String> {
        let mut text = String::new();
        while !text.ends_with(terminator) {
            if self.reader.read_line(&mut text)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(text)
    }

    /// Reads the head of a request or response, and also its body if the message has a `content-length`.
    pub(super) fn read_message(&mut self) -> io::Result<String> {
        let mut message = self.read_through("\r\n\r\n")?;

        let content_length = message
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let body_bytes = content_length
            .unwrap_or("0")
            .parse()
            .map_err(io::Error::other)?;
        self.reader
            .by_ref()
            .take(body_bytes)
            .read_to_string(&mut message)?;
        Ok(message)
    }
}
