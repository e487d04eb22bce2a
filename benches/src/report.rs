//! [`Report`]: prints benchmark results as they arrive.

/// A table of results on standard output.
pub(crate) struct Report {
    baseline_name: Option<&'static str>,
}

impl Report {
    /// Starts a report, and prints the table header.
    pub(crate) fn new(baseline_name: Option<&'static str>) -> Self {
        println!(
            "{:<42} {:>10} {:>10} {:>6}  unit",
            "", "Covey", "baseline", "ratio"
        );
        Self { baseline_name }
    }

    /// Prints a row with Covey's result and, if it was measured, the baseline index's result.
    pub(crate) fn add(&self, name: &str, unit: &str, covey: f64, baseline: Option<f64>) {
        let decimals = if unit == "ns" { 0 } else { 2 };
        let comparison = match self.baseline_name.zip(baseline) {
            Some((baseline_name, value)) => {
                let ratio = covey / value;
                format!("{value:>10.decimals$} {ratio:>6.2}  {unit}, against {baseline_name}")
            }
            None => format!("{:>10} {:>6}  {unit}", "", ""),
        };
        println!("{name:<42} {covey:>10.decimals$} {comparison}");
    }
}
