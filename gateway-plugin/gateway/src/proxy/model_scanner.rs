//! Finds the model in the JSON body of a request that has been rejected, so that it is counted under the right model.
//!
//! Such a body counts against no memory limit, so it is scanned without being stored. Its first bytes would not be enough,
//! because OpenAI's and Anthropic's Python SDKs write the model after the messages.

use std::time::Duration;

use axum::http::Request;
use axum::http::header::EXPECT;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::time::timeout;

/// The longest time by which a slow upload delays its rejection.
const SCAN_TIMEOUT: Duration = Duration::from_millis(500);
/// The scan gives up after this many bytes.
const SCAN_BYTES_MAX: usize = 4 << 20;
/// The longest key or value that is recognized, including its quotes.
const STRING_BYTES_MAX: usize = 512;

/// Reads a body up to its `model` field, and returns the value. The bytes that were read are lost.
pub(super) async fn scan_for_model(request: &mut Request<Incoming>) -> Option<String> {
    // Reading would ask the client to upload a body that it is holding back.
    if request.headers().contains_key(EXPECT) {
        return None;
    }

    let scan = async {
        let mut scanner = ModelScanner::default();
        let mut scanned_bytes = 0;
        while scanned_bytes < SCAN_BYTES_MAX {
            let chunk = request.body_mut().frame().await?.ok()?.into_data().ok()?;
            if let Some(model) = chunk.iter().find_map(|&byte| scanner.feed(byte)) {
                return Some(model);
            }
            scanned_bytes += chunk.len();
        }
        None
    };
    timeout(SCAN_TIMEOUT, scan).await.ok()?
}

/// Follows the nesting and the strings of a JSON object, one byte at a time.
#[derive(Default)]
struct ModelScanner {
    depth: usize,
    position: Position,
    /// The start of the current or latest string at the top level, as it is written.
    string: Vec<u8>,
    /// Whether the latest key at the top level is `model`, and its value has not ended.
    is_in_model: bool,
}

#[derive(Clone, Copy, Default)]
enum Position {
    #[default]
    OutsideString,
    InString,
    AfterBackslash,
}

impl ModelScanner {
    /// Returns the model if `byte` ends it.
    fn feed(&mut self, byte: u8) -> Option<String> {
        let is_top_level = self.depth == 1;
        if matches!(self.position, Position::OutsideString) {
            self.feed_outside_string(byte, is_top_level);
            return None;
        }

        if is_top_level && self.string.len() < STRING_BYTES_MAX {
            self.string.push(byte);
        }
        self.position = match (self.position, byte) {
            (Position::InString, b'\\') => Position::AfterBackslash,
            (Position::InString, b'"') => Position::OutsideString,
            _ => Position::InString,
        };

        let has_ended = matches!(self.position, Position::OutsideString);
        if has_ended && is_top_level && self.is_in_model {
            return serde_json::from_slice(&self.string).ok();
        }
        None
    }

    fn feed_outside_string(&mut self, byte: u8, is_top_level: bool) {
        match byte {
            b'"' => {
                self.position = Position::InString;
                self.string.clear();
                self.string.push(byte);
            }
            b':' if is_top_level => self.is_in_model = self.string == br#""model""#,
            b',' if is_top_level => self.is_in_model = false,
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_model_at_the_top_level_is_found() {
        let long = format!(r#"{{"model": "{}"}}"#, "m".repeat(STRING_BYTES_MAX));
        for (body, expected) in [
            (r#"{"model":"a"}"#, Some("a")),
            (r#" { "n": 1, "model" : "a\/b" } "#, Some("a/b")),
            (r#"{"m": [{"model": "no"}], "model": "a"}"#, Some("a")),
            (
                r#"{"p": "\"model\": \"no\" {[ \\", "model": "a"}"#,
                Some("a"),
            ),
            (r#"{"p": "model", "q": "no"}"#, None),
            (r#"{"model": null, "p": "no"}"#, None),
            (r#"{"model": {"name": "no"}}"#, None),
            (r#"{"model": "cut"#, None),
            ("}}]] model: \"no\"", None),
            (&long, None),
        ] {
            let mut scanner = ModelScanner::default();
            let found = body.bytes().find_map(|byte| scanner.feed(byte));
            assert_eq!(found.as_deref(), expected, "{body}");
        }
    }
}
