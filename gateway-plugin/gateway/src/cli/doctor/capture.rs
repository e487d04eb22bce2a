//! `covey doctor --capture`: reads the files of a capture, and prints the result of its replay.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::num::NonZeroU32;
use std::path::Path;

use covey::internal::{Capture, Cause, FILE_BYTES_MAX, LINE_BYTES_MAX, LaneReport, Part, Report};
use covey_mesh::feed::FeedHealth;
use flate2::bufread::MultiGzDecoder;
use serde::Serialize;

use super::super::client::ToolError;
use crate::admin::printable::printable;

/// Maximum number of mismatches and of bad lines in the text.
const SHOWN_MAX: usize = 20;
/// Number of bad lines after which a file does not count as a capture.
const BAD_LINES_MAX: usize = 10_000;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The result of a replay, with the problems of its files.
#[derive(Debug, Serialize)]
pub(super) struct Replayed {
    #[serde(flatten)]
    report: Report,
    /// Each has the form `FILE:LINE: REASON`.
    bad_lines: Vec<String>,
}

impl Replayed {
    /// Reads and replays a capture.
    pub(super) fn new(
        events: &Path,
        requests: Option<&Path>,
        chunk_tokens: Option<NonZeroU32>,
    ) -> Result<Self, ToolError> {
        let (mut capture, mut bad_lines) = (Capture::default(), Vec::new());
        read(events, Part::Events, &mut capture, &mut bad_lines)?;
        if !capture.has_events() {
            let first = bad_lines
                .first()
                .map(|line| format!(" ({line})"))
                .unwrap_or_default();
            return Err(ToolError(format!(
                "{} contains no KV events{first}; --capture takes the file with the events, and --requests a file with \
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

    pub(super) fn is_ok(&self) -> bool {
        !self.report.needs_attention() && self.bad_lines.is_empty()
    }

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
        events_text(&mut text, report);
        mismatches_text(&mut text, report);
        for line in self.bad_lines.iter().take(SHOWN_MAX) {
            let _ = writeln!(text, "skipped {line}");
        }
        more_text(&mut text, self.bad_lines.len());
        text
    }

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
        let count = |cause| {
            mismatches
                .iter()
                .filter(|mismatch| mismatch.cause == Some(cause))
                .count() as u64
        };
        for (count, what) in [
            (count(Cause::Reset), Cause::Reset.into()),
            (count(Cause::WholePrompt), Cause::WholePrompt.into()),
            (*refused_events, "refused events"),
            (self.bad_lines.len() as u64, "unreadable lines"),
        ] {
            if count > 0 {
                let _ = write!(line, "; {what}: {count}");
            }
        }
        line
    }
}

/// Adds the lines of a file, which can be compressed. If it breaks off, the lines before that are kept.
fn read(
    path: &Path,
    part: Part,
    capture: &mut Capture,
    bad_lines: &mut Vec<String>,
) -> Result<(), ToolError> {
    let name = path.display();
    let reader =
        open(path).map_err(|error| ToolError(format!("{name} cannot be read: {error}")))?;
    let (mut reader, mut line) = (reader.take(FILE_BYTES_MAX + 1), Vec::new());
    for number in 1.. {
        let mut skip =
            |reason: &str| bad_lines.push(format!("{name}:{number}: {}", printable(reason)));
        line.clear();
        let mut length = (&mut reader)
            .take(LINE_BYTES_MAX as u64)
            .read_until(b'\n', &mut line);
        if line.len() == LINE_BYTES_MAX {
            length = length.and_then(|length| Ok(length + reader.skip_until(b'\n')?));
        }
        match length {
            Ok(0) => break,
            Ok(_) if reader.limit() == 0 => {
                skip(&format!(
                    "the rest of the file, because it has more than {} GiB",
                    FILE_BYTES_MAX >> 30
                ));
                break;
            }
            Ok(LINE_BYTES_MAX..) => skip(&format!(
                "the line has more than {} MiB",
                LINE_BYTES_MAX >> 20
            )),
            Ok(_) => capture
                .push(part, number, line.trim_ascii_end())
                .unwrap_or_else(|error| skip(&error.to_string())),
            Err(error) => {
                skip(&format!(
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

fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut file = BufReader::new(File::open(path)?);
    Ok(if file.fill_buf()?.starts_with(&GZIP_MAGIC) {
        Box::new(BufReader::new(MultiGzDecoder::new(file)))
    } else {
        Box::new(file)
    })
}

fn events_text(text: &mut String, report: &Report) {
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
            "the engine can have further blocks, which the events do not show"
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

fn mismatches_text(text: &mut String, report: &Report) {
    let mut mismatches: Vec<_> = report.mismatches.iter().collect();
    // Those without a known cause come first.
    mismatches.sort_by_key(|mismatch| mismatch.cause.is_some());
    if !mismatches.is_empty() {
        let _ = writeln!(text, "mismatches:");
    }
    for mismatch in mismatches.iter().take(SHOWN_MAX) {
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
    more_text(text, mismatches.len());
    let causes: std::collections::BTreeSet<_> =
        mismatches.iter().map(|mismatch| mismatch.cause).collect();
    for cause in causes {
        let _ = writeln!(text, "  to do: {}", remedy(cause));
    }
}

fn more_text(text: &mut String, count: usize) {
    if count > SHOWN_MAX {
        let _ = writeln!(text, "  and {} more; --json lists all", count - SHOWN_MAX);
    }
}

const fn remedy(cause: Option<Cause>) -> &'static str {
    match cause {
        Some(Cause::Reset) => {
            "nothing for a reset: vLLM publishes it only with the events of its next request"
        }
        Some(Cause::WholePrompt) => {
            "nothing for a whole prompt: vLLM also loads its last block from host memory"
        }
        Some(Cause::Incomplete) => {
            "record again with --replay, or directly after the engine's start; without a lane of full attention, vLLM's events \
             are always incomplete"
        }
        Some(Cause::UnknownChunk) => {
            "set --chunk-tokens to `attention_chunk_size` of the model's config.json"
        }
        Some(Cause::UnknownRule) => "use vLLM 0.22 or later, and the newest Covey",
        Some(Cause::NoSalts) => "upgrade the engine if clients send `cache_salt`",
        None => {
            "if other clients used the engine or its events were late, record again while it is idle, with a longer --pause; \
             otherwise, report a bug with this capture"
        }
    }
}
