//! Reduces each gateway's links and lag to one [`Condition`], for the dashboard's gateway table.
//!
//! Conditions rest on the same link graph and thresholds as the incidents, but are not debounced.

use covey_mesh::status::Phase;
use serde::{Deserialize, Serialize};

use crate::findings::links::Links;
use crate::{GatewayView, REPORT_MS_MAX, Verdict};

/// A gateway's role in the state of the mesh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The gateway's replica has diverged from most others.
    Differs,
    /// The gateway has lost all its peers.
    Isolated,
    /// No reachable gateway hears from this one.
    Unreachable,
    /// The gateway is copying a peer's replica.
    Syncing,
    /// The gateway is connected, but has been missing updates for at least [`LAG_MS_MAX`](crate::LAG_MS_MAX), or
    /// somewhat longer if they come from another zone.
    Lagging,
    /// The gateway's link to another reachable gateway is down.
    LinkDown,
    /// The gateway keeps up with the peers that it reaches.
    InSync,
    /// The gateway is unreachable, and the seeds no longer list it.
    Dropped,
    /// The gateway has shut down gracefully.
    Left,
    /// There is no fresh report.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A gateway's condition, with the evidence for it. Unknown or outdated values are `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct HealthView {
    /// The condition.
    pub condition: Condition,
    /// The most ops that the gateway is missing from any connected peer.
    pub lag_ops: Option<u64>,
    /// The longest time that the gateway has been missing a connected peer's ops.
    pub lag_ms: Option<u64>,
    /// How many peers the gateway has a working link to.
    pub connected_peers: Option<u64>,
    /// How long an unreachable gateway has been silent.
    pub silent_ms: Option<u64>,
}

impl HealthView {
    /// Assesses `row`, which is the gateway at `index` in `links`.
    pub(crate) fn new(
        row: &GatewayView,
        index: usize,
        links: &Links<'_>,
        verdict: Verdict,
    ) -> Self {
        let mut health = Self::default();
        if row.dropped_from_dns {
            health.condition = Condition::Dropped;
        } else if row.left {
            health.condition = Condition::Left;
        }
        if row.left || verdict == Verdict::Unknown {
            return health;
        }

        if !links.reachable().contains(&index) {
            // A gateway that nobody has heard from yet, or that was just announced, is probably still connecting.
            health.silent_ms = links.silent_ms(index).filter(|ms| *ms > REPORT_MS_MAX);
            if health.silent_ms.is_some() {
                health.condition = Condition::Unreachable;
            }
        } else if links.has_fresh_report(index) {
            health.add_links(index, links);
            health.condition = health.condition_if_reachable(row, index, links, verdict);
        }
        health
    }

    /// Summarizes a gateway's links to the reachable gateways. The lag on a link that is down is outdated, and ignored.
    fn add_links(&mut self, index: usize, links: &Links<'_>) {
        let mut known = 0;
        let mut working = 0;
        for link in links
            .reachable()
            .iter()
            .filter_map(|peer| links.link(index, *peer))
        {
            known += 1;
            if link.is_up() {
                working += 1;
                self.lag_ops = self.lag_ops.max(link.lag_ops);
                self.lag_ms = self.lag_ms.max(link.lag_ms);
            }
        }

        if known + 1 == links.reachable_count() {
            self.connected_peers = Some(working);
        }
    }

    /// Selects the condition. A cause, such as isolation, outranks the resulting lag.
    fn condition_if_reachable(
        &self,
        row: &GatewayView,
        index: usize,
        links: &Links<'_>,
        verdict: Verdict,
    ) -> Condition {
        let peers = links.reachable_count() as u64 - 1;
        let has_link_down = self
            .connected_peers
            .is_some_and(|connected| connected < peers);

        if verdict == Verdict::Diverged && row.group > Some(0) {
            Condition::Differs
        } else if peers == 0 && links.unreachable().next().is_some() {
            Condition::Isolated
        } else if matches!(row.phase, Some(Phase::Joining | Phase::Dirty)) {
            Condition::Syncing
        } else if links.is_lagging(index) {
            Condition::Lagging
        } else if has_link_down && verdict == Verdict::Partitioned {
            Condition::LinkDown
        } else if row.group == Some(0) || (row.group.is_some() && self.lag_ms.is_some()) {
            Condition::InSync
        } else {
            Condition::Unknown
        }
    }
}
