//! Results of the check: each is a number of successes, a total and the share that is required.

use std::time::Instant;

struct Row {
    what: String,
    successes: usize,
    total: usize,
    required: f64,
}

impl Row {
    /// A check without any case has failed.
    fn is_met(&self) -> bool {
        self.total > 0 && self.successes as f64 >= self.required * self.total as f64
    }
}

pub(crate) struct Report {
    start: Instant,
    rows: Vec<Row>,
}

impl Report {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            rows: Vec::new(),
        }
    }

    /// Prints a line with the time since the start.
    pub(crate) fn progress(&self, text: &str) {
        eprintln!("{:4.0} s  {text}", self.start.elapsed().as_secs_f64());
    }

    /// Adds a result. `failures` are printed at once, up to 20 of them.
    pub(crate) fn add(&mut self, what: &str, required: f64, total: usize, failures: &[String]) {
        let row = Row {
            what: what.to_owned(),
            successes: total - failures.len(),
            total,
            required,
        };
        self.progress(&format!("{what}: {} of {total}", row.successes));
        for failure in failures.iter().take(20) {
            eprintln!("        {failure}");
        }
        if failures.len() > 20 {
            eprintln!("        and {} more", failures.len() - 20);
        }
        self.rows.push(row);
    }

    /// Prints the table. Returns whether every result has the required share.
    pub(crate) fn finish(&self) -> bool {
        eprintln!(
            "\n{:<82}{:>7}{:>7}{:>9}{:>10}",
            "", "passed", "of", "share", "required"
        );
        for row in &self.rows {
            let share = row.successes as f64 / row.total.max(1) as f64;
            let mark = if row.is_met() { "" } else { "  MISSED" };
            eprintln!(
                "{:<82}{:>7}{:>7}{share:>9.4}{:>10.2}{mark}",
                row.what, row.successes, row.total, row.required
            );
        }
        eprintln!("{:.0} s in total\n", self.start.elapsed().as_secs_f64());
        self.rows.iter().all(Row::is_met)
    }
}
