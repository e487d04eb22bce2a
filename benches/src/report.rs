//! The results: printed as they arrive, and written to `target/bench/summary.json`.

use serde_json::{Value, json};

const DIRECTORY: &str = "target/bench";

/// All rows so far.
pub(crate) struct Report {
    rival_name: Option<&'static str>,
    rows: Vec<Value>,
}

impl Report {
    pub(crate) fn new(rival_name: Option<&'static str>) -> Self {
        println!(
            "{:<42} {:>10} {:>10} {:>6}  unit",
            "", "Covey", "rival", "ratio"
        );
        Self {
            rival_name,
            rows: Vec::new(),
        }
    }

    /// Adds a row, with the value of the rival index if there is one.
    pub(crate) fn add(&mut self, name: &str, unit: &str, covey: f64, rival: Option<f64>) {
        self.add_against(name, unit, covey, self.rival_name.zip(rival));
    }

    pub(crate) fn add_against(
        &mut self,
        name: &str,
        unit: &str,
        covey: f64,
        rival: Option<(&str, f64)>,
    ) {
        let (rival_name, rival) = rival.unzip();
        let ratio = rival.map(|rival| covey / rival);
        let show = |value: Option<f64>| {
            value.map_or_else(String::new, |value| {
                format!("{value:.*}", if unit == "ns" { 0 } else { 2 })
            })
        };
        let (shown, against) = ratio
            .zip(rival_name)
            .map(|(ratio, name)| (format!("{ratio:.2}"), format!(", against {name}")))
            .unwrap_or_default();
        println!(
            "{name:<42} {:>10} {:>10} {shown:>6}  {unit}{against}",
            show(Some(covey)),
            show(rival)
        );
        self.rows.push(json!({"name": name, "covey": covey, "rival": rival, "rival_name": rival_name, "ratio": ratio, "unit": unit}));
    }

    pub(crate) fn write(self) -> Result<(), String> {
        let (path, text) = (
            format!("{DIRECTORY}/summary.json"),
            format!("{:#}\n", json!({"rows": self.rows})),
        );
        let written = std::fs::create_dir_all(DIRECTORY).and_then(|()| std::fs::write(&path, text));
        written.map_err(|error| format!("cannot write {path}: {error}"))?;
        println!("written to {path}");
        Ok(())
    }
}
