//! Detects leaks by checking whether a process's resident memory or open file count grows during the last third of a
//! soak test.

use std::path::Path;
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context as _, Result};
use covey_testbed::launch::resident_kib;
use covey_testbed::report::quantiles;
use serde::Serialize;

/// How long a gateway's bounded buffers take to fill. The slowest is the dashboard history, which holds an hour.
const WARM_UP: Duration = Duration::from_secs(3_600);
/// The largest acceptable relative growth in resident memory.
const MEMORY_GROWTH_MAX: f64 = 0.01;
/// The largest acceptable increase in open files. Allows for connection pools that vary with the load, but still
/// catches a leak of one file per restart or worker change.
const FILES_GROWTH_MAX: f64 = 20.0;
/// How many samples each median covers. Three minutes include every kind of restart and worker change several times.
const WINDOW: usize = 18;

/// One measurement of a process.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Usage {
    /// Time since the start of the load.
    at_s: u64,
    pub(super) resident_mib: f64,
    pub(super) open_files: usize,
}

/// Median resource usage over a window of samples. Using medians filters out brief spikes.
#[derive(Clone, Copy, Debug)]
struct Medians {
    resident_mib: f64,
    open_files: f64,
}

/// Resource usage just before the last third of a run, and at the end of the run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Growth {
    before: Medians,
    after: Medians,
    /// Whether the last third starts after [`WARM_UP`]. Memory growth during warm-up does not indicate a leak.
    is_warm: bool,
}

impl Usage {
    /// Takes a sample from the `/proc/PID` directory `process`. `at` is the time since the load started.
    pub(super) fn read(process: &Path, at: Duration) -> Result<Self> {
        let kib = resident_kib(process).context("the measured gateway has exited")?;
        let files = fs::read_dir(process.join("fd"))
            .with_context(|| format!("{} cannot be read", process.display()))?;

        Ok(Self {
            at_s: at.as_secs(),
            resident_mib: kib / 1_024.0,
            open_files: files.count(),
        })
    }
}

impl Medians {
    fn new(window: &[Usage]) -> Self {
        let memory = quantiles(window.iter().map(|usage| usage.resident_mib));
        let files = quantiles(window.iter().map(|usage| usage.open_files as f64));
        Self {
            resident_mib: memory.expect("the window should contain a sample").p50,
            open_files: files.expect("the window should contain a sample").p50,
        }
    }
}

impl Growth {
    /// Computes the growth from at least two evenly spaced samples.
    pub(super) fn in_last_third(usages: &[Usage]) -> Self {
        let end = usages.len();
        let start = end * 2 / 3;
        let window = WINDOW.min(end - start);

        Self {
            before: Medians::new(&usages[start - window..start]),
            after: Medians::new(&usages[end - window..]),
            is_warm: usages[start - 1].at_s >= WARM_UP.as_secs(),
        }
    }

    fn relative_memory_growth(&self) -> f64 {
        self.after.resident_mib / self.before.resident_mib - 1.0
    }

    /// Returns a message for each resource that grew by more than its limit.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.is_warm && self.relative_memory_growth() > MEMORY_GROWTH_MAX {
            problems.push("resident memory keeps growing".to_owned());
        }
        if self.after.open_files - self.before.open_files > FILES_GROWTH_MAX {
            problems.push("the number of open files keeps growing".to_owned());
        }
        problems
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory_from = self.before.resident_mib;
        let memory_to = self.after.resident_mib;
        let files_from = self.before.open_files;
        let files_to = self.after.open_files;
        writeln!(
            f,
            "Last third: resident memory {memory_from:.1} → {memory_to:.1} MiB ({:+.1} %, limit {:.0} %), \
             open files {files_from} → {files_to} (limit +{FILES_GROWTH_MAX})",
            self.relative_memory_growth() * 100.0,
            MEMORY_GROWTH_MAX * 100.0,
        )?;

        if !self.is_warm {
            writeln!(
                f,
                "SKIPPED: the memory check needs a 90-minute run, because bounded buffers keep filling for an hour"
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
        assert_eq!(memory, ["resident memory keeps growing"]);
        let files = problems(90, |minute| (60.0, 50.0 + minute));
        assert_eq!(files, ["the number of open files keeps growing"]);
    }

    #[test]
    fn buffers_that_fill_and_single_peaks_are_no_leaks() {
        let filling = |minute: f64| (60.0 + minute.min(55.0), 50.0);
        assert!(problems(90, filling).is_empty() && problems(1, filling).is_empty());
        let peak = |minute| if minute > 89.5 { 200.0 } else { 60.0 };
        assert!(problems(90, |minute| (peak(minute), peak(minute))).is_empty());
    }
}
