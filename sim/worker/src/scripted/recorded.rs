//! [`Recorded`]: an HTTP/1.1 request, byte for byte.

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// A received request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recorded {
    /// Request line and headers.
    pub head: String,
    /// Without the framing of chunks.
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

/// Reads a request; `None` if it is invalid or incomplete.
pub(super) async fn read(stream: &mut TcpStream) -> Option<Recorded> {
    let mut bytes = Vec::new();
    let end = loop {
        if let Some(at) = bytes.windows(4).position(|window| window == b"\r\n\r\n") {
            break at;
        }
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    };
    let head = String::from_utf8(bytes[..end].to_vec()).ok()?;
    let mut request = Recorded {
        head,
        body: bytes[end + 4..].to_vec(),
    };
    if request.header("transfer-encoding").is_some() {
        while !request.body.ends_with(b"\r\n0\r\n\r\n") {
            if stream.read_buf(&mut request.body).await.ok()? == 0 {
                return None;
            }
        }
        request.body = joined(&request.body)?;
        return Some(request);
    }
    let length = request
        .header("content-length")
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    while request.body.len() < length {
        if stream.read_buf(&mut request.body).await.ok()? == 0 {
            return None;
        }
    }
    Some(request)
}

/// Joins the chunks of a body.
fn joined(mut chunked: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = chunked.windows(2).position(|window| window == b"\r\n")?;
        let length = usize::from_str_radix(std::str::from_utf8(&chunked[..end]).ok()?, 16).ok()?;
        if length == 0 {
            return Some(body);
        }
        body.extend_from_slice(chunked.get(end + 2..end + 2 + length)?);
        chunked = chunked.get(end + length + 4..)?;
    }
}
