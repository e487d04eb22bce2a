//! State groups: gateways with equal replicas, except for ops in flight.

use covey_mesh::status::Phase;

use super::convergence::LAG_MS_MAX;
use super::{GatewayView, LinkView};

/// Result of comparing two replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pair {
    /// Equal, except for ops in flight.
    Same,
    /// Different, because one is behind, joining or dirty.
    Other,
    /// Both are clean with equal vectors, but their digests differ. This is a defect.
    Diverged,
}

/// Compares two gateways. `links` are their links to each other.
pub(super) fn compare(
    one: &GatewayView,
    other: &GatewayView,
    links: [Option<&LinkView>; 2],
) -> Pair {
    let both_clean = [one, other]
        .iter()
        .all(|gateway| gateway.phase == Some(Phase::Clean));
    if !both_clean {
        return Pair::Other;
    }
    if one.digest.is_some() && one.digest == other.digest {
        return Pair::Same;
    }
    if one.vector.is_some()
        && one.vector == other.vector
        && one.digest.is_some()
        && other.digest.is_some()
    {
        return Pair::Diverged;
    }
    // During a partition, the last reported lag is outdated.
    let recent = |link: Option<&LinkView>| {
        link.filter(|link| link.is_up())
            .and_then(|link| link.lag_ms)
            .is_some_and(|ms| ms < LAG_MS_MAX)
    };
    if links.into_iter().all(recent) {
        Pair::Same
    } else {
        Pair::Other
    }
}

/// Sets the groups of all gateways that are `recent`, numbered by size. Returns the first pair that diverged.
pub(super) fn set_groups(
    gateways: &mut [GatewayView],
    recent: &[bool],
    compare: impl Fn(usize, usize) -> Pair,
) -> Option<(usize, usize)> {
    let known: Vec<usize> = (0..gateways.len())
        .filter(|nth| recent[*nth] && gateways[*nth].phase.is_some())
        .collect();
    let pairs = || {
        known.iter().flat_map(|one| {
            known
                .iter()
                .filter(move |other| *other > one)
                .map(move |other| (*one, *other))
        })
    };
    let diverged = pairs().find(|(one, other)| compare(*one, *other) == Pair::Diverged);
    let digest = |nth: usize| gateways[nth].digest.as_deref();
    let mut leader: Vec<usize> = (0..gateways.len()).collect();
    for (one, other) in pairs() {
        // Merging visits all gateways, so it must not take place for each pair.
        if leader[one] == leader[other] {
            continue;
        }
        // After a divergence, a third replica can be close to both. Only digests count then.
        let same = match diverged {
            None => compare(one, other) == Pair::Same,
            Some(_) => digest(one).is_some() && digest(one) == digest(other),
        };
        if same {
            let (one, other) = (leader[one], leader[other]);
            let first = one.min(other);
            leader
                .iter_mut()
                .filter(|leader| **leader == one || **leader == other)
                .for_each(|leader| *leader = first);
        }
    }
    let mut groups: Vec<(usize, usize)> = Vec::new();
    for nth in &known {
        match groups.iter_mut().find(|(first, _)| *first == leader[*nth]) {
            Some((_, size)) => *size += 1,
            None => groups.push((leader[*nth], 1)),
        }
    }
    groups.sort_by_key(|(first, size)| (std::cmp::Reverse(*size), *first));
    for nth in known {
        let group = groups.iter().position(|(first, _)| *first == leader[nth]);
        gateways[nth].group = group.and_then(|group| u32::try_from(group).ok());
    }
    diverged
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
            Pair::Same
        );
        assert_eq!(
            compare(&one, &other, [Some(&near), Some(&far)]),
            Pair::Other
        );
        assert_eq!(
            compare(&one, &one, [Some(&far), Some(&far)]),
            Pair::Same,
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
