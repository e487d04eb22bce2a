//! Detects network problems in the graph of links that the gateways report.
//!
//! There are four: a partition, individual gateways that have gone silent, a *cut pair* (two gateways that are both
//! reachable, but not from each other), and a lossy link. Gateways are identified by their index in the snapshot. The
//! *viewer* is the gateway that builds the snapshot, and its row has `me` set. The simulator's global view has no viewer.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::{Finding, OUT_OF_SYNC_EFFECT, Text, ZonePath};
use crate::convergence::lag_ms_max;
use crate::incident_kind::IncidentKind;
use crate::text::{list, plural};
use crate::{GatewayView, LAST_SEEN_MS_MAX, LinkView, REPORT_MS_MAX};

/// Gateways that go silent within this time of each other are assumed to share a cause.
const SIMULTANEOUS_MS: u64 = 2_000;
/// A link is lossy if it loses this many of 1,000 packets. An idle link is measured over about 150 packets, so one or
/// two stray losses stay below the limit. The dashboard's link matrix uses the same limit.
const LOSSY_PERMILLE: u16 = 20;

const CHECK_NETWORK: &str = "Check firewalls and routes between their mesh addresses (UDP). The replicas then converge automatically.";
/// A zone that vanishes without a goodbye is never forgotten, so the advice for single gateways does not apply.
const CHECK_ZONE: &str = "If a zone's gateways have stopped, start them again. If the zone is gone for good, remove it from the seeds, and restart the remaining gateways one at a time.";

/// The link graph of the gateways that are still members of the mesh.
pub(crate) struct Links<'a> {
    rows: &'a [GatewayView],
    /// For each of `rows`, whether its report is fresh.
    has_fresh_report: &'a [bool],
    /// The gateways that the viewer reaches, directly or indirectly. Without a viewer, the largest connected group.
    reachable: BTreeSet<usize>,
}

impl<'a> Links<'a> {
    /// Builds the graph, and determines which gateways are reachable.
    pub(crate) fn new(rows: &'a [GatewayView], has_fresh_report: &'a [bool]) -> Self {
        let mut links = Self {
            rows,
            has_fresh_report,
            reachable: BTreeSet::new(),
        };
        links.reachable = match rows.iter().position(|row| row.me) {
            Some(viewer) => links.reachable_from(viewer),
            None => links.largest_group(),
        };
        links
    }

    pub(crate) const fn reachable(&self) -> &BTreeSet<usize> {
        &self.reachable
    }

    pub(crate) const fn has_fresh_report(&self, gateway: usize) -> bool {
        self.has_fresh_report[gateway]
    }

    pub(crate) fn reachable_count(&self) -> usize {
        self.reachable.len()
    }

    /// Returns the gateways that cannot be reached although they have not left the mesh.
    pub(crate) fn unreachable(&self) -> impl Iterator<Item = usize> {
        (0..self.rows.len())
            .filter(|index| !self.reachable.contains(index) && !self.rows[*index].left)
    }

    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.find_unreachable()
            .into_iter()
            .chain(self.find_partitioned_pairs())
            .chain(self.find_lossy_links())
    }

    /// Returns what `from` reports about its link to `to`, unless the report is stale or `to` has left.
    pub(crate) fn link(&self, from: usize, to: usize) -> Option<&LinkView> {
        if !self.has_fresh_report[from] || from == to || self.rows[to].left {
            return None;
        }
        self.rows[from].links.get(to)?.as_ref()
    }

    /// Returns whether a gateway has been missing a reachable peer's ops for longer than their distance explains.
    pub(crate) fn is_lagging(&self, gateway: usize) -> bool {
        self.reachable.iter().any(|&peer| {
            let zones = [gateway, peer].map(|index| self.rows[index].zone.as_deref());
            self.link(gateway, peer).is_some_and(|link| {
                link.is_up() && link.lag_ms >= Some(lag_ms_max(zones, link.rtt_us))
            })
        })
    }

    /// Returns whether `listener` is known to have heard from `sender` recently.
    fn has_heard_from(&self, listener: usize, sender: usize) -> bool {
        let report_age_ms = self.rows[listener].age_ms.unwrap_or(0);
        self.link(listener, sender).is_some_and(|link| {
            link.is_up()
                && link
                    .last_seen_ms
                    .is_some_and(|ms| ms + report_age_ms <= REPORT_MS_MAX)
        })
    }

    /// Finds the gateways connected to `start`, including itself, by depth-first search.
    fn reachable_from(&self, start: usize) -> BTreeSet<usize> {
        let mut reached = BTreeSet::from([start]);
        let mut stack = vec![start];
        while let Some(from) = stack.pop() {
            for to in 0..self.rows.len() {
                if self.has_heard_from(from, to) && reached.insert(to) {
                    stack.push(to);
                }
            }
        }
        reached
    }

    /// Returns the largest set of gateways that any running gateway reaches.
    fn largest_group(&self) -> BTreeSet<usize> {
        let mut largest = BTreeSet::new();
        for start in 0..self.rows.len() {
            if self.has_fresh_report[start] && !largest.contains(&start) {
                let group = self.reachable_from(start);
                if group.len() > largest.len() {
                    largest = group;
                }
            }
        }
        largest
    }

    fn names<'n>(&self, gateways: impl IntoIterator<Item = &'n usize>) -> String {
        let names: Vec<_> = gateways
            .into_iter()
            .map(|index| &self.rows[*index].name)
            .collect();
        list(&names)
    }

    fn pair_name(&self, one: usize, other: usize) -> String {
        format!("{} ↔ {}", self.rows[one].name, self.rows[other].name)
    }

    /// Returns the sorted zones of some gateways, or `None` if one of them has no zone.
    fn zones<'n>(&self, gateways: impl IntoIterator<Item = &'n usize>) -> Option<Vec<&str>> {
        let zones: Option<BTreeSet<&str>> = gateways
            .into_iter()
            .map(|index| self.rows[*index].zone.as_deref())
            .collect();
        Some(zones?.into_iter().collect())
    }

    /// Says which zones are cut off, as in "Zone eu is cut off from zones asia, us". Returns `None` unless the
    /// `unreachable` gateways are exactly those of some zones.
    fn describe_cut_off_zones(&self, unreachable: &[usize]) -> Option<String> {
        let far_side = self.zones(unreachable)?;
        let near_side = self.zones(&self.reachable)?;
        if near_side.is_empty() || far_side.iter().any(|zone| near_side.contains(zone)) {
            return None;
        }

        // Both sides name the one with fewer zones first.
        let mut sides = [far_side, near_side];
        sides.sort_by_key(Vec::len);
        let [minority, majority] = sides;
        Some(format!(
            "{} {} {} cut off from {} {}",
            plural(minority.len(), "Zone", "Zones"),
            list(&minority),
            plural(minority.len(), "is", "are"),
            plural(majority.len(), "zone", "zones"),
            list(&majority)
        ))
    }

    /// Returns the paths in both directions between two gateways' zones. There are none unless the zones differ.
    fn paths_between(&self, one: usize, other: usize) -> Vec<ZonePath> {
        match [one, other].map(|index| self.rows[index].zone.as_deref()) {
            [Some(here), Some(there)] if here != there => {
                vec![
                    ZonePath::new(Some(here), there),
                    ZonePath::new(Some(there), here),
                ]
            }
            _ => Vec::new(),
        }
    }

    fn is_any_running(&self, gateways: &[usize]) -> bool {
        gateways.iter().any(|index| self.has_fresh_report[*index])
    }

    /// Returns how long ago any reachable gateway last heard from `gateway`, or `None` if none ever has.
    pub(crate) fn silent_ms(&self, gateway: usize) -> Option<u64> {
        self.reachable
            .iter()
            .filter_map(|&listener| {
                let last_seen_ms = self.link(listener, gateway)?.last_seen_ms?;
                Some(last_seen_ms + self.rows[listener].age_ms.unwrap_or(0))
            })
            .min()
    }

    /// Reports the unreachable gateways, if any, either as a partition or as individual failures.
    fn find_unreachable(&self) -> Option<Finding> {
        // Skip gateways that nobody has heard from yet, because they are still starting.
        let (unreachable, mut silences_ms): (Vec<usize>, Vec<u64>) = self
            .unreachable()
            .filter_map(|index| Some((index, self.silent_ms(index)?)))
            .unzip();
        silences_ms.sort_unstable();
        let longest_silence_ms = *silences_ms.last()?;

        let has_viewer = self.rows.iter().any(|row| row.me);
        let is_partition = if has_viewer {
            // The viewer cannot see the other side. But independent failures rarely coincide, or hit half of the mesh.
            let is_simultaneous = silences_ms
                .windows(2)
                .any(|pair| pair[1] - pair[0] <= SIMULTANEOUS_MS);
            is_simultaneous || unreachable.len() >= self.reachable.len()
        } else {
            self.is_any_running(&unreachable)
        };

        let mut finding = if is_partition {
            self.describe_partition(&unreachable)
        } else {
            self.describe_silent(&unreachable)
        };
        if let Some(zones) = self.describe_cut_off_zones(&unreachable) {
            let summary = &mut finding.text.summary;
            *summary = format!("{zones}. {summary}");
            finding.text.action = format!("{CHECK_NETWORK} {CHECK_ZONE}");

            for &near in &self.reachable {
                for &far in &unreachable {
                    finding.failed_paths.extend(self.paths_between(near, far));
                }
            }
        }

        // A partition can look like individual failures as it begins or heals, so both are tracked as one incident.
        "unreachable".clone_into(&mut finding.dedup_key);
        Some(finding.with_duration(longest_silence_ms))
    }

    /// Describes a partition between the `unreachable` gateways and the reachable ones.
    fn describe_partition(&self, unreachable: &[usize]) -> Finding {
        let count = unreachable.len();
        let total = count + self.reachable.len();
        let far_side = self.names(unreachable);
        let near_side = self.names(&self.reachable);

        // In a mesh of two, there is no third gateway to tell a crash from a partition, and a crash is more likely.
        let text = if total == 2 && !self.is_any_running(unreachable) {
            Text::new(
                format!("{far_side} cannot be reached: it has stopped, or the mesh is partitioned"),
                "If it has stopped, requests sent to it fail. Otherwise, a conversation that changes sides may miss the cache.",
                format!("If {far_side} has stopped, start it again. {CHECK_NETWORK}"),
            )
        } else {
            Text::new(
                format!("The mesh is partitioned: {count} of {total} gateways cannot be reached"),
                "Each side keeps serving with its own view of the caches. A conversation that changes sides may miss the cache.",
                format!(
                    "{CHECK_NETWORK} If {} stopped, start {} again.",
                    plural(count, "that gateway has", "these gateways have"),
                    plural(count, "it", "them")
                ),
            )
        };

        let location = format!("{far_side} on one side; {near_side} on the other");
        Finding::new(IncidentKind::Partition, "", location, text)
    }

    /// Describes gateways that appear to have failed individually.
    fn describe_silent(&self, unreachable: &[usize]) -> Finding {
        let names = self.names(unreachable);
        let verb = plural(unreachable.len(), "is", "are");
        let text = Text::new(
            format!(
                "{names} {verb} not responding to any gateway: the process is stalled, has stopped, or is cut off"
            ),
            "Requests sent there may hang or fail. Requests to other gateways are not affected.",
            "Check the process, its CPU and its network, and restart it if necessary. If it is gone for good, remove it from the seeds, and reload. A gateway that no seed lists is forgotten within 15 minutes.",
        );
        Finding::new(IncidentKind::GatewaySilent, "", names, text)
    }

    /// Returns how long a link is known to have been down, or `None` if it is up or unknown.
    fn down_ms(&self, from: usize, to: usize) -> Option<u64> {
        let link = self.link(from, to)?;
        if !link.linked {
            // Without a connection, `last_seen_ms` includes news from other gateways, so it does not date the failure.
            return Some(0);
        }
        link.last_seen_ms.filter(|ms| *ms > LAST_SEEN_MS_MAX)
    }

    /// Reports the pairs of reachable gateways, if any, whose direct link is down in either direction.
    fn find_partitioned_pairs(&self) -> Option<Finding> {
        let mut pairs = Vec::new();
        let mut failed_paths = BTreeSet::new();
        let mut longest_ms = 0;
        for &one in &self.reachable {
            for &other in self.reachable.range(one + 1..) {
                if let Some(down_ms) = self.down_ms(one, other).max(self.down_ms(other, one)) {
                    pairs.push(self.pair_name(one, other));
                    failed_paths.extend(self.paths_between(one, other));
                    longest_ms = longest_ms.max(down_ms);
                }
            }
        }

        let summary = match pairs.len() {
            0 => return None,
            1 => "One pair of gateways is partitioned: both are running, but they cannot reach each other".to_owned(),
            count => format!("{count} pairs of gateways are partitioned: all are running, but they cannot reach each other"),
        };
        let text = Text::new(summary, OUT_OF_SYNC_EFFECT, CHECK_NETWORK);
        let mut finding = Finding::new(IncidentKind::PairCut, "", list(&pairs), text);
        // In a rolling restart, the links of one gateway after another are briefly down.
        finding.parts = pairs.into_iter().collect();
        finding.failed_paths = failed_paths;
        Some(finding.with_duration(longest_ms))
    }

    /// Returns how many of 1,000 packets a link loses in its worse direction, or `None` if neither end knows.
    fn loss_permille(&self, one: usize, other: usize) -> Option<u16> {
        let loss = |from, to| self.link(from, to)?.loss_permille;
        loss(one, other).max(loss(other, one))
    }

    /// Reports the lossy links, if any, worst first.
    fn find_lossy_links(&self) -> Option<Finding> {
        let mut lossy = Vec::new();
        for one in 0..self.rows.len() {
            for other in one + 1..self.rows.len() {
                if let Some(loss_permille) = self.loss_permille(one, other)
                    && loss_permille >= LOSSY_PERMILLE
                {
                    lossy.push((self.pair_name(one, other), loss_permille));
                }
            }
        }
        lossy.sort_by_key(|(_, loss_permille)| Reverse(*loss_permille));

        let summary = match lossy.len() {
            0 => return None,
            1 => "One link between gateways keeps losing packets".to_owned(),
            count => format!("{count} links between gateways keep losing packets"),
        };
        let text = Text::new(
            summary,
            "No requests fail. Lost updates are sent again and arrive late, so a quick follow-up may miss the cache.",
            "Check the route between these gateways (UDP). If the links share one gateway, check its network and CPU.",
        );
        let measurements: Vec<String> = lossy
            .iter()
            .map(|(pair, loss_permille)| format!("{pair} loses {} %", (loss_permille + 5) / 10))
            .collect();

        let mut finding = Finding::new(IncidentKind::LinkLossy, "", list(&measurements), text);
        // In a large mesh, some link or other has often just lost a few packets.
        finding.parts = lossy.into_iter().map(|(pair, _)| pair).collect();
        Some(finding)
    }
}
