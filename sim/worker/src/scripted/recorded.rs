//! [`Recorded`]: an HTTP/1.1 request as a scripted worker received it, and a minimal parser for it.

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

const CRLF: &[u8] = b"\r\n";
const HEAD_END: &[u8] = b"\r\n\r\n";
const CHUNKED_BODY_END: &[u8] = b"\r\n0\r\n\r\n";

/// A received request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recorded {
    /// Request line and headers.
    pub head: String,
    /// The body, with any chunked transfer encoding removed.
    pub body: Vec<u8>,
}

impl Recorded {
    /// Returns the path without the query.
    pub fn path(&self) -> &str {
        self.head.split([' ', '?']).nth(1).unwrap_or_default()
    }

    /// Returns the first value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }
}

/// Reads one request. Returns `None` if it is malformed or the connection closes early.
pub(super) async fn read_request(stream: &mut TcpStream) -> Option<Recorded> {
    let mut bytes = Vec::new();
    let head_len = loop {
        if let Some(position) = find(&bytes, HEAD_END) {
            break position;
        }
        read_more(stream, &mut bytes).await?;
    };

    let mut request = Recorded {
        head: String::from_utf8(bytes[..head_len].to_vec()).ok()?,
        body: bytes[head_len + HEAD_END.len()..].to_vec(),
    };

    if request.header("transfer-encoding").is_some() {
        while !request.body.ends_with(CHUNKED_BODY_END) {
            read_more(stream, &mut request.body).await?;
        }
        request.body = decode_chunked(&request.body)?;
    } else {
        let body_len = request
            .header("content-length")
            .and_then(|text| text.parse().ok())
            .unwrap_or(0);
        while request.body.len() < body_len {
            read_more(stream, &mut request.body).await?;
        }
    }
    Some(request)
}

/// Appends at least one byte to `buffer`. Returns `None` on an error or at the end of the stream.
async fn read_more(stream: &mut TcpStream, buffer: &mut Vec<u8>) -> Option<()> {
    match stream.read_buf(buffer).await {
        Ok(0) | Err(_) => None,
        Ok(_) => Some(()),
    }
}

/// Removes the chunked transfer encoding from a complete body.
fn decode_chunked(mut encoded: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let line_len = find(encoded, CRLF)?;
        let size_line = std::str::from_utf8(&encoded[..line_len]).ok()?;
        let size = usize::from_str_radix(size_line, 16).ok()?;
        if size == 0 {
            return Some(body);
        }

        let data = &encoded[line_len + CRLF.len()..];
        body.extend_from_slice(data.get(..size)?);
        encoded = data.get(size + CRLF.len()..)?;
    }
}

fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    haystack
        .windows(needle.len())
        .position(|window| window == needle)
}
