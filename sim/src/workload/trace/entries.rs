//! [`Entries`]: everything that a format has read, and the rules that all formats share for choosing and timing it.
//!
//! Files are rarely clean. A line that cannot be used is skipped, and every skipped line and assumption is reported.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::entry::{Content, Entry};
use super::prefix_tree::PrefixTree;
use super::skipped::{SkipReason, SkippedLines};
use crate::workload::error::TraceProblem;
use crate::workload::recorded_fleet::FleetRecording;
use crate::workload::timestamp::{DAY_US, Form, SECOND_US};

/// The value of `trace_model` that selects every request.
const ALL_MODELS: &str = "*";
/// The maximum number of models that a message lists.
const LISTED_MODELS_MAX: usize = 8;
const MINUTE_US: i64 = 60 * SECOND_US;
const YEAR_US: i64 = 365 * DAY_US;
/// The years 2000 to 2099 as a spreadsheet's serial dates, which count days, if they are read as seconds.
const SERIAL_DATES_US: std::ops::Range<i64> = 36_526 * SECOND_US..73_051 * SECOND_US;

/// A file's requests, in any order until [`Self::schedule`] sorts them.
#[derive(Default)]
pub(super) struct Entries {
    pub(super) list: Vec<Entry>,
    pub(super) tree: PrefixTree,
    pub(super) skipped: SkippedLines,
    pub(super) warnings: Vec<String>,
    /// The size of the blocks in [`Content::Blocks`], if the entries have such content.
    pub(super) block_tokens: Option<u32>,
    pub(super) fleet: Option<FleetRecording>,
}

impl Entries {
    pub(super) fn add(&mut self, line_number: usize, parsed: Result<Entry, SkipReason>) {
        match parsed {
            Ok(entry) => self.list.push(entry),
            Err(reason) => self.skipped.add(line_number, reason),
        }
    }

    /// Settles what the spelling of single timestamps leaves open, and skips those that are far from the others.
    pub(super) fn resolve_times(&mut self) -> Result<(), TraceProblem> {
        self.resolve_date_order()?;

        // A single timestamp of 0 would stretch the run over decades.
        let times_us = self.list.iter().map(|entry| entry.time.us);
        let median_us = median(times_us.collect()).unwrap_or(0);
        let is_stray = |entry: &mut Entry| (entry.time.us - median_us).abs() > YEAR_US;
        for Entry { line_number, .. } in self.list.extract_if(.., is_stray) {
            self.skipped.add(line_number, SkipReason::StrayTimestamp);
        }

        let times = || self.list.iter().map(|entry| entry.time);
        let first_us = times().map(|time| time.us).min().unwrap_or(0);
        let span_s = (times().map(|time| time.us).max().unwrap_or(0) - first_us) / SECOND_US;
        if first_us >= YEAR_US || !times().any(|time| time.form == Form::Unitless) {
            return Ok(());
        }

        let has_fractions = times().any(|time| time.us % SECOND_US != 0);
        if SERIAL_DATES_US.contains(&first_us) && span_s <= YEAR_US / DAY_US && has_fractions {
            let first = first_us as f64 / 1e6;
            return Err(TraceProblem::SerialDates { first });
        }
        self.warnings.push(format!(
            "the timestamps are relative and span {span_s} s; they are read as seconds unless the field's name states a unit, as in `timestamp_ms`"
        ));
        Ok(())
    }

    /// Reads dates such as 03/04/2026 in the order that the file's other dates have.
    fn resolve_date_order(&mut self) -> Result<(), TraceProblem> {
        let has = |form| self.list.iter().any(|entry| entry.time.form == form);
        let is_ambiguous =
            |entry: &&Entry| matches!(entry.time.form, Form::EitherOrder(days) if days != 0);
        let Some(first) = self.list.iter().find(is_ambiguous) else {
            return Ok(());
        };

        match (has(Form::DayFirst), has(Form::MonthFirst)) {
            (true, false) => {}
            (false, true) => {
                for entry in &mut self.list {
                    if let Form::EitherOrder(days) = entry.time.form {
                        entry.time.us += i64::from(days) * DAY_US;
                    }
                }
            }
            _ if self.list.iter().all(|entry| entry.time.form == first.time.form) => self.warnings.push(
                "the date could have the day or the month first, but both give the same intervals".to_owned(),
            ),
            _ => return Err(TraceProblem::AmbiguousDate { line: first.line_number }),
        }
        Ok(())
    }

    /// Keeps the entries for the `wanted` model, or else for the busiest one, and returns its name. Entries that name
    /// no model are always kept.
    pub(super) fn select_model(
        &mut self,
        wanted: Option<&str>,
    ) -> Result<Option<String>, TraceProblem> {
        let mut counts = BTreeMap::<&str, usize>::new();
        for model in self.list.iter().filter_map(|entry| entry.model.as_deref()) {
            *counts.entry(model).or_default() += 1;
        }
        let mut ranking: Vec<_> = counts.iter().collect();
        ranking.sort_by_key(|(_, count)| Reverse(**count));
        if ranking.is_empty() || wanted == Some(ALL_MODELS) {
            return Ok(None);
        }

        let listed: Vec<_> = ranking
            .iter()
            .take(LISTED_MODELS_MAX)
            .map(|(model, count)| format!("{model:?}: {count}"))
            .collect();
        let models = listed.join(", ");
        let selected = wanted.unwrap_or(ranking[0].0).to_owned();
        if !counts.contains_key(selected.as_str()) {
            return Err(TraceProblem::UnknownModel { selected, models });
        }
        if counts.len() > 1 {
            self.warnings.push(format!(
                "the file has requests for {} models ({models}), and only {selected:?} is replayed; set `workload.trace_model` to another model, or to \"*\" for all",
                counts.len()
            ));
        }

        self.list
            .retain(|entry| entry.model.as_deref().is_none_or(|model| model == selected));
        Ok(Some(selected))
    }

    /// Sorts the entries chronologically, and makes their times count from the first one.
    pub(super) fn schedule(&mut self) {
        // If two turns of a conversation have the same timestamp, the shorter one came first.
        self.list.sort_unstable_by_key(|entry| {
            let tokens = match &entry.content {
                Content::Text(text) if text.continuation.is_some() => u64::MAX,
                Content::Text(text) => self.tree.node(text.tips[0]).estimated_end as u64,
                Content::Absent | Content::Blocks { .. } | Content::Hashes(_) => 0,
            };
            (entry.time.us, tokens, entry.line_number)
        });
        if self.block_tokens.is_none() {
            self.spread_rounded_times();
        }

        // A file can combine recordings from different days, and idle days take long to simulate.
        let start_us = self.list[0].time.us;
        let mut previous_us = start_us;
        let mut skipped_us = 0;
        for entry in &mut self.list {
            let idle_us = entry.time.us - previous_us;
            if idle_us > DAY_US {
                skipped_us += idle_us - MINUTE_US;
            }
            previous_us = entry.time.us;
            entry.time.us -= start_us + skipped_us;
        }
        if skipped_us > 0 {
            let warning = "idle periods of over a day are shortened to a minute";
            self.warnings.push(warning.to_owned());
        }
    }

    /// Spreads out timestamps in whole seconds or minutes, since they would create false bursts.
    fn spread_rounded_times(&mut self) {
        let is_rounded_to = |us| self.list.iter().all(|entry| entry.time.us % us == 0);
        let first_us = self.list[0].time.us;
        let last_us = self.list[self.list.len() - 1].time.us;

        let resolution_us = if first_us >= YEAR_US && last_us > first_us && is_rounded_to(MINUTE_US)
        {
            let warning = "the timestamps have no seconds, so requests are spread evenly over their minute, which hides bursts";
            self.warnings.push(warning.to_owned());
            MINUTE_US
        } else if is_rounded_to(SECOND_US) {
            SECOND_US
        } else {
            return;
        };

        for burst in self
            .list
            .chunk_by_mut(|left, right| left.time.us == right.time.us)
        {
            let interval_us = resolution_us / burst.len() as i64;
            for (entry, index) in burst.iter_mut().zip(0..) {
                entry.time.us += index * interval_us;
            }
        }
    }
}

pub(super) fn median<T: Ord + Copy>(mut values: Vec<T>) -> Option<T> {
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}
