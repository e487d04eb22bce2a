//! Recognizes a file's format by its first record. Each submodule turns one format's bytes into requests.

mod covey;
mod log;
mod mooncake;
mod table;
pub(super) mod weka;

use std::io::BufRead;
use std::path::Path;

use serde_json::Value;

use super::ReadOptions;
use super::entries::Entries;
use super::skipped::SkipReason;
use crate::workload::error::{TraceError, TraceProblem};
use crate::workload::records::Layout;

/// The amount of JSON between two progress messages.
const PROGRESS_BYTES: usize = 250_000_000;

/// Reads a file with one request per row or JSON record. `content` starts with `head`.
pub(super) fn read(
    path: &Path,
    head: &[u8],
    content: impl BufRead,
    options: ReadOptions<'_>,
) -> Result<Entries, TraceError> {
    let in_file = |problem| TraceError::new(path, problem);
    let mut entries = Entries::default();

    let layout = Layout::detect(head);
    if layout != Layout::Lines {
        entries.skipped.are_items = true;
    } else if let Some(header) = table::Header::find(path, head) {
        header.read(content, &mut entries).map_err(in_file)?;
        return Ok(entries);
    }

    let mut format = None;
    let mut bytes = 0;
    layout.for_each(path, content, |number, record| {
        let record = match record {
            Ok(record) => record,
            Err(damage) => {
                entries.skipped.add(number, SkipReason::Damaged(damage));
                return Ok(());
            }
        };

        bytes += record.len();
        if bytes % PROGRESS_BYTES < record.len() {
            let path = path.display();
            let megabytes = bytes / 1_000_000;
            options.report(&format!("reading {path}: {number} lines, {megabytes} MB"));
        }

        let parsed = match format.get_or_insert_with(|| JsonFormat::detect(record)) {
            JsonFormat::Covey(reader) => return reader.read(record, number, &mut entries),
            JsonFormat::Mooncake => mooncake::parse(record, number),
            JsonFormat::Log => log::parse(record, number, &mut entries.tree),
        };
        entries.add(number, parsed);
        Ok(())
    })?;

    match format {
        Some(JsonFormat::Covey(reader)) => reader.finish(&mut entries),
        Some(JsonFormat::Mooncake) if options.model.is_some() => {
            return Err(in_file(TraceProblem::ModelNotSelectable));
        }
        Some(JsonFormat::Mooncake) => mooncake::finish(&mut entries).map_err(in_file)?,
        Some(JsonFormat::Log) | None => {}
    }
    Ok(entries)
}

enum JsonFormat {
    Covey(covey::Reader),
    Mooncake,
    Log,
}

impl JsonFormat {
    /// An unrecognized record counts as a request log's, because a log's first line may be damaged.
    fn detect(first_record: &[u8]) -> Self {
        let record: Value = serde_json::from_slice(first_record).unwrap_or_default();
        if record["hash_ids"].is_array() && record["input_length"].is_number() {
            Self::Mooncake
        } else if record["covey_trace"].is_object() && !log::has_prompt(&record) {
            Self::Covey(covey::Reader::default())
        } else {
            Self::Log
        }
    }
}
