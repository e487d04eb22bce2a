//! Captures: recorded KV events and requests of one engine, and their replay without that engine.
//!
//! A capture has one JSON object in each line (`line`). The replay passes the events through the subscriber, the
//! replica and the index of a gateway, and compares each prediction with the cached tokens that the engine has
//! reported. Placements are left out, because they would hide wrong events. This module has no I/O:
//! [`crate::runtime::Recorder`] writes captures.

pub(crate) mod line;
mod replay;
mod report;

use std::num::NonZeroU32;

pub use self::line::InvalidLine;
use self::line::{Captured, Line};
use self::replay::Replay;
pub use self::report::{Cause, LaneReport, Mismatch, Report};

/// Maximum size of a line in bytes. The largest batch has 8 MiB, and a line can contain it in hexadecimal digits and
/// decoded.
pub const LINE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a file in bytes, after decompression. A replay keeps all lines in memory to sort them.
pub const FILE_BYTES_MAX: u64 = 2 << 30;

/// The file that contains a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The file with the events. It can also contain requests.
    Events,
    /// A separate file with requests. Their times place them between the events.
    Requests,
}

/// The lines of a capture.
#[derive(Debug, Default)]
pub struct Capture {
    /// Time in seconds, number of the line, and content.
    entries: Vec<(f64, usize, Captured)>,
    /// Time of the last line, and of the last batch.
    time: f64,
    batch_time: f64,
}

impl Capture {
    /// Adds the next line of a file.
    ///
    /// # Errors
    /// [`InvalidLine`] with the reason. The capture is unchanged, and further lines can be added.
    pub fn push(&mut self, part: Part, number: usize, text: &[u8]) -> Result<(), InvalidLine> {
        let Some(Line { time, entry }) = line::parse(text)? else {
            return Ok(());
        };
        self.time = match (&entry, time) {
            (Captured::Batch(batch), _) => {
                // A step of the clock must not change the order of batches.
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
        self.entries.push((self.time, number, entry));
        Ok(())
    }

    /// Returns whether any line is a batch of events.
    #[must_use]
    pub fn has_events(&self) -> bool {
        self.entries
            .iter()
            .any(|(_, _, entry)| matches!(entry, Captured::Batch(_)))
    }

    /// Replays the lines in the order of their times. `chunk_tokens` is the chunk size of chunked local attention,
    /// which events do not contain. It overrides that of the capture.
    #[must_use]
    pub fn replay(mut self, chunk_tokens: Option<NonZeroU32>) -> Report {
        // The sort is stable, so a line without a time stays behind the line before it.
        self.entries.sort_by(|one, other| one.0.total_cmp(&other.0));
        let mut replay = Replay::new(chunk_tokens);
        for (_, number, entry) in self.entries {
            replay.handle(number, entry);
        }
        replay.finish()
    }
}
