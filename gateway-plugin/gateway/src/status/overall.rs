//! Verdict that includes the reports of all gateways.
//!
//! Not here: the verdict from a gateway's own status (`verdict`), state groups (`groups`).

use covey_mesh::status::Phase;

use super::LAST_SEEN_MS_MAX;
use super::verdict::{Assessment, Verdict, age, list, phase_name, wrong_clock};
use super::{Cell, GatewayView};

/// Largest age of a usable report in milliseconds. Gateways send one each second.
pub(super) const REPORT_MS_MAX: u64 = 2_500;

/// Milliseconds for which two gateways must report a lost link: a gateway that was suspended reports all links as lost at first.
const LOST_MS_MIN: u64 = 1_000;

/// Returns for how many milliseconds a link has been lost; `None` if it works or has never worked.
fn lost_ms(cell: Option<&Cell>, report_age_ms: u64) -> Option<u64> {
    let cell = cell?;
    let ms = cell.last_seen_ms?;
    (!cell.linked || ms > LAST_SEEN_MS_MAX).then(|| ms.saturating_add(report_age_ms))
}

fn lost_link(one: &str, other: &str, ms: u64) -> Assessment {
    (
        Verdict::Degraded,
        format!(
            "{one} has not received anything from {other} for {}",
            age(ms)
        ),
    )
}

/// Adds problems that only other gateways can detect: wrong clocks, and lost links between them. `reported_ms` returns for how long
/// a pair has been reported as lost.
pub(super) fn add_peer_reports(
    own: Assessment,
    gateways: &[GatewayView],
    mut reported_ms: impl FnMut(&str, &str) -> u64,
) -> Assessment {
    if !matches!(own.0, Verdict::Converged | Verdict::Converging) {
        return own;
    }
    let is_present =
        |row: &GatewayView| !row.left && row.age_ms.is_some_and(|ms| ms <= REPORT_MS_MAX);
    let others = || gateways.iter().filter(|row| is_present(row) && !row.me);
    if let Some(assessment) = others().find_map(|row| wrong_clock(&row.name, row.clock.as_deref()?))
    {
        return assessment;
    }
    for row in others() {
        let links = row
            .sees
            .iter()
            .zip(gateways)
            .filter(|(_, other)| is_present(other) && other.name != row.name);
        let mut lost = links.filter_map(|(cell, other)| {
            Some((other, lost_ms(cell.as_ref(), row.age_ms.unwrap_or(0))?))
        });
        if let Some((other, ms)) =
            lost.find(|(other, _)| reported_ms(&row.name, &other.name) >= LOST_MS_MIN)
        {
            return lost_link(&row.name, &other.name, ms);
        }
    }
    own
}

/// Returns the verdict of the simulator, which has the reports of all running gateways.
pub(super) fn observer_verdict(
    gateways: &[GatewayView],
    diverged: Option<(usize, usize)>,
) -> Assessment {
    let name = |nth: usize| gateways[nth].name.as_str();
    if let Some((one, other)) = diverged {
        let why = format!(
            "{} and {} have applied the same ops, but their replicas differ",
            name(one),
            name(other)
        );
        return (Verdict::Diverged, why);
    }
    let running: Vec<usize> = (0..gateways.len())
        .filter(|nth| gateways[*nth].age_ms.is_some())
        .collect();
    let lost = |one: usize, other: usize| {
        lost_ms(gateways[one].sees.get(other).and_then(Option::as_ref), 0)
    };
    let reached = reached(&running, |one, other| {
        lost(one, other).is_none() && lost(other, one).is_none()
    });
    let (near, far): (Vec<usize>, Vec<usize>) =
        running.iter().partition(|nth| reached.contains(nth));
    if !far.is_empty() {
        let names = |of: &[usize]| list(&of.iter().map(|nth| name(*nth)).collect::<Vec<_>>());
        return (
            Verdict::Partitioned,
            format!("no path leads from {} to {}", names(&near), names(&far)),
        );
    }
    let mut pairs = running
        .iter()
        .flat_map(|one| running.iter().map(move |other| (*one, *other)));
    if let Some((one, other, ms)) =
        pairs.find_map(|(one, other)| Some((one, other, lost(one, other)?)))
    {
        return lost_link(name(one), name(other), ms);
    }
    let stopped: Vec<&str> = gateways
        .iter()
        .filter(|row| row.age_ms.is_none() && !row.left)
        .map(|row| &*row.name)
        .collect();
    if !stopped.is_empty() {
        return (
            Verdict::Degraded,
            format!("not running: {}", list(&stopped)),
        );
    }
    let rows = || running.iter().map(|nth| &gateways[*nth]);
    if let Some(assessment) = rows().find_map(|row| wrong_clock(&row.name, row.clock.as_deref()?)) {
        return assessment;
    }
    if let Some(row) = rows().find(|row| row.phase != Some(Phase::Clean)) {
        return (
            Verdict::Converging,
            format!(
                "{} is {}",
                row.name,
                row.phase.map_or("unknown", phase_name)
            ),
        );
    }
    match rows().find(|row| row.group != Some(0)) {
        Some(row) => (
            Verdict::Converging,
            format!("the replica of {} differs from most others", row.name),
        ),
        None => (
            Verdict::Converged,
            format!("{} gateways agree", running.len()),
        ),
    }
}

/// Returns the gateways that the first one reaches over any number of links.
fn reached(running: &[usize], is_linked: impl Fn(usize, usize) -> bool) -> Vec<usize> {
    let mut reached: Vec<usize> = running.first().copied().into_iter().collect();
    let mut next = 0;
    while let Some(one) = reached.get(next).copied() {
        next += 1;
        for other in running {
            if !reached.contains(other) && is_linked(one, *other) {
                reached.push(*other);
            }
        }
    }
    reached
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns connected, clean gateways of one group.
    fn mesh(names: &[&str]) -> Vec<GatewayView> {
        let well = Cell {
            linked: true,
            last_seen_ms: Some(100),
            ..Cell::default()
        };
        let row = |name: &&str| GatewayView {
            name: (*name).to_owned(),
            age_ms: Some(0),
            phase: Some(Phase::Clean),
            clock: Some("good".to_owned()),
            group: Some(0),
            sees: names
                .iter()
                .map(|other| (other != name).then_some(well))
                .collect(),
            ..GatewayView::default()
        };
        names.iter().map(row).collect()
    }

    fn lose(gateways: &mut [GatewayView], one: usize, other: usize) {
        gateways[one].sees[other] = Some(Cell {
            linked: true,
            last_seen_ms: Some(2_000),
            ..Cell::default()
        });
    }

    #[test]
    fn the_simulator_reports_partitions_lost_links_and_stopped_gateways() {
        assert_eq!(
            observer_verdict(&mesh(&["a", "b", "c"]), None),
            (Verdict::Converged, "3 gateways agree".to_owned())
        );
        let mut cut = mesh(&["a", "b", "c"]);
        lose(&mut cut, 2, 0);
        assert_eq!(
            observer_verdict(&cut, None),
            (
                Verdict::Degraded,
                "c has not received anything from a for 2.0 s".to_owned()
            )
        );
        lose(&mut cut, 1, 2);
        assert_eq!(
            observer_verdict(&cut, None),
            (
                Verdict::Partitioned,
                "no path leads from a, b to c".to_owned()
            )
        );
        let mut dead = mesh(&["a", "b"]);
        dead[1] = GatewayView {
            name: "b".to_owned(),
            sees: vec![None; 2],
            ..GatewayView::default()
        };
        assert_eq!(
            observer_verdict(&dead, None),
            (Verdict::Degraded, "not running: b".to_owned())
        );
        assert_eq!(
            observer_verdict(&mesh(&["a", "b"]), Some((0, 1))).0,
            Verdict::Diverged
        );
    }

    #[test]
    fn dirty_joining_and_different_replicas_are_not_converged() {
        let mut dirty = mesh(&["a", "b"]);
        dirty[1].phase = Some(Phase::Dirty);
        assert_eq!(
            observer_verdict(&dirty, None),
            (Verdict::Converging, "b is dirty".to_owned())
        );
        let mut other = mesh(&["a", "b"]);
        other[1].group = Some(1);
        assert_eq!(observer_verdict(&other, None).0, Verdict::Converging);
        let mut ahead = mesh(&["a", "b"]);
        ahead[0].clock = Some("ahead".to_owned());
        assert_eq!(observer_verdict(&ahead, None).0, Verdict::Degraded);
        let mut young = mesh(&["a", "b"]);
        young[0].sees[1] = None;
        young[1].sees[0] = None;
        assert_eq!(
            observer_verdict(&young, None).0,
            Verdict::Converged,
            "gateways that were never connected are no partition"
        );
    }

    #[test]
    fn recent_reports_of_lost_links_worsen_the_verdict() {
        let mut rows = mesh(&["a", "b", "c"]);
        rows[0].me = true;
        let converged = || (Verdict::Converged, "3 gateways agree".to_owned());
        assert_eq!(
            add_peer_reports(converged(), &rows, |_, _| 1_000),
            converged()
        );
        lose(&mut rows, 1, 2);
        rows[1].age_ms = Some(500);
        assert_eq!(
            add_peer_reports(converged(), &rows, |_, _| 1_000),
            (
                Verdict::Degraded,
                "b has not received anything from c for 2.5 s".to_owned()
            )
        );
        assert_eq!(
            add_peer_reports(converged(), &rows, |_, _| 900),
            converged(),
            "only just"
        );
        rows[1].age_ms = Some(REPORT_MS_MAX + 1);
        assert_eq!(
            add_peer_reports(converged(), &rows, |_, _| 1_000),
            converged()
        );
        rows[1].age_ms = Some(0);
        rows[2].left = true;
        assert_eq!(
            add_peer_reports(converged(), &rows, |_, _| 1_000),
            converged(),
            "a gateway that left is not missing"
        );
        rows[2] = GatewayView {
            clock: Some("ahead".to_owned()),
            ..mesh(&["a", "b", "c"]).remove(2)
        };
        assert!(
            add_peer_reports(converged(), &rows, |_, _| 0)
                .1
                .starts_with("the clock of c is ahead")
        );
    }
}
