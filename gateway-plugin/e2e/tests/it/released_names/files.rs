//! Reads names from the generated reference pages, the alert rules and the Helm chart's schema.

use serde_json::Value;

use super::{Names, read};

/// Returns the settings, scenario keys, metrics, alerts and Helm values.
pub(super) fn names() -> Names {
    let mut names = Names::new();
    for (kind, page) in [
        ("setting", "settings.md"),
        ("scenario key", "scenario-keys.md"),
    ] {
        for row in generated_rows(page) {
            names.insert(format!("{kind} `{}`", row[0]));
        }
    }

    for row in generated_rows("metrics.md") {
        let (metric, labels) = (&row[0], &row[2]);
        names.insert(format!("metric `{metric}`"));
        for label in labels.split_terminator(", ") {
            names.insert(format!("metric `{metric}{{{label}}}`"));
        }
    }

    for line in read("gateway-plugin/ops/covey.rules.yml").lines() {
        if let Some(alert) = line.trim().strip_prefix("- alert: ") {
            names.insert(format!("alert `{alert}`"));
        } else if let Some(metric) = line.trim().strip_prefix("- record: ") {
            names.insert(format!("metric `{metric}`"));
        }
    }

    // Helm rejects every value that the schema lacks.
    let schema = read("gateway-plugin/deploy/helm/covey/values.schema.json");
    add_helm_values("", &serde_json::from_str(&schema).unwrap(), &mut names);
    names
}

/// Returns the cells of the table rows that `make reference` has generated from the code, without their backticks.
fn generated_rows(page: &str) -> Vec<Vec<String>> {
    let page = read(&format!("gateway-plugin/docs/{page}"));

    let mut rows = Vec::new();
    for part in page.split("<!-- generated: ").skip(1) {
        let (generated, _) = part.split_once("<!-- end -->").unwrap();
        for line in generated.lines().filter(|line| line.starts_with("| `")) {
            let cells = line.split('|').skip(1);
            rows.push(cells.map(|cell| cell.trim().replace('`', "")).collect());
        }
    }
    rows
}

/// Adds the values that a schema allows below `path`.
fn add_helm_values(path: &str, schema: &Value, names: &mut Names) {
    if let Some(items) = schema.get("items") {
        add_helm_values(&format!("{path}[]"), items, names);
    }

    for (key, value_schema) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{key}");
        names.insert(format!("Helm value `{}`", path.trim_start_matches('.')));
        add_helm_values(&path, value_schema, names);
    }
}
