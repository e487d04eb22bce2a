//! Sorts gateways into *state groups*, whose replicas are in sync with each other. A healthy mesh has one group.
//!
//! A replica's version vector lists the ops (updates) that it has applied, and its digest is a hash of its state. Only
//! *clean* replicas can be compared: those whose version vector describes their state exactly.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use covey_mesh::status::Phase;

use super::convergence::lag_ms_max;
use super::{GatewayView, LinkView};

/// The result of comparing two replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// The replicas are equal, apart from ops in flight.
    InSync,
    /// One replica is behind, joining or being repaired.
    OutOfSync,
    /// The replicas applied the same ops, but their digests differ. This indicates a bug.
    Diverged,
}

/// Compares two gateways' replicas. `links` holds the link between them as seen from each end.
pub(super) fn compare(
    one: &GatewayView,
    other: &GatewayView,
    links: [Option<&LinkView>; 2],
) -> Comparison {
    if one.phase != Some(Phase::Clean) || other.phase != Some(Phase::Clean) {
        return Comparison::OutOfSync;
    }
    if have_same_digest(one, other) {
        return Comparison::InSync;
    }

    let have_same_ops = one.vector.is_some() && one.vector == other.vector;
    if have_same_ops && one.digest.is_some() && other.digest.is_some() {
        return Comparison::Diverged;
    }

    // The digests are bound to differ while ops are in flight, so go by the lag instead.
    let zones = [one.zone.as_deref(), other.zone.as_deref()];
    let is_keeping_up = |link: Option<&LinkView>| link.is_some_and(|link| has_low_lag(link, zones));
    if links.into_iter().all(is_keeping_up) {
        Comparison::InSync
    } else {
        Comparison::OutOfSync
    }
}

fn have_same_digest(one: &GatewayView, other: &GatewayView) -> bool {
    one.digest.is_some() && one.digest == other.digest
}

/// Returns whether a link is keeping up. The lag of a link that is down is outdated, and proves nothing.
fn has_low_lag(link: &LinkView, zones: [Option<&str>; 2]) -> bool {
    let limit_ms = lag_ms_max(zones, link.rtt_us);
    link.is_up() && link.lag_ms.is_some_and(|ms| ms < limit_ms)
}

/// Assigns a group number to each gateway whose state is fresh. `compare` takes two indices into `gateways`.
///
/// Returns the indices of the first pair that has diverged, if any.
pub(super) fn set_groups(
    gateways: &mut [GatewayView],
    has_fresh_state: &[bool],
    compare: impl Fn(usize, usize) -> Comparison,
) -> Option<(usize, usize)> {
    let members: Vec<usize> = (0..gateways.len())
        .filter(|&index| has_fresh_state[index] && gateways[index].phase.is_some())
        .collect();
    let diverged =
        pairs(&members).find(|&(one, other)| compare(one, other) == Comparison::Diverged);

    // Union-find (the quick-find variant): each gateway is labelled with the lowest index in its group.
    let mut labels: Vec<usize> = (0..gateways.len()).collect();
    for (one, other) in pairs(&members) {
        let low = labels[one].min(labels[other]);
        let high = labels[one].max(labels[other]);
        if low == high {
            continue;
        }

        // A third replica with a low lag could bridge two diverged ones, so only digests count after a divergence.
        let is_in_sync = match diverged {
            None => compare(one, other) == Comparison::InSync,
            Some(_) => have_same_digest(&gateways[one], &gateways[other]),
        };
        if is_in_sync {
            for label in labels.iter_mut().filter(|label| **label == high) {
                *label = low;
            }
        }
    }

    number_groups(gateways, &members, &labels);
    diverged
}

/// Numbers the groups from 0, largest first. Members with the same label form a group, and lower labels win ties.
fn number_groups(gateways: &mut [GatewayView], members: &[usize], labels: &[usize]) {
    let mut by_label: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for &member in members {
        by_label.entry(labels[member]).or_default().push(member);
    }

    let mut groups: Vec<_> = by_label.into_values().collect();
    groups.sort_by_key(|group| Reverse(group.len()));
    for (number, group) in (0..).zip(groups) {
        for member in group {
            gateways[member].group = Some(number);
        }
    }
}

/// Returns every unordered pair of members.
fn pairs(members: &[usize]) -> impl Iterator<Item = (usize, usize)> {
    members.iter().enumerate().flat_map(|(position, &one)| {
        let later = &members[position + 1..];
        later.iter().map(move |&other| (one, other))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LAST_SEEN_MS_MAX;

    fn gateway(name: &str, digest: &str, vector: &str) -> GatewayView {
        let text = |text: &str| Some(text.to_owned());
        GatewayView {
            name: name.to_owned(),
            phase: Some(Phase::Clean),
            digest: text(digest),
            vector: text(vector),
            ..GatewayView::default()
        }
    }

    fn groups(
        gateways: &mut [GatewayView],
        lag_ms: Option<u64>,
    ) -> (Vec<Option<u32>>, Option<(usize, usize)>) {
        let link = LinkView {
            linked: true,
            last_seen_ms: Some(100),
            lag_ms,
            ..LinkView::default()
        };
        let known = gateways.to_vec();
        let recent = vec![true; known.len()];
        let diverged = set_groups(gateways, &recent, |one, other| {
            compare(&known[one], &known[other], [Some(&link), Some(&link)])
        });
        (
            gateways.iter().map(|gateway| gateway.group).collect(),
            diverged,
        )
    }

    #[test]
    fn groups_are_ordered_by_size_and_then_by_their_first_gateway() {
        let mut all = [
            gateway("a", "1", "1"),
            gateway("b", "2", "2"),
            gateway("c", "2", "2"),
        ];
        assert_eq!(
            groups(&mut all, None),
            (vec![Some(1), Some(0), Some(0)], None)
        );
        let mut two = [gateway("a", "1", "1"), gateway("b", "2", "2")];
        assert_eq!(groups(&mut two, None).0, [Some(0), Some(1)]);
    }

    #[test]
    fn ops_in_flight_do_not_separate_groups_but_older_lag_does() {
        let mut all = [gateway("a", "1", "1"), gateway("b", "2", "2")];
        assert_eq!(groups(&mut all, Some(30)).0, [Some(0), Some(0)]);
        assert_eq!(groups(&mut all, Some(1_000)).0, [Some(0), Some(1)]);
    }

    #[test]
    fn a_partition_separates_gateways_that_had_the_same_state_before() {
        let (one, other) = (gateway("a", "1", "1"), gateway("b", "2", "2"));
        let link = |last_seen_ms| LinkView {
            linked: true,
            last_seen_ms: Some(last_seen_ms),
            lag_ms: Some(0),
            ..LinkView::default()
        };
        let (near, far) = (link(100), link(LAST_SEEN_MS_MAX + 1));
        assert_eq!(
            compare(&one, &other, [Some(&near), Some(&near)]),
            Comparison::InSync
        );
        assert_eq!(
            compare(&one, &other, [Some(&near), Some(&far)]),
            Comparison::OutOfSync
        );
        assert_eq!(
            compare(&one, &one, [Some(&far), Some(&far)]),
            Comparison::InSync,
            "equal digests"
        );
    }

    #[test]
    fn diverged_replicas_are_not_joined_by_a_third_one() {
        let mut all = [
            gateway("a", "1", "v"),
            gateway("b", "2", "v"),
            gateway("c", "3", "w"),
        ];
        let (groups, diverged) = groups(&mut all, Some(0));
        assert_eq!(diverged, Some((0, 1)));
        assert!(groups[0] != groups[1] && groups[1] != groups[2]);
    }

    #[test]
    fn dirty_and_unknown_replicas_are_in_no_common_group() {
        let dirty = GatewayView {
            phase: Some(Phase::Dirty),
            digest: None,
            ..gateway("b", "1", "1")
        };
        let unknown = GatewayView {
            phase: None,
            ..gateway("c", "1", "1")
        };
        let mut all = [gateway("a", "1", "1"), dirty, unknown];
        assert_eq!(groups(&mut all, Some(0)).0, [Some(0), Some(1), None]);
    }
}
