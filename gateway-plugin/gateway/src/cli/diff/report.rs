//! Result of `covey diff` as data and as text. Pairs have the order of the command line.

use std::fmt::Write as _;

use covey_mesh::inspection::{Difference, Hex128};
use covey_mesh::status::Phase;
use covey_status::sync_state;
use serde::{Deserialize, Serialize};

use crate::admin::printable::printable_report;

/// Largest number of differences in the text. The JSON contains all of them.
const LISTED_MAX: usize = 40;

/// State of a gateway at the last reading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRow {
    /// Admin address.
    pub admin: String,
    /// Name of the gateway.
    pub name: String,
    /// Its replica ID.
    pub replica_id: Hex128,
    /// Phase of its replica.
    pub phase: Phase,
    /// Ops applied, over all logs.
    pub ops: u64,
    /// Holders with blocks.
    pub holders: usize,
    /// Blocks, over all holders.
    pub blocks: u64,
}

/// Ops that one gateway has applied and the other one has not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogDiff {
    /// Name of the gateway that is missing the ops.
    pub behind: String,
    /// Name of the gateway that wrote the ops, or its replica ID if the name is unknown.
    pub writer: String,
    /// Number of missing ops.
    pub missing: u64,
    /// Ops that have arrived but cannot be applied yet.
    pub arrived: u64,
    /// Milliseconds since the gateway noticed the gap; `None` if it has not.
    pub since_ms: Option<u64>,
    /// `lag` or `held`.
    pub class: Difference,
}

/// A holder or the record of a worker that is not equal on both gateways.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartDiff {
    /// The worker.
    pub worker: String,
    /// Model of the holder; `None` for the record of the worker.
    pub model: Option<String>,
    /// Blocks of the holder on each gateway.
    pub blocks: [u64; 2],
    /// Explanation.
    pub class: Difference,
}

/// Differences between two gateways.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffReport {
    /// The gateways.
    pub gateways: [GatewayRow; 2],
    /// Missing ops.
    pub logs: Vec<LogDiff>,
    /// Holders and worker records that differ, the most serious first.
    pub parts: Vec<PartDiff>,
    /// Number of holders and records that traffic changed between the readings, so that they could not be compared.
    pub changing: usize,
}

impl DiffReport {
    /// Returns the most serious explanation; `None` if the gateways are equal.
    pub(super) fn class(&self) -> Option<Difference> {
        self.logs
            .iter()
            .map(|log| log.class)
            .chain(self.parts.iter().map(|part| part.class))
            .max()
    }

    /// Returns whether the gateways have the same coverage.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.class().is_none()
    }

    /// Returns whether another reading would not change the result.
    pub(super) fn is_final(&self) -> bool {
        self.class()
            .map_or(self.changing == 0, |class| class == Difference::Lost)
    }

    pub(super) fn text(&self) -> String {
        let (mut out, report) = (String::new(), printable_report(self));
        for GatewayRow {
            admin,
            name,
            phase,
            ops,
            holders,
            blocks,
            ..
        } in &report.gateways
        {
            let phase = sync_state(*phase);
            let _ = writeln!(
                out,
                "{name} at {admin}: {phase}, {ops} ops, {holders} holders, {blocks} blocks"
            );
        }
        if report.gateways[0].replica_id == report.gateways[1].replica_id {
            let _ = writeln!(out, "both addresses belong to the same gateway");
        }
        for LogDiff {
            behind,
            writer,
            missing,
            arrived,
            since_ms,
            class,
        } in &report.logs
        {
            let since = since_ms
                .map(|ms| format!(", for {:.1} s", ms as f64 / 1e3))
                .unwrap_or_default();
            let class = class.name();
            let _ = writeln!(
                out,
                "{class:<5} {behind} is missing {missing} ops of {writer} ({arrived} have arrived{since})"
            );
        }
        for PartDiff {
            worker,
            model,
            blocks: [one, other],
            class,
        } in report.parts.iter().take(LISTED_MAX)
        {
            let class = class.name();
            let _ = match model {
                Some(model) => writeln!(
                    out,
                    "{class:<5} holder {worker} {model}: {one} and {other} blocks"
                ),
                None => writeln!(out, "{class:<5} record of worker {worker}"),
            };
        }
        if report.parts.len() > LISTED_MAX {
            let _ = writeln!(
                out,
                "      and {} more (--json lists all)",
                report.parts.len() - LISTED_MAX
            );
        }
        if report.changing > 0 {
            let changing = report.changing;
            let _ = writeln!(
                out,
                "{changing} holders or records changed during the comparison and were not compared"
            );
        }
        out + conclusion(self.class()) + "\n"
    }
}

const fn conclusion(class: Option<Difference>) -> &'static str {
    match class {
        None => "equal",
        Some(Difference::Lag) => {
            "different: ops have not arrived yet. If this persists, check the connection of the gateways with covey status"
        }
        Some(Difference::Held) => {
            "different: ops have arrived, but wait for earlier ones or are ahead of the clock. If this persists, see covey status"
        }
        Some(Difference::Dirty) => {
            "different: a replica is joining or being repaired. Repeat the command when covey status shows it as in sync"
        }
        Some(Difference::Cut) => {
            "different: one gateway has removed old blocks, the other one has not applied this op yet"
        }
        Some(Difference::Lost) => {
            "LOST: both gateways have applied the same ops, but differ. This is a defect: keep the logs of both and report it"
        }
    }
}
