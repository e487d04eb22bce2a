//! Checks Covey's cache predictions offline against a *capture*, a recording of one engine's KV events and requests.
//!
//! Replaying a capture feeds its events through the same code that a gateway uses, and compares the predicted cache hit
//! for each request with what the engine reported. The predictions use events alone, because routing history could mask
//! errors in them. This module does no I/O, and [`crate::runtime::Recorder`] creates captures.

pub(crate) mod line;
mod replay;
mod report;

use std::num::NonZeroU32;

pub use self::line::InvalidLine;
use self::line::{Captured, Line};
use self::replay::Replay;
pub use self::report::{Cause, LaneReport, Mismatch, Report};

/// The maximum line length. A batch can be 8 MiB, and a line may contain it in both hex and decoded form.
pub const LINE_BYTES_MAX: usize = 64 << 20;
/// The maximum decompressed file size. All lines are held in memory for sorting.
pub const FILE_BYTES_MAX: u64 = 2 << 30;

/// The file that contains a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The file with the events. It can also contain requests.
    Events,
    /// A separate file of requests, which are interleaved with the events by timestamp.
    Requests,
}

/// The lines of a capture.
#[derive(Debug, Default)]
pub struct Capture {
    entries: Vec<Entry>,
    /// The timestamps of the last line and the last batch, in seconds.
    time: f64,
    batch_time: f64,
}

#[derive(Debug)]
struct Entry {
    time: f64,
    line_number: usize,
    content: Captured,
}

impl Capture {
    /// Parses and adds the next line of a file. `number` is the line number to use in the report. A line without a
    /// timestamp inherits that of the previous line.
    ///
    /// # Errors
    /// Returns [`InvalidLine`] and leaves the capture unchanged, so the caller can continue with the next line,
    /// except after [`InvalidLine::LaterVersion`].
    pub fn push(&mut self, part: Part, number: usize, text: &[u8]) -> Result<(), InvalidLine> {
        let Some(Line { time, entry }) = line::parse(text)? else {
            return Ok(());
        };

        self.time = match (&entry, time) {
            (Captured::Batch(batch), _) => {
                // Keep batch timestamps monotonic, so that a clock jump cannot reorder the batches.
                self.batch_time = self.batch_time.max(time.unwrap_or(batch.ts));
                self.batch_time
            }
            (Captured::Request(_), None) if part == Part::Requests => {
                return Err(InvalidLine::NoTime);
            }
            (
                Captured::Request(_)
                | Captured::OtherRequest
                | Captured::Reset
                | Captured::Settings { .. },
                _,
            ) => time.unwrap_or(self.time),
        };

        self.entries.push(Entry {
            time: self.time,
            line_number: number,
            content: entry,
        });
        Ok(())
    }

    /// Returns whether any line is a batch of events.
    #[must_use]
    pub fn has_events(&self) -> bool {
        self.entries
            .iter()
            .any(|entry| matches!(entry.content, Captured::Batch(_)))
    }

    /// Replays the lines in chronological order. `chunk_tokens` overrides the capture's chunk size for chunked local
    /// attention, which KV events do not report.
    #[must_use]
    pub fn replay(mut self, chunk_tokens: Option<NonZeroU32>) -> Report {
        // The sort is stable, so a line without a timestamp stays right after its predecessor.
        self.entries
            .sort_by(|left, right| left.time.total_cmp(&right.time));

        let mut replay = Replay::new(chunk_tokens);
        for entry in self.entries {
            replay.handle(entry.line_number, entry.content);
        }
        replay.finish()
    }
}
