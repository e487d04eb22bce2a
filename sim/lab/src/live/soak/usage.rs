//! Resident memory and open files of a process, and their growth in the last third of a soak.

use std::path::Path;
use std::time::Duration;
use std::{fmt, fs};

use serde::Serialize;

use crate::launch::resident_kib;
use crate::live::report::quantiles;

/// Time in which the bounded buffers of a gateway fill. The dashboard's history is the slowest one: it has up to an
/// hour.
const WARM_UP: Duration = Duration::from_secs(3_600);
/// Largest growth of the resident memory, as a share.
const MEMORY_GROWTH_MAX: f64 = 0.01;
/// Largest growth of the open files. Connection pools follow the load, and a leak of one file per change exceeds this.
const FILES_GROWTH_MAX: f64 = 20.0;
/// Measurements in a median: three minutes, so that it contains each change several times.
const WINDOW: usize = 18;

/// One measurement of a process.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Usage {
    /// Time since the start of the load.
    at_s: u64,
    pub(super) resident_mib: f64,
    pub(super) open_files: usize,
}

/// Medians before the last third of a run, and at its end.
#[derive(Clone, Copy, Debug)]
pub(super) struct Growth {
    resident_mib: [f64; 2],
    open_files: [f64; 2],
    /// Whether the last third starts after [`WARM_UP`]. Before, growth is no sign of a leak.
    is_warm: bool,
}

impl Usage {
    /// Reads the directory of a process in `/proc`.
    pub(super) fn read(process: &Path, at: Duration) -> Result<Self, String> {
        let cannot = |why| format!("{} cannot be read: {why}", process.display());
        let kib = resident_kib(process);
        Ok(Self {
            at_s: at.as_secs(),
            resident_mib: kib.ok_or("the measured gateway has ended")? / 1_024.0,
            open_files: fs::read_dir(process.join("fd")).map_err(cannot)?.count(),
        })
    }
}

impl Growth {
    /// Computes the growth from at least two measurements at equal intervals.
    pub(super) fn in_last_third(usages: &[Usage]) -> Self {
        let ends = [usages.len() * 2 / 3, usages.len()];
        let window = WINDOW.min(ends[1] - ends[0]);
        let medians = |value: fn(&Usage) -> f64| {
            let median = |end: usize| quantiles(usages[end - window..end].iter().map(value));
            ends.map(|end| median(end).expect("a window is not empty").p50)
        };
        Self {
            resident_mib: medians(|usage| usage.resident_mib),
            open_files: medians(|usage| usage.open_files as f64),
            is_warm: usages[ends[0] - 1].at_s >= WARM_UP.as_secs(),
        }
    }

    fn memory_share(&self) -> f64 {
        self.resident_mib[1] / self.resident_mib[0] - 1.0
    }

    /// Returns the limits that are exceeded.
    pub(super) fn problems(&self) -> Vec<String> {
        let memory = self.is_warm && self.memory_share() > MEMORY_GROWTH_MAX;
        let files = self.open_files[1] - self.open_files[0] > FILES_GROWTH_MAX;
        [(memory, "resident memory"), (files, "number of open files")]
            .into_iter()
            .filter(|(grows, _)| *grows)
            .map(|(_, name)| format!("the {name} grows"))
            .collect()
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ([memory_from, memory_to], [files_from, files_to]) =
            (self.resident_mib, self.open_files);
        writeln!(
            f,
            "Last third: resident memory {memory_from:.1} → {memory_to:.1} MiB ({:+.1} %, limit {:.0} %), \
             open files {files_from} → {files_to} (limit +{FILES_GROWTH_MAX})",
            self.memory_share() * 100.0,
            MEMORY_GROWTH_MAX * 100.0,
        )?;
        if !self.is_warm {
            writeln!(
                f,
                "SKIPPED: the limit of memory (bounded buffers fill in the first hour, so it needs 90 minutes)"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the problems of a run with this memory and these files in each minute.
    fn problems(minutes: u64, usage: impl Fn(f64) -> (f64, f64)) -> Vec<String> {
        let at = |round| {
            let (resident_mib, open_files) = usage(round as f64 / 6.0);
            Usage {
                at_s: round * 10,
                resident_mib,
                open_files: open_files as usize,
            }
        };
        Growth::in_last_third(&(1..=minutes * 6).map(at).collect::<Vec<_>>()).problems()
    }

    #[test]
    fn slow_leaks_fail() {
        let memory = problems(90, |minute| (60.0 + minute * 0.05, 50.0));
        assert_eq!(memory, ["the resident memory grows"]);
        let files = problems(90, |minute| (60.0, 50.0 + minute));
        assert_eq!(files, ["the number of open files grows"]);
    }

    #[test]
    fn buffers_that_fill_and_single_peaks_are_no_leaks() {
        let filling = |minute: f64| (60.0 + minute.min(55.0), 50.0);
        assert!(problems(90, filling).is_empty() && problems(1, filling).is_empty());
        let peak = |minute| if minute > 89.5 { 200.0 } else { 60.0 };
        assert!(problems(90, |minute| (peak(minute), peak(minute))).is_empty());
    }
}
