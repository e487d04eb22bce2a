//! `covey doctor --capture` replays a capture offline and prints the result.
//!
//! A *capture* is a line-based file of one engine's KV events (its reports of stored and evicted prompt blocks) and the
//! requests that it served. The replay rebuilds the cache contents from the events and predicts each request's cached
//! tokens. A *mismatch* is a request for which the engine reported a different number. A *lane* is one of the engine's
//! independently evicted caches.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::num::NonZeroU32;
use std::path::Path;

use covey::internal::{
    Capture, Cause, FILE_BYTES_MAX, InvalidLine, LINE_BYTES_MAX, LaneReport, Part, Report,
};
use covey_mesh::subscriber::FeedHealth;
use flate2::bufread::MultiGzDecoder;
use serde::Serialize;

use super::super::client::ToolError;
use crate::admin::printable::printable;

/// The maximum number of entries shown per list.
const SHOWN_MAX: usize = 20;
/// A file with more unreadable lines than this is assumed not to be a capture.
const BAD_LINES_MAX: usize = 10_000;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// A replay's result, and the input lines that had to be skipped.
#[derive(Debug, Serialize)]
pub(super) struct Replayed {
    #[serde(flatten)]
    report: Report,
    /// The skipped lines, as `FILE:LINE: REASON`.
    bad_lines: Vec<String>,
}

impl Replayed {
    /// Reads and replays the capture at `events`, adding separately recorded `requests` if given. `chunk_tokens`
    /// overrides the chunk size for models with chunked local attention.
    ///
    /// Fails if a file is unreadable or the capture contains no KV events.
    pub(super) fn new(
        events: &Path,
        requests: Option<&Path>,
        chunk_tokens: Option<NonZeroU32>,
    ) -> Result<Self, ToolError> {
        let mut capture = Capture::default();
        let mut bad_lines = Vec::new();

        read(events, Part::Events, &mut capture, &mut bad_lines)?;
        if !capture.has_events() {
            let first_problem = bad_lines
                .first()
                .map(|line| format!(" ({line})"))
                .unwrap_or_default();
            return Err(ToolError(format!(
                "{} contains no KV events{first_problem}; --capture takes the file with the events, and --requests a file with \
                 only requests; `covey doctor --record` writes a capture",
                events.display()
            )));
        }
        if let Some(requests) = requests {
            read(requests, Part::Requests, &mut capture, &mut bad_lines)?;
        }

        let report = capture.replay(chunk_tokens);
        Ok(Self { report, bad_lines })
    }

    /// Returns whether every line was readable and the replay found nothing that needs attention.
    pub(super) fn is_ok(&self) -> bool {
        !self.report.needs_attention() && self.bad_lines.is_empty()
    }

    /// Formats the conclusion, token totals, event summary, mismatches and skipped lines.
    pub(super) fn text(&self) -> String {
        let report = &self.report;
        let mut text = format!("{}\n\n", self.conclusion());

        if report.requests > 0 {
            let _ = write!(
                text,
                "cached tokens: {} reported by the engine, {} predicted",
                report.reported_tokens, report.predicted_tokens
            );
            for (tokens, tier) in [
                (report.host_tokens, "host memory"),
                (report.storage_tokens, "storage"),
            ] {
                if tokens > 0 {
                    let _ = write!(text, ", {tokens} of them in {tier}");
                }
            }
            text.push('\n');
        }
        if report.skipped_requests > 0 {
            let _ = writeln!(
                text,
                "{} requests were not compared, because the capture lacks their token IDs",
                report.skipped_requests
            );
        }

        write_event_summary(&mut text, report);
        write_mismatches(&mut text, report);

        for line in self.bad_lines.iter().take(SHOWN_MAX) {
            let _ = writeln!(text, "skipped {line}");
        }
        write_omitted_count(&mut text, self.bad_lines.len());
        text
    }

    /// Summarizes the replay in one line: the verdict, the number of exact predictions, and counts of harmless
    /// mismatches and unusable input.
    fn conclusion(&self) -> String {
        let Report {
            requests,
            mismatches,
            refused_events,
            ..
        } = &self.report;
        let exact = requests - mismatches.len();

        let mut line = if self.is_ok() { "ok: " } else { "problems: " }.to_owned();
        line += &match requests {
            0 => "the events were replayed; there are no requests to compare (see --requests)"
                .to_owned(),
            _ => format!(
                "the events predict the cached tokens of {exact} of {requests} requests exactly"
            ),
        };

        for (count, label) in [
            (self.count_mismatches(Cause::Reset), Cause::Reset.into()),
            (
                self.count_mismatches(Cause::WholePrompt),
                Cause::WholePrompt.into(),
            ),
            (*refused_events, "refused events"),
            (self.bad_lines.len() as u64, "unreadable lines"),
        ] {
            if count > 0 {
                let _ = write!(line, "; {label}: {count}");
            }
        }
        line
    }

    fn count_mismatches(&self, cause: Cause) -> u64 {
        self.report
            .mismatches
            .iter()
            .filter(|mismatch| mismatch.cause == Some(cause))
            .count() as u64
    }
}

/// Adds a file's lines to `capture`, and lists the unusable ones in `bad_lines`. `part` says whether this is the event
/// file or the request file.
///
/// A truncated or oversized file is read as far as possible. Fails only if the file cannot be opened, is from a later
/// release or has too many bad lines.
fn read(
    path: &Path,
    part: Part,
    capture: &mut Capture,
    bad_lines: &mut Vec<String>,
) -> Result<(), ToolError> {
    let name = path.display();
    let reader =
        open(path).map_err(|error| ToolError(format!("{name} cannot be read: {error}")))?;
    // Allow one extra byte, so that exhausting the limit proves that the file is too large.
    let mut reader = reader.take(FILE_BYTES_MAX + 1);
    let mut line = Vec::new();

    for number in 1.. {
        let mut report_skipped =
            |reason: &str| bad_lines.push(format!("{name}:{number}: {}", printable(reason)));

        match read_line(&mut reader, &mut line) {
            Ok(0) => break,
            Ok(_) if reader.limit() == 0 => {
                report_skipped(&format!(
                    "the rest of the file, because it exceeds {} GiB",
                    FILE_BYTES_MAX >> 30
                ));
                break;
            }
            Ok(LINE_BYTES_MAX..) => {
                report_skipped(&format!("the line exceeds {} MiB", LINE_BYTES_MAX >> 20))
            }
            Ok(_) => match capture.push(part, number, line.trim_ascii_end()) {
                Ok(()) => {}
                Err(error @ InvalidLine::LaterVersion(_)) => {
                    return Err(ToolError(format!("{name}: {error}")));
                }
                Err(error) => report_skipped(&error.to_string()),
            },
            Err(error) => {
                report_skipped(&format!(
                    "the rest of the file: {error}; copy or record it again"
                ));
                break;
            }
        }

        if bad_lines.len() > BAD_LINES_MAX {
            return Err(ToolError(format!(
                "{name} is not a capture: more than {BAD_LINES_MAX} lines cannot be read, such as {}",
                bad_lines[BAD_LINES_MAX]
            )));
        }
    }
    Ok(())
}

/// Reads the next line into `line`, discarding anything beyond [`LINE_BYTES_MAX`]. Returns the number of bytes
/// consumed, which is 0 at the end of the file.
fn read_line(reader: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<usize> {
    line.clear();
    let mut length = reader
        .by_ref()
        .take(LINE_BYTES_MAX as u64)
        .read_until(b'\n', line)?;
    if line.len() == LINE_BYTES_MAX {
        length += reader.skip_until(b'\n')?;
    }
    Ok(length)
}

/// Opens a file, decompressing it if it starts with the gzip signature.
fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut file = BufReader::new(File::open(path)?);
    Ok(if file.fill_buf()?.starts_with(&GZIP_MAGIC) {
        Box::new(BufReader::new(MultiGzDecoder::new(file)))
    } else {
        Box::new(file)
    })
}

/// Appends the event counts and the cache's state at the end of the replay.
fn write_event_summary(text: &mut String, report: &Report) {
    let Report {
        events,
        batches,
        refused_events,
        gaps,
        ..
    } = report;
    let _ = writeln!(
        text,
        "KV events: {events} in {batches} batches; {refused_events} refused; {gaps} gaps"
    );

    let meaning = match report.state {
        FeedHealth::Exact => "the events describe the whole cache",
        FeedHealth::Bootstrapping | FeedHealth::Gap | FeedHealth::Stale => {
            "the engine may hold more blocks that the events do not show"
        }
    };
    let _ = writeln!(
        text,
        "state at the end: {} ({meaning})",
        report.state.name()
    );

    if !report.lanes.is_empty() {
        let _ = writeln!(text, "lanes (the engine's separate caches) at the end:");
    }
    for LaneReport {
        group,
        kind,
        tier,
        block_tokens,
        window_tokens,
        blocks,
    } in &report.lanes
    {
        let window = window_tokens
            .map(|tokens| format!(" of {tokens} tokens"))
            .unwrap_or_default();
        let _ = writeln!(
            text,
            "  group {group}, {kind}{window}, {tier}: {blocks} blocks of {block_tokens} tokens"
        );
    }
}

/// Appends the first [`SHOWN_MAX`] mismatches and the suggested fixes.
fn write_mismatches(text: &mut String, report: &Report) {
    let mut mismatches: Vec<_> = report.mismatches.iter().collect();
    // List unexplained mismatches first, since they may indicate a bug.
    mismatches.sort_by_key(|mismatch| mismatch.cause.is_some());

    if !mismatches.is_empty() {
        let _ = writeln!(text, "mismatches:");
    }
    for mismatch in mismatches.iter().take(SHOWN_MAX) {
        // `limits` describes what kept the predicted cache hit from being longer.
        let limit = match &mismatch.limits[..] {
            [] => String::new(),
            limits => format!(" ({})", limits.join("; ")),
        };
        let _ = writeln!(
            text,
            "  request {} (line {}, {} tokens): {} predicted{limit}, {} reported; {}",
            mismatch.request,
            mismatch.line,
            mismatch.prompt_tokens,
            mismatch.predicted_tokens,
            mismatch.reported_tokens,
            mismatch.cause.map_or("cause unknown", <&str>::from),
        );
    }
    write_omitted_count(text, mismatches.len());

    // Suggest one fix per distinct cause.
    let causes: BTreeSet<_> = mismatches.iter().map(|mismatch| mismatch.cause).collect();
    for cause in causes {
        let _ = writeln!(text, "  to do: {}", remedy(cause));
    }
}

/// Appends a note if a list of `count` entries was truncated.
fn write_omitted_count(text: &mut String, count: usize) {
    if count > SHOWN_MAX {
        let _ = writeln!(text, "  and {} more; --json lists all", count - SHOWN_MAX);
    }
}

/// Returns the suggested fix for a mismatch. `None` means that the cause is unknown.
const fn remedy(cause: Option<Cause>) -> &'static str {
    match cause {
        Some(Cause::Reset) => {
            "nothing; vLLM publishes a cache reset only with the events of its next request"
        }
        Some(Cause::WholePrompt) => {
            "nothing; when the whole prompt is cached, vLLM also loads its last block from host memory"
        }
        Some(Cause::Incomplete) => {
            "record again with --replay, or right after the engine starts; without a full-attention lane, vLLM's events \
             are always incomplete"
        }
        Some(Cause::UnknownChunk) => {
            "set --chunk-tokens to `attention_chunk_size` from the model's config.json"
        }
        Some(Cause::UnknownRule) => "use vLLM 0.22 or later, and the latest Covey release",
        Some(Cause::NoSalts) => "upgrade the engine if clients send `cache_salt`",
        None => {
            "if other clients used the engine or its events were late, record again while it is idle, with a longer --pause; \
             otherwise, report a bug with this capture"
        }
    }
}
