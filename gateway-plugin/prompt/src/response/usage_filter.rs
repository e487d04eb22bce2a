//! [`UsageFilter`] removes the usage chunk from an OpenAI-style stream whose client has not asked for it.
//!
//! The chunk has no choices, which breaks clients that read `choices[0]` of every chunk.

use memchr::{memchr, memmem};
use serde_json::Value;

/// The longest line that is held back. A usage chunk is far shorter, so a longer line passes unread (I9).
const HELD_BYTES_MAX: usize = 16 << 10;

/// Filters one stream of server-sent events, which may arrive in pieces of any size.
#[derive(Debug, Default)]
pub struct UsageFilter {
    /// The beginning of the current line.
    held: Vec<u8>,
    is_in_long_line: bool,
    /// Whether the previous line was removed, so that the blank line which ends its event must go too.
    has_removed_line: bool,
}

impl UsageFilter {
    /// Returns the filtered form of the stream's next piece. An incomplete line is held back.
    pub fn filter(&mut self, mut data: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.held.len() + data.len());
        while !data.is_empty() {
            let end = memchr(b'\n', data);
            let (piece, rest) = data.split_at(end.map_or(data.len(), |end| end + 1));
            data = rest;

            if self.is_in_long_line || self.held.len() + piece.len() > HELD_BYTES_MAX {
                out.append(&mut self.held);
                out.extend_from_slice(piece);
                self.is_in_long_line = end.is_none();
                self.has_removed_line = false;
                continue;
            }

            self.held.extend_from_slice(piece);
            if end.is_some() {
                self.end_line(&mut out);
            }
        }
        out
    }

    /// Returns whether an incomplete line is being held back.
    #[must_use]
    pub const fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the last line of a stream that has ended without a line break.
    pub fn finish(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        self.end_line(&mut out);
        out
    }

    fn end_line(&mut self, out: &mut Vec<u8>) {
        let ends_removed_event = self.has_removed_line && self.held.trim_ascii().is_empty();
        self.has_removed_line = is_usage_chunk(&self.held);

        if !ends_removed_event && !self.has_removed_line {
            out.extend_from_slice(&self.held);
        }
        self.held.clear();
    }
}

fn is_usage_chunk(line: &[u8]) -> bool {
    let Some(json) = line.strip_prefix(b"data:") else {
        return false;
    };
    if memmem::find(json, b"\"prompt_tokens\"").is_none() {
        return false;
    }

    serde_json::from_slice::<Value>(json).is_ok_and(|chunk| {
        let has_no_choices = chunk["choices"].as_array().is_some_and(Vec::is_empty);
        has_no_choices && chunk["usage"].is_object() && chunk["error"].is_null()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_usage_chunk_is_removed_wherever_the_stream_is_cut() {
        let long = format!(
            "data: {{\"choices\":[{{\"text\":\"{}\"}}]}}\n\n",
            "a".repeat(HELD_BYTES_MAX)
        );
        let before = long
            + ": keep-alive\n\ndata: {\"choices\":[{\"text\":\"\"}],\"usage\":{\"prompt_tokens\":1}}\n\n\
               data: {\"choices\":[],\"usage\":null,\"sglext\":{\"prompt_tokens\":1}}\n\n";
        for line_break in ["\n", "\r\n"] {
            let usage = format!(
                "data: {{\"choices\": [], \"usage\": {{\"prompt_tokens\": 1}}}}{line_break}{line_break}"
            );
            let stream = format!("{before}{usage}data: [DONE]");

            for size in [1, 2, 7, 100, stream.len()] {
                let mut filter = UsageFilter::default();
                let mut out: Vec<u8> = stream
                    .as_bytes()
                    .chunks(size)
                    .flat_map(|piece| filter.filter(piece))
                    .collect();
                out.extend(filter.finish());
                assert!(
                    out == format!("{before}data: [DONE]").as_bytes(),
                    "pieces of {size}"
                );
            }
        }
    }
}
