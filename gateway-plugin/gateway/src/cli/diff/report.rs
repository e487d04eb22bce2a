//! The result of `covey diff`, and its text format. Pairs list the two gateways in command-line order.
//!
//! An *op* is a replicated update, numbered in the log of the gateway that wrote it. A *holder* tracks the prompt
//! blocks in one worker cache, and a *worker record* holds the worker's metadata.

use std::fmt::Write as _;

use covey_mesh::inspection::{Difference, Hex128};
use covey_mesh::status::Phase;
use covey_status::sync_state;
use serde::{Deserialize, Serialize};

use crate::admin::printable::printable_report;

/// The maximum number of differing parts in the text output. The JSON output lists them all.
const ROWS_MAX: usize = 40;

/// A gateway's state when it was last read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRow {
    /// Admin address.
    pub admin: String,
    /// The gateway's name.
    pub name: String,
    /// The gateway's replica ID, which changes on every restart.
    pub replica_id: Hex128,
    /// Whether the replica is joining, in sync or being repaired.
    pub phase: Phase,
    /// Total ops applied from all logs.
    pub ops: u64,
    /// Number of non-empty holders.
    pub holders: usize,
    /// Total blocks in all holders.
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
    /// `held` if all missing ops have arrived, and otherwise `lag`.
    pub class: Difference,
}

/// A holder or worker record that differs between the gateways.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartDiff {
    /// The worker's ID.
    pub worker: String,
    /// The holder's model, or `None` for a worker record.
    pub model: Option<String>,
    /// The holder's block count on each gateway.
    pub blocks: [u64; 2],
    /// Why the gateways differ.
    pub class: Difference,
}

/// Differences between two gateways.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffReport {
    /// The two gateways that were compared.
    pub gateways: [GatewayRow; 2],
    /// The logs in which one gateway is behind.
    pub logs: Vec<LogDiff>,
    /// Holders and worker records that differ, the most serious first.
    pub parts: Vec<PartDiff>,
    /// Number of holders and records that could not be compared because they changed between reads.
    pub changing: usize,
}

impl DiffReport {
    /// Returns the most serious kind of difference, or `None` if none was found.
    pub(super) fn class(&self) -> Option<Difference> {
        self.logs
            .iter()
            .map(|log| log.class)
            .chain(self.parts.iter().map(|part| part.class))
            .max()
    }

    /// Returns whether no difference was found.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.class().is_none()
    }

    /// Returns whether the result is conclusive: either every part is equal, or an update was lost.
    pub(super) fn is_final(&self) -> bool {
        match self.class() {
            None => self.changing == 0,
            Some(class) => class == Difference::Lost,
        }
    }

    /// Formats one line per gateway and per difference, followed by the conclusion.
    pub(super) fn text(&self) -> String {
        let report = printable_report(self);
        let mut out = String::new();

        for gateway in &report.gateways {
            let _ = writeln!(out, "{}", gateway_line(gateway));
        }
        if report.gateways[0].replica_id == report.gateways[1].replica_id {
            let _ = writeln!(out, "both addresses belong to the same gateway");
        }

        for log in &report.logs {
            let _ = writeln!(out, "{}", log_line(log));
        }
        for part in report.parts.iter().take(ROWS_MAX) {
            let _ = writeln!(out, "{}", part_line(part));
        }
        if report.parts.len() > ROWS_MAX {
            let _ = writeln!(
                out,
                "      and {} more (--json lists all)",
                report.parts.len() - ROWS_MAX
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

fn gateway_line(gateway: &GatewayRow) -> String {
    format!(
        "{} at {}: {}, {} ops, {} holders, {} blocks",
        gateway.name,
        gateway.admin,
        sync_state(gateway.phase),
        gateway.ops,
        gateway.holders,
        gateway.blocks
    )
}

fn log_line(log: &LogDiff) -> String {
    let class = log.class.name();
    let gap_age = match log.since_ms {
        Some(ms) => format!(", for {:.1} s", ms as f64 / 1e3),
        None => String::new(),
    };
    format!(
        "{class:<5} {} is missing {} ops from {} ({} have arrived{gap_age})",
        log.behind, log.missing, log.writer, log.arrived
    )
}

fn part_line(part: &PartDiff) -> String {
    let class = part.class.name();
    let worker = &part.worker;
    let [one, other] = part.blocks;
    match &part.model {
        Some(model) => format!("{class:<5} holder {worker} {model}: {one} and {other} blocks"),
        None => format!("{class:<5} record of worker {worker}"),
    }
}

/// Returns the report's last line, which explains the most serious difference and what to do about it.
const fn conclusion(class: Option<Difference>) -> &'static str {
    match class {
        None => "equal",
        Some(Difference::Lag) => {
            "different: ops have not arrived yet. If this persists, check the connection between the gateways with covey status"
        }
        Some(Difference::Held) => {
            "different: ops have arrived, but are waiting for earlier ones or are ahead of the clock. If this persists, see covey status"
        }
        Some(Difference::Dirty) => {
            "different: a replica is joining or being repaired. Repeat the command when covey status shows it as in sync"
        }
        Some(Difference::Cut) => {
            "different: one gateway has removed old blocks, and the other has not applied this op yet"
        }
        Some(Difference::Lost) => {
            "LOST: both gateways have applied the same ops, but differ. This is a bug: save both gateways' logs and report it"
        }
    }
}
