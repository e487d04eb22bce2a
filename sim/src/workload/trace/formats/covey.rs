//! Reads the files that `covey trace` records.
//!
//! Each line lists the hashes of a request's new blocks, and refers to a `parent` block from an earlier line. A
//! recorded block has a fixed number of bytes, so it is a piece of the prefix tree, like a piece of a log's text.

use covey_status::trace::{Header, Line, Summary, TracedRequest, VERSION};

use crate::workload::error::TraceProblem;
use crate::workload::generate::TOKENS_MAX;
use crate::workload::recorded_fleet::FleetRecording;
use crate::workload::timestamp::Timestamp;
use crate::workload::trace::entries::Entries;
use crate::workload::trace::entry::{Content, Entry, Hashes, LoggedOutput, Session};
use crate::workload::trace::prefix_tree::{BLOCK_TOKENS, Piece, PieceKind, ROOT};
use crate::workload::trace::skipped::{SkipReason, parse_json};

#[derive(Default)]
pub(super) struct Reader {
    has_header: bool,
    summary: Option<Summary>,
}

impl Reader {
    pub(super) fn read(
        &mut self,
        record: &[u8],
        line_number: usize,
        entries: &mut Entries,
    ) -> Result<(), TraceProblem> {
        match parse_json(record) {
            Ok(Line::CoveyTrace(header)) => {
                self.check_header(&header)?;
                entries.fleet = FleetRecording::new(header);
            }
            Ok(Line::Request(request)) => add_request(request, line_number, entries)?,
            Ok(Line::Summary(summary)) => self.summary = Some(summary),
            Err(_) if !self.has_header => return Err(TraceProblem::InvalidHeader),
            Err(reason) => entries.skipped.add(line_number, reason),
        }
        Ok(())
    }

    const fn check_header(&mut self, header: &Header) -> Result<(), TraceProblem> {
        let is_second = std::mem::replace(&mut self.has_header, true);
        match (header.version, is_second) {
            (0, _) => Err(TraceProblem::NoVersion),
            (1..=VERSION, false) => Ok(()),
            (1..=VERSION, true) => Err(TraceProblem::SecondRecording),
            (found, _) => Err(TraceProblem::LaterVersion { found }),
        }
    }

    /// Warns if the recording's closing summary is absent or reports gaps.
    pub(super) fn finish(self, entries: &mut Entries) {
        let warnings = &mut entries.warnings;
        let Some(summary) = self.summary else {
            warnings.push("the recording was interrupted, so requests may be missing".to_owned());
            return;
        };

        let count = summary.dropped.saturating_add(summary.unfinished);
        if count > 0 {
            warnings.push(format!("dropped or unfinished requests: {count}"));
        }

        let lost_gateways = summary.lost.join(", ").escape_debug().to_string();
        if !lost_gateways.is_empty() {
            warnings.push(format!("later requests from {lost_gateways} are missing"));
        }
    }
}

fn add_request(
    request: TracedRequest,
    line_number: usize,
    entries: &mut Entries,
) -> Result<(), TraceProblem> {
    // Later lines can build on the blocks of a failed request too.
    let tree = &mut entries.tree;
    let mut response_tip = match request.parent {
        Some(parent) => tree.find(parent.0).ok_or(TraceProblem::UnknownParent)?,
        None => ROOT,
    };
    for hash in &request.blocks {
        response_tip = tree.insert_block(response_tip, hash.0);
    }
    if request.has_failed() {
        entries.skipped.add(line_number, SkipReason::Failed);
        return Ok(());
    }

    let prompt_end = (request.prompt_blocks * f64::from(BLOCK_TOKENS)).min(TOKENS_MAX as f64);
    let last_block = tree
        .ancestors(response_tip)
        .find(|block| tree.node(*block).estimated_end <= prompt_end)
        .unwrap_or(ROOT);
    let rest = Piece {
        hash: line_number as u64,
        estimated_tokens: (prompt_end - tree.node(last_block).estimated_end).max(1.0),
        kind: PieceKind::Input,
    };

    let hashes = Hashes {
        tip: tree.insert(last_block, &[rest]),
        response_tip,
        gateway: entries.fleet.as_mut().and_then(|fleet| fleet.add(&request)),
    };
    let time = Timestamp::from_number(request.at_us as f64, Some(1.0));
    let entry = time.map(|time| Entry {
        line_number,
        time,
        model: request.model.map(Into::into),
        tenant: request.client.map(|hash| hash.0),
        session: request
            .session
            .map_or(Session::Absent, |id| Session::Sent(id.0)),
        // The token count comes from a worker, and cannot be trusted.
        prompt_tokens: Some(request.prompt_tokens.clamp(1, TOKENS_MAX)),
        output: request
            .output_tokens
            .map_or(LoggedOutput::Unknown, LoggedOutput::Exact),
        content: Content::Hashes(hashes),
    });
    entries.add(line_number, entry.ok_or(SkipReason::InvalidTimestamp));
    Ok(())
}
