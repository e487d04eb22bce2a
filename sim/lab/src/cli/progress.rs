//! [`Progress`]: shows on standard error how far the runs of a comparison are.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::sync::atomic::{AtomicU64, Ordering};

use indicatif::{ProgressBar, ProgressStyle};

/// Without a terminal, a line is printed at this interval, in seconds.
const LINE_EVERY_S: u64 = 15;

/// The progress of several runs of equal length. It is removed from a terminal when it is dropped.
pub(super) struct Progress {
    bar: ProgressBar,
    /// Virtual milliseconds that each run has completed.
    done_ms: Vec<AtomicU64>,
    run_ms: u64,
    /// Number of printed lines; `None` on a terminal.
    lines: Option<AtomicU64>,
}

impl Progress {
    pub(super) fn new(runs: usize, run_ms: u64) -> Self {
        let style = ProgressStyle::with_template(
            "simulating {bar:30} {percent}%, {elapsed}, about {eta} left",
        );
        Self {
            bar: ProgressBar::new(runs as u64 * run_ms)
                .with_style(style.expect("a valid template")),
            done_ms: (0..runs).map(|_| AtomicU64::new(0)).collect(),
            run_ms,
            lines: (!stderr().is_terminal()).then(|| AtomicU64::new(0)),
        }
    }

    /// Records that a run has reached a virtual time.
    pub(super) fn advance(&self, run: usize, now_ms: u64) {
        let now_ms = now_ms.min(self.run_ms);
        self.bar
            .inc(now_ms.saturating_sub(self.done_ms[run].fetch_max(now_ms, Ordering::Relaxed)));
        let Some(lines) = &self.lines else { return };
        let elapsed_s = self.bar.elapsed().as_secs();
        let due = elapsed_s / LINE_EVERY_S;
        if lines.fetch_max(due, Ordering::Relaxed) < due {
            let percent = 100 * self.bar.position() / (self.done_ms.len() as u64 * self.run_ms);
            let _ = writeln!(stderr(), "simulating: {percent}% after {elapsed_s} s");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
