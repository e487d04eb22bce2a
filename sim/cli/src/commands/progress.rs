//! Shows simulation progress on standard error: as a progress bar on a terminal, or as occasional log lines otherwise.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// The time between progress lines when standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(15);

/// The combined progress of several equally long runs, which may execute in parallel. Dropping it clears the bar.
pub(super) struct Progress {
    bar: ProgressBar,
    /// The virtual time that each run has completed.
    done_ms: Vec<AtomicU64>,
    /// The virtual duration of one run.
    run_ms: u64,
    is_terminal: bool,
    /// How many log intervals had elapsed when the last line was printed.
    logged_intervals: AtomicU64,
}

impl Progress {
    /// Starts tracking `runs` runs of `run_ms` virtual milliseconds each.
    pub(super) fn new(runs: usize, run_ms: u64) -> Self {
        let template = "simulating {bar:30} {percent}%, {elapsed}, about {eta} left";
        let style = ProgressStyle::with_template(template)
            .expect("the progress bar template should be valid");

        Self {
            bar: ProgressBar::new(runs as u64 * run_ms).with_style(style),
            done_ms: (0..runs).map(|_| AtomicU64::new(0)).collect(),
            run_ms,
            is_terminal: stderr().is_terminal(),
            logged_intervals: AtomicU64::new(0),
        }
    }

    /// Records that a run has reached the virtual time `now_ms`. Progress never moves backward.
    pub(super) fn advance(&self, run: usize, now_ms: u64) {
        let now_ms = now_ms.min(self.run_ms);
        let previous_ms = self.done_ms[run].fetch_max(now_ms, Ordering::Relaxed);
        self.bar.inc(now_ms.saturating_sub(previous_ms));

        if !self.is_terminal {
            self.log_if_due();
        }
    }

    /// Prints at most one line per [`LOG_INTERVAL`], even when called from several threads.
    fn log_if_due(&self) {
        let elapsed_s = self.bar.elapsed().as_secs();
        let intervals = elapsed_s / LOG_INTERVAL.as_secs();
        let logged = self
            .logged_intervals
            .fetch_max(intervals, Ordering::Relaxed);

        if logged < intervals {
            let total_ms = self.done_ms.len() as u64 * self.run_ms;
            let percent = 100 * self.bar.position() / total_ms;
            let _ = writeln!(stderr(), "simulating: {percent}% after {elapsed_s} s");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
