//! Reports a run's progress on standard error: as a progress bar on a terminal, and as periodic log lines otherwise.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use parking_lot::Mutex;

/// The interval between log lines when there is no terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Draws the bars of concurrent runs together.
static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Counts the completed requests of a run.
pub struct Progress {
    bar: ProgressBar,
    title: String,
    /// When the last log line was printed. `None` if progress is shown as a bar, or not at all.
    last_logged: Option<Mutex<Instant>>,
}

impl Progress {
    /// Starts a run with a fixed number of requests.
    pub fn new(title: &str, requests: usize) -> Self {
        let template = "{elapsed:>4} [{bar:30}] {pos}/{len} requests, {msg}";
        let progress = Self::start(title, template, &format!("{requests} requests"));
        progress.bar.set_length(requests as u64);
        progress
    }

    /// Starts a run with a fixed duration.
    pub fn timed(title: &str, duration: Duration) -> Self {
        let description = format!("new requests for {} s", duration.as_secs());
        let template = format!("{{elapsed:>4}} [{description}] {{pos:>4}} completed, {{msg}}");
        Self::start(title, &template, &description)
    }

    /// Shows a bar in the style of `template`. Without a terminal, logs `description`, which says how long the run
    /// is.
    fn start(title: &str, template: &str, description: &str) -> Self {
        let bar = BARS
            .add(ProgressBar::no_length())
            .with_message(title.to_owned());
        let style = ProgressStyle::with_template(template);
        bar.set_style(style.expect("the progress bar template should be valid"));
        bar.enable_steady_tick(Duration::from_millis(200));

        let mut last_logged = None;
        if bar.is_hidden() {
            eprintln!("{title}: {description}");
            last_logged = Some(Mutex::new(Instant::now()));
        }

        Self {
            bar,
            title: title.to_owned(),
            last_logged,
        }
    }

    /// Counts without printing.
    pub fn hidden() -> Self {
        Self {
            bar: ProgressBar::hidden(),
            title: String::new(),
            last_logged: None,
        }
    }

    /// Prints a line without garbling the progress bars.
    pub fn print(&self, line: &str) {
        if self.last_logged.is_some() {
            eprintln!("{line}");
        } else {
            self.bar.println(line);
        }
    }

    /// Counts one completed request, and logs the total if a log line is due.
    pub fn increment(&self) {
        self.bar.inc(1);

        let Some(last_logged) = &self.last_logged else {
            return;
        };
        let mut last_logged = last_logged.lock();
        if last_logged.elapsed() > LOG_INTERVAL {
            *last_logged = Instant::now();
            eprintln!("{}: {} requests completed", self.title, self.completed());
        }
    }

    /// Returns the number of completed requests.
    pub fn completed(&self) -> usize {
        self.bar.position() as usize
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
