//! [`Report`]: prints benchmark results as they arrive, and saves them to `target/bench/summary.json`.

use std::fs;

use anyhow::Context as _;
use serde_json::{Value, json};

const DIRECTORY: &str = "target/bench";

/// The results collected so far.
pub(crate) struct Report {
    baseline_name: Option<&'static str>,
    rows: Vec<Value>,
}

impl Report {
    /// Starts a report, and prints the table header.
    pub(crate) fn new(baseline_name: Option<&'static str>) -> Self {
        println!(
            "{:<42} {:>10} {:>10} {:>6}  unit",
            "", "Covey", "baseline", "ratio"
        );
        Self {
            baseline_name,
            rows: Vec::new(),
        }
    }

    /// Adds a row with Covey's result and, if it was measured, the baseline index's result.
    pub(crate) fn add(&mut self, name: &str, unit: &str, covey: f64, baseline: Option<f64>) {
        self.add_against(name, unit, covey, self.baseline_name.zip(baseline));
    }

    /// Like [`Self::add`], but takes the baseline's name along with its result.
    pub(crate) fn add_against(
        &mut self,
        name: &str,
        unit: &str,
        covey: f64,
        baseline: Option<(&str, f64)>,
    ) {
        let decimals = if unit == "ns" { 0 } else { 2 };
        let comparison = match baseline {
            Some((baseline_name, value)) => {
                let ratio = covey / value;
                format!("{value:>10.decimals$} {ratio:>6.2}  {unit}, against {baseline_name}")
            }
            None => format!("{:>10} {:>6}  {unit}", "", ""),
        };
        println!("{name:<42} {covey:>10.decimals$} {comparison}");

        let (baseline_name, baseline_value) = baseline.unzip();
        self.rows.push(json!({
            "name": name,
            "covey": covey,
            "baseline": baseline_value,
            "baseline_name": baseline_name,
            "ratio": baseline_value.map(|value| covey / value),
            "unit": unit,
        }));
    }

    /// Saves all rows as JSON.
    pub(crate) fn write(self) -> anyhow::Result<()> {
        let path = format!("{DIRECTORY}/summary.json");
        let text = format!("{:#}\n", json!({"rows": self.rows}));

        fs::create_dir_all(DIRECTORY).with_context(|| format!("cannot create {DIRECTORY}"))?;
        fs::write(&path, text).with_context(|| format!("cannot write {path}"))?;
        println!("results written to {path}");
        Ok(())
    }
}
