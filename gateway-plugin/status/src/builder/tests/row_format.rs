//! The rows of results, as released gateways send them in their summaries.
//!
//! A gateway discards the rest of a batch after a row that it cannot read, such as one with an additional counter. Each
//! line of the golden file has a row's bytes, and the same row as JSON, which shows which field is where. Lines are only
//! ever added. A renamed field keeps its name here with `#[serde(rename)]`.

use serde_json::Value;

use crate::results::counts::Row;

const GOLDEN: &str = include_str!("../../../tests/golden/rows-6.txt");

#[test]
fn rows_have_the_released_format() {
    for line in GOLDEN.lines() {
        let (hex, json) = line.split_once(' ').expect("two columns");
        let json: Value = serde_json::from_str(json).expect("JSON");
        let bytes: Vec<_> = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits"))
            .collect();

        let row: Row = rmp_serde::from_slice(&bytes).expect("a released row should be read");
        assert_eq!(serde_json::to_value(&row).expect("plain data"), json);
        assert_eq!(rmp_serde::to_vec(&row).expect("plain data"), bytes);
    }
}
