//! Problems of the network, from the graph of the links that the gateways report: partitions, cut pairs and silent
//! gateways.

use std::collections::BTreeSet;

use super::{Finding, SEPARATE, Text};
use crate::incident_kind::IncidentKind;
use crate::text::{list, plural};
use crate::{GatewayView, LAST_SEEN_MS_MAX, LinkView, REPORT_MS_MAX};

/// Gateways that fall silent within this many milliseconds have a common cause.
const TOGETHER_MS: u64 = 2_000;

const CHECK_NETWORK: &str = "Check firewalls and routes between their mesh addresses (UDP). The replicas converge by themselves afterwards.";

/// The links between the gateways that have not left.
pub(crate) struct Links<'a> {
    rows: &'a [GatewayView],
    /// Whether the report of each gateway is recent.
    reports: &'a [bool],
    /// The gateways that the viewer reaches over any number of links; without a viewer, the largest such group.
    near: BTreeSet<usize>,
}

impl<'a> Links<'a> {
    pub(crate) fn new(rows: &'a [GatewayView], reports: &'a [bool]) -> Self {
        let mut links = Self {
            rows,
            reports,
            near: BTreeSet::new(),
        };
        let viewer = rows.iter().position(|row| row.me);
        for start in (0..rows.len()).filter(|nth| viewer.map_or(reports[*nth], |me| me == *nth)) {
            if !links.near.contains(&start) {
                let group = links.reached_from(start);
                if group.len() > links.near.len() {
                    links.near = group;
                }
            }
        }
        links
    }

    /// Returns the numbers of the gateways that are reached, and of the others.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.near.len(), self.far().len())
    }

    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.unreachable().into_iter().chain(self.cut_pairs())
    }

    fn link(&self, from: usize, to: usize) -> Option<&LinkView> {
        let is_known = self.reports[from] && from != to && !self.rows[to].left;
        self.rows[from].links.get(to)?.as_ref().filter(|_| is_known)
    }

    /// Returns whether `from` has recently received something from `to`; `None` if it reports nothing about it.
    fn receives(&self, from: usize, to: usize) -> Option<bool> {
        let link = self.link(from, to)?;
        let (ms, age_ms) = (link.last_seen_ms?, self.rows[from].age_ms.unwrap_or(0));
        Some(link.linked && ms <= LAST_SEEN_MS_MAX && ms + age_ms <= REPORT_MS_MAX)
    }

    fn reached_from(&self, start: usize) -> BTreeSet<usize> {
        let (mut reached, mut next) = (BTreeSet::from([start]), vec![start]);
        while let Some(from) = next.pop() {
            for to in 0..self.rows.len() {
                if self.receives(from, to) == Some(true) && reached.insert(to) {
                    next.push(to);
                }
            }
        }
        reached
    }

    fn far(&self) -> Vec<usize> {
        let is_far = |nth: &usize| !self.near.contains(nth) && !self.rows[*nth].left;
        (0..self.rows.len()).filter(is_far).collect()
    }

    fn names<'n>(&self, gateways: impl IntoIterator<Item = &'n usize>) -> String {
        let name = |nth: &usize| self.rows[*nth].name.as_str();
        list(&gateways.into_iter().map(name).collect::<Vec<_>>())
    }

    /// Returns the milliseconds since any reached gateway has received something from a gateway.
    fn silent_ms(&self, gateway: usize) -> Option<u64> {
        let at = |from: &usize| {
            let ms = self.link(*from, gateway)?.last_seen_ms?;
            Some(ms + self.rows[*from].age_ms.unwrap_or(0))
        };
        self.near.iter().filter_map(at).min()
    }

    fn unreachable(&self) -> Option<Finding> {
        // A gateway that nobody has ever met is still starting.
        let with_time = |nth: usize| Some((nth, self.silent_ms(nth)?));
        let (far, mut times): (Vec<usize>, Vec<u64>) =
            self.far().into_iter().filter_map(with_time).unzip();
        times.sort_unstable();
        let for_ms = *times.last()?;
        let is_partition = if self.rows.iter().any(|row| row.me) {
            // A gateway cannot see the other side, but independent failures are rarely simultaneous or so many.
            let is_simultaneous = times.windows(2).any(|it| it[1] - it[0] <= TOGETHER_MS);
            is_simultaneous || far.len() >= self.near.len()
        } else {
            far.iter().any(|nth| self.reports[*nth])
        };
        let mut finding = if is_partition {
            self.partition(&far)
        } else {
            self.silent(&far)
        };
        // While a partition begins or heals, it can look like single silent gateways.
        "unreachable".clone_into(&mut finding.key);
        Some(finding.lasting(for_ms))
    }

    fn partition(&self, far: &[usize]) -> Finding {
        let (count, all) = (far.len(), far.len() + self.near.len());
        let is_running = far.iter().any(|nth| self.reports[*nth]);
        let (far, near) = (self.names(far), self.names(&self.near));
        // In a mesh of two, no third gateway can tell a crash from a partition, and the crash is more likely.
        let text = if all == 2 && !is_running {
            Text::new(
                format!("{far} cannot be reached: it has stopped, or the mesh is partitioned"),
                "If it has stopped, requests that are sent there fail. Otherwise, a conversation that changes sides can miss its cache.",
                format!("If {far} has stopped, start it again. {CHECK_NETWORK}"),
            )
        } else {
            Text::new(
                format!("The mesh is partitioned: {count} of {all} gateways cannot be reached"),
                "Each side serves requests with its own coverage. A conversation that changes sides can miss its cache.",
                format!(
                    "{CHECK_NETWORK} If {} stopped, start {} again.",
                    plural(count, "that gateway has", "these gateways have"),
                    plural(count, "it", "them")
                ),
            )
        };
        let location = format!("{far} on one side; {near} on the other");
        Finding::new(IncidentKind::Partition, "", location, text)
    }

    fn silent(&self, far: &[usize]) -> Finding {
        let names = self.names(far);
        let text = Text::new(
            format!(
                "{names} {} not answer any gateway: the process is stalled, has stopped, or is cut off",
                plural(far.len(), "does", "do")
            ),
            "Requests that are sent there can hang or fail. Those of the other gateways are not affected.",
            "Check the process, its CPU and its network, and restart it if necessary. A gateway that does not return is forgotten after 15 minutes.",
        );
        Finding::new(IncidentKind::GatewaySilent, "", names, text)
    }

    fn cut_pairs(&self) -> Option<Finding> {
        let lost_ms = |from: usize, to: usize| {
            let link = self.link(from, to)?;
            // Without a connection, the time is that of the last sign from any gateway.
            let ms = link.last_seen_ms.filter(|_| link.linked);
            (!link.linked || ms? > LAST_SEEN_MS_MAX).then(|| ms.unwrap_or(0))
        };
        let (mut pairs, mut for_ms) = (Vec::new(), 0);
        for one in &self.near {
            for other in self.near.range(one + 1..) {
                if let Some(ms) = lost_ms(*one, *other).max(lost_ms(*other, *one)) {
                    let (one, other) = (&self.rows[*one].name, &self.rows[*other].name);
                    pairs.push(format!("{one} ↔ {other}"));
                    for_ms = for_ms.max(ms);
                }
            }
        }
        let what = match pairs.len() {
            0 => return None,
            1 => "One pair of gateways is partitioned: both run, but they cannot reach each other"
                .to_owned(),
            count => format!(
                "{count} pairs of gateways are partitioned: all run, but they cannot reach each other"
            ),
        };
        let text = Text::new(what, SEPARATE, CHECK_NETWORK);
        let mut finding = Finding::new(IncidentKind::PairCut, "", list(&pairs), text);
        finding.for_ms = for_ms;
        Some(finding)
    }
}
