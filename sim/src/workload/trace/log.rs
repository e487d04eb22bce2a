//! Reads request logs: JSON lines with OpenAI-style request bodies, or with LiteLLM's standard logging payload.
//!
//! The first pass parses each line into an [`Entry`], and adds its prompt to a [`PrefixTree`]. The second pass, in
//! [`replay`], visits the requests chronologically, so the lines can be in any order.
//!
//! Logs are rarely clean. A line that cannot be used is skipped, and every skipped line and assumption is reported.

mod entry;
mod prefix_tree;
mod prompt;
mod replay;
mod skipped;
pub(super) mod table;
#[cfg(test)]
mod tests;
mod timestamp;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use serde_json::Value;

use self::entry::{Entry, LoggedContent, TEMPLATE_TOKENS};
use self::prefix_tree::PrefixTree;
use self::skipped::{SkipReason, SkippedLines};
use super::ReadOptions;
use crate::workload::Requests;
use crate::workload::error::{TraceError, TraceProblem};
use crate::workload::lines::Lines;

/// The value of `trace_model` that selects every request.
const ALL_MODELS: &str = "*";
/// The maximum number of models that a message lists.
const LISTED_MODELS_MAX: usize = 8;
/// The amount of uncompressed input between two progress messages.
const PROGRESS_BYTES: u64 = 250_000_000;
const SECOND_US: u64 = 1_000_000;
const YEAR_US: u64 = 365 * 86_400 * SECOND_US;

/// Reads a log, and returns the successful text generation requests for one model.
pub(super) fn read(
    file: &mut Lines<'_>,
    options: ReadOptions<'_>,
    warnings: &mut Vec<String>,
) -> Result<Requests, TraceError> {
    let mut tree = PrefixTree::default();
    let mut skipped = SkippedLines::default();
    let mut entries = read_entries(file, options, &mut tree, &mut skipped)?;
    select_entries(&mut entries, skipped, file, options, warnings)?;
    sort_by_time(&mut entries, &tree, warnings);
    mark_ambiguous(&mut entries);
    Ok(replay::to_requests(&entries, tree, warnings))
}

/// Keeps the entries to replay, and reports all other lines. Fails if no entry remains.
fn select_entries(
    entries: &mut Vec<Entry>,
    mut skipped: SkippedLines,
    file: &Lines<'_>,
    options: ReadOptions<'_>,
    warnings: &mut Vec<String>,
) -> Result<(), TraceError> {
    remove_stray_times(entries, &mut skipped);

    if entries.is_empty() {
        let reasons = skipped.warnings().join("; ");
        if reasons.is_empty() {
            return Err(file.file_error(TraceProblem::NoRequests));
        }
        return Err(file.file_error(TraceProblem::NoUsableLines { reasons }));
    }
    if let Some(summary) = skipped.bad_line_summary() {
        options.report(&format!("warning: {}: {summary}", file.path.display()));
    }
    warnings.extend(skipped.warnings());

    select_model(entries, options.model, warnings).map_err(|problem| file.file_error(problem))
}

/// Marks prompts that have the same text but different token counts, which shows that the text is not the whole prompt.
fn mark_ambiguous(entries: &mut [Entry]) {
    let mut by_text = HashMap::<_, Vec<&mut Entry>>::new();
    for entry in entries {
        if entry.continuation.is_none() && entry.prompt_tokens.is_some() {
            let text = (entry.model.clone(), entry.tips[0]);
            by_text.entry(text).or_default().push(entry);
        }
    }

    let ambiguous = by_text.into_values().filter(|group| {
        let counts = group.iter().filter_map(|entry| entry.prompt_tokens);
        let fewest = counts.clone().min().unwrap_or(0);
        counts.max().unwrap_or(0) > fewest + TEMPLATE_TOKENS
    });
    for entry in ambiguous.flatten() {
        entry.content = LoggedContent::Ambiguous;
    }
}

/// Parses all lines, one at a time. Fails only if the file itself cannot be read.
fn read_entries(
    file: &mut Lines<'_>,
    options: ReadOptions<'_>,
    tree: &mut PrefixTree,
    skipped: &mut SkippedLines,
) -> Result<Vec<Entry>, TraceError> {
    let mut entries = Vec::new();
    let mut next_progress_bytes = PROGRESS_BYTES;

    loop {
        match file.advance() {
            Ok(true) => {}
            Ok(false) => return Ok(entries),
            Err(error) if error.is_unexpected_end() => {
                skipped.add(file.line_number, SkipReason::Incomplete);
                return Ok(entries);
            }
            Err(error) => return Err(error),
        }

        match parse_line(file).and_then(|line| Entry::parse(line, file.line_number, tree)) {
            Ok(entry) => entries.push(entry),
            Err(reason) => skipped.add(file.line_number, reason),
        }

        if file.bytes_read >= next_progress_bytes {
            next_progress_bytes = file.bytes_read + PROGRESS_BYTES;
            let megabytes = file.bytes_read / 1_000_000;
            options.report(&format!(
                "reading {}: {} lines, {megabytes} MB",
                file.path.display(),
                file.line_number
            ));
        }
    }
}

fn parse_line(file: &Lines<'_>) -> Result<Value, SkipReason> {
    let bytes = file.current().ok_or(SkipReason::TooLong)?;
    serde_json::from_slice(bytes).map_err(|error| {
        if error.is_eof() {
            SkipReason::Incomplete
        } else if str::from_utf8(bytes).is_err() {
            SkipReason::InvalidUtf8
        } else {
            SkipReason::InvalidJson
        }
    })
}

/// Removes entries far from the median time. A single timestamp of 0 would otherwise stretch the run over decades.
fn remove_stray_times(entries: &mut Vec<Entry>, skipped: &mut SkippedLines) {
    let Some(median_us) = median(entries.iter().map(|entry| entry.at_us).collect()) else {
        return;
    };

    for entry in entries.extract_if(.., |entry| entry.at_us.abs_diff(median_us) > YEAR_US) {
        skipped.add(entry.line_number, SkipReason::StrayTimestamp);
    }
}

/// Keeps the entries for the `wanted` model, or else for the busiest one. Entries that name no model are always kept.
fn select_model(
    entries: &mut Vec<Entry>,
    wanted: Option<&str>,
    warnings: &mut Vec<String>,
) -> Result<(), TraceProblem> {
    if wanted == Some(ALL_MODELS) {
        return Ok(());
    }

    let mut counts = BTreeMap::<&str, usize>::new();
    for model in entries.iter().filter_map(|entry| entry.model.as_deref()) {
        *counts.entry(model).or_default() += 1;
    }
    let mut ranking: Vec<_> = counts.iter().collect();
    ranking.sort_by_key(|(_, count)| Reverse(**count));
    let Some((busiest, _)) = ranking.first() else {
        return Ok(());
    };

    let listed: Vec<_> = ranking
        .iter()
        .take(LISTED_MODELS_MAX)
        .map(|(model, count)| format!("{model:?}: {count}"))
        .collect();
    let models = listed.join(", ");
    let selected = wanted.unwrap_or(busiest).to_owned();
    if !counts.contains_key(selected.as_str()) {
        return Err(TraceProblem::UnknownModel { selected, models });
    }
    if counts.len() > 1 {
        warnings.push(format!(
            "the log has requests for {} models ({models}), and only {selected:?} is replayed; set `workload.trace_model` to another model, or to \"*\" for all",
            counts.len()
        ));
    }

    entries.retain(|entry| entry.model.as_ref().is_none_or(|model| *model == selected));
    Ok(())
}

/// Sorts entries chronologically. Timestamps in whole seconds are spread out, since they would create false bursts.
fn sort_by_time(entries: &mut [Entry], tree: &PrefixTree, warnings: &mut Vec<String>) {
    // If two turns of a conversation have the same timestamp, the shorter one came first.
    entries.sort_by_key(|entry| {
        let tokens = match entry.continuation {
            Some(_) => u64::MAX,
            None => tree.node(entry.tips[0]).estimated_end as u64,
        };
        (entry.at_us, tokens)
    });

    if entries[0].at_us < YEAR_US {
        let span_s = (entries[entries.len() - 1].at_us - entries[0].at_us) / SECOND_US;
        warnings.push(format!(
            "the timestamps are relative and span {span_s} s; they are read as seconds unless the field's name states a unit, as in `timestamp_ms`"
        ));
    }

    if entries
        .iter()
        .all(|entry| entry.at_us.is_multiple_of(SECOND_US))
    {
        for second in entries.chunk_by_mut(|left, right| left.at_us == right.at_us) {
            let interval_us = SECOND_US / second.len() as u64;
            for (entry, index) in second.iter_mut().zip(0..) {
                entry.at_us += index * interval_us;
            }
        }
    }
}

fn median<T: Ord + Copy>(mut values: Vec<T>) -> Option<T> {
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}
