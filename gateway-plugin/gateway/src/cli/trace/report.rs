//! The final report of `covey trace`: what was recorded, what is missing, and how to replay the file.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use bytesize::ByteSize;
use covey_status::trace::Summary;

use super::file::Totals;
use super::stream::{Disconnect, Stream};
use crate::admin::printable::printable;

/// Sums up what the trace is missing: dropped requests, unfinished requests and lost gateways.
pub(super) fn summary(streams: &[Stream]) -> Summary {
    let sum = |count: fn(&Stream) -> u64| streams.iter().map(count).fold(0, u64::saturating_add);
    let lost = streams.iter().filter(|stream| stream.lost.is_some());
    Summary {
        dropped: sum(|stream| stream.progress.dropped),
        unfinished: sum(|stream| stream.progress.in_flight),
        lost: lost.map(|stream| stream.name.clone()).collect(),
    }
}

/// Formats the report for the trace file at `path`. There is one stream per recorded gateway.
pub(super) fn text(path: &Path, duration: Duration, totals: &Totals, streams: &[Stream]) -> String {
    let name = path.display();
    let summary = summary(streams);

    let mut text = format!(
        "recorded {} from {} in {:.0} s; {} dropped\n{name} has {}: times, lengths and keyed hashes, and no text\n",
        counted(totals.requests, "request"),
        counted(streams.len() as u64, "gateway"),
        duration.as_secs_f64(),
        summary.dropped,
        ByteSize(totals.bytes).display().si(),
    );
    if totals.measured_tokens > 0.0 {
        let percent = 100.0 * totals.cached_tokens / totals.measured_tokens;
        let _ = writeln!(
            text,
            "workers reported {percent:.1}% of the prompt tokens as cached"
        );
    }

    for warning in warnings(totals, &summary, streams) {
        let _ = writeln!(text, "warning: {warning}");
    }
    let _ = match totals.requests {
        0 => writeln!(
            text,
            "warning: no generation requests arrived; check --admin and --model"
        ),
        _ => {
            let name = name.to_string();
            let argument = shlex::try_quote(&name).expect("a path should have no null byte");
            writeln!(text, "next: covey-sim run --trace {argument}")
        }
    };
    text
}

/// Lists the ways in which a replay of the trace will differ from the real traffic.
fn warnings(totals: &Totals, summary: &Summary, streams: &[Stream]) -> Vec<String> {
    let counts = [
        (
            summary.dropped,
            "dropped, because the network or the disk was too slow",
        ),
        (summary.unfinished, "still in flight, and not in the file"),
        (totals.failed, "failed; the simulator skips these"),
        (
            totals.estimated,
            "with estimated lengths, because workers reported no usage (stream_options.include_usage)",
        ),
    ];
    let mut warnings = Vec::new();
    for (count, description) in counts {
        if count > 0 {
            warnings.push(format!("{} {description}", counted(count, "request")));
        }
    }

    for stream in streams {
        if let Some(Disconnect { after, reason }) = &stream.lost {
            warnings.push(format!(
                "the requests from {} at {} end after {:.0} s: {reason}",
                stream.name,
                stream.admin,
                after.as_secs_f64()
            ));
        }
    }

    let models = &totals.requests_by_model;
    if let Some((busiest, _)) = models.iter().max_by_key(|(_, requests)| **requests)
        && models.len() > 1
    {
        warnings.push(format!(
            "the trace contains {} models, and the simulator replays the busiest one, {}; use --model to record a different model",
            models.len(),
            printable(busiest)
        ));
    }
    warnings
}

/// Formats a count with a singular or plural noun, such as "1 request" or "2 requests".
pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
