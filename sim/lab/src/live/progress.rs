//! Progress of a run on standard error: a bar on a terminal, otherwise lines.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use parking_lot::Mutex;

/// Pause between two lines if there is no terminal.
const LINE_EVERY: Duration = Duration::from_secs(10);
/// The bars of all runs at the same time.
static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Counts the completed requests of a run.
pub(super) struct Progress {
    bar: ProgressBar,
    title: String,
    /// Time of the last line; `None` if there is a bar.
    line: Option<Mutex<Instant>>,
}

impl Progress {
    /// Starts a run with a fixed number of requests.
    pub(super) fn new(title: &str, requests: usize) -> Self {
        let template = "{elapsed:>4} [{bar:30}] {pos}/{len} requests, {msg}";
        let progress = Self::start(title, template, &format!("{requests} requests"));
        progress.bar.set_length(requests as u64);
        progress
    }

    /// Starts a run with a fixed duration.
    pub(super) fn timed(title: &str, duration: Duration) -> Self {
        let extent = format!("new requests for {} s", duration.as_secs());
        let template = format!("{{elapsed:>4}} [{extent}] {{pos:>4}} completed, {{msg}}");
        Self::start(title, &template, &extent)
    }

    fn start(title: &str, template: &str, extent: &str) -> Self {
        let bar = BARS
            .add(ProgressBar::no_length())
            .with_message(title.to_owned());
        let style = ProgressStyle::with_template(template);
        bar.set_style(style.expect("a valid template"));
        bar.enable_steady_tick(Duration::from_millis(200));
        let line = bar.is_hidden().then(|| Mutex::new(Instant::now()));
        let progress = Self {
            bar,
            title: title.to_owned(),
            line,
        };
        if progress.line.is_some() {
            progress.print(&format!("{title}: {extent}"));
        }
        progress
    }

    /// Counts without printing.
    pub(super) fn hidden() -> Self {
        Self {
            bar: ProgressBar::hidden(),
            title: String::new(),
            line: None,
        }
    }

    /// Prints a line.
    pub(super) fn print(&self, line: &str) {
        if self.line.is_some() {
            eprintln!("{line}");
        } else {
            self.bar.println(line);
        }
    }

    /// Counts a request.
    pub(super) fn count(&self) {
        self.bar.inc(1);
        let Some(line) = &self.line else { return };
        let mut printed = line.lock();
        if printed.elapsed() > LINE_EVERY {
            *printed = Instant::now();
            eprintln!("{}: {} requests completed", self.title, self.completed());
        }
    }

    /// Returns the number of completed requests.
    pub(super) fn completed(&self) -> usize {
        self.bar.position() as usize
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
