//! I12 for the data that the dashboard shows: numbers agree with the simulator, and the verdict does not claim more
//! than the node can determine. A summary must have been true when it was sent. The verdict `converged` requires recent
//! exchanges from all peers.

use std::collections::BTreeMap;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::replica::Expanded;
use covey_crdt::timestamp::Watermark;
use covey_mesh::input::Load;
use covey_mesh::status::Status;
use covey_mesh::summary::{GatewayReport, MeshView, Summary};
use covey_status::LAST_SEEN_MS_MAX;

use super::{ReplicaMoment, Violation};

/// The simulator remembers exchanges for this time in milliseconds, minus a margin.
const REMEMBERED_MS: u64 = 9_000;

/// True values about a worker in one replica, counted block by block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerTruth {
    /// Number of covered blocks.
    pub blocks: u64,
    /// Highest watermark, milliseconds since 1970.
    pub watermark_ms: Option<u64>,
    /// Latest touch, milliseconds since 1970.
    pub newest_ms: Option<u64>,
}

/// True values about the data of a node for the dashboard.
#[derive(Clone, Debug, Default)]
pub struct MeshTruth {
    /// Workers of the node's replica.
    pub workers: BTreeMap<WorkerId, WorkerTruth>,
    /// Frames and bytes that the present replica ID sent, by class.
    pub sent: [(u64, u64); 3],
    /// Load per worker that the host received, summed over live gateways.
    pub loads: BTreeMap<WorkerId, Load>,
    /// Values of each gateway when it sent the summary that the node received last, if there is one.
    pub summaries: BTreeMap<ReplicaId, Vec<ReplicaMoment>>,
    /// Milliseconds since the last exchange of each running gateway arrived; `None` if none arrived recently.
    pub arrived_ms: BTreeMap<String, Option<u64>>,
}

impl MeshTruth {
    /// Counts the workers of a replica block by block.
    #[must_use]
    pub fn workers(state: &Expanded) -> BTreeMap<WorkerId, WorkerTruth> {
        let present = state
            .records
            .iter()
            .filter(|(_, record)| !record.incarnation.is_removed());
        let mut workers: BTreeMap<WorkerId, WorkerTruth> = present
            .map(|(worker, _)| (worker.clone(), WorkerTruth::default()))
            .collect();
        for (holder, (watermark, blocks)) in &state.coverage {
            let truth = workers.entry(holder.worker.clone()).or_default();
            truth.blocks += blocks.len() as u64;
            truth.watermark_ms = truth
                .watermark_ms
                .max((*watermark > Watermark::LOWEST).then(|| watermark.timestamp.hlc.ms()));
            truth.newest_ms = truth.newest_ms.max(
                blocks
                    .values()
                    .map(|(timestamp, _)| timestamp.hlc.ms())
                    .max(),
            );
        }
        workers
    }
}

/// Compares the data for the dashboard with the true values.
#[must_use]
pub fn check(
    status: &Status,
    view: &MeshView,
    is_converged: bool,
    truth: &MeshTruth,
) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut wrong = |what: String| {
        found.push(Violation::new(
            "I12",
            format!("view of {}: {what}", status.name),
        ))
    };
    let Some((own, others)) = view.gateways.split_first() else {
        wrong("it contains no gateway".to_owned());
        return found;
    };
    wrong_own_numbers(own, truth)
        .into_iter()
        .for_each(&mut wrong);
    if view.loads != truth.loads {
        wrong(format!(
            "the loads are {:?}, not {:?}",
            truth.loads, view.loads
        ));
    }
    for report in others {
        if let Some(moments) = truth.summaries.get(&report.replica_id)
            && !moments.iter().any(|moment| is_of(&report.summary, moment))
        {
            let shown = (
                report.summary.phase,
                &report.summary.digest,
                report.summary.vector,
            );
            wrong(format!(
                "{} is shown as {shown:?}; when it sent this, it had {moments:?}",
                report.name
            ));
        }
    }
    for peer in status.peers.iter().filter(|peer| !peer.left) {
        let Some(arrived_ms) = truth.arrived_ms.get(&peer.replica_id) else {
            continue;
        };
        // Both clocks round to milliseconds.
        let is_early =
            |last_seen: u64| peer.linked && arrived_ms.is_none_or(|ms| last_seen + 2 < ms);
        if let Some(last_seen) = peer
            .last_seen_ms
            .filter(|last_seen| *last_seen < REMEMBERED_MS && is_early(*last_seen))
        {
            wrong(format!(
                "the last exchange of {} arrived {arrived_ms:?} ms ago, not {last_seen}",
                peer.name
            ));
        }
        let is_silent = arrived_ms.is_none_or(|ms| ms > LAST_SEEN_MS_MAX + 2);
        if is_converged && is_silent {
            wrong(format!(
                "the verdict is converged, but {} has been silent for {arrived_ms:?} ms",
                peer.name
            ));
        }
    }
    found
}

fn wrong_own_numbers(own: &GatewayReport, truth: &MeshTruth) -> Vec<String> {
    let mut found = Vec::new();
    let (counts, counters) = (&own.summary.replica, &own.summary.counters);
    let blocks: u64 = truth.workers.values().map(|worker| worker.blocks).sum();
    let workers = truth.workers.len() as u64;
    if (counts.blocks, counts.workers) != (blocks, workers) {
        let (shown, of) = (counts.blocks, counts.workers);
        found.push(format!(
            "it has {blocks} blocks on {workers} workers, not {shown} on {of}"
        ));
    }
    let sent = [0, 1, 2].map(|class| (counters.frames[class], counters.bytes[class]));
    if sent != truth.sent {
        found.push(format!(
            "it sent {:?} frames and bytes by class, not {sent:?}",
            truth.sent
        ));
    }
    for (worker, actual) in &truth.workers {
        let shown = own.workers.get(worker).map(|seen| WorkerTruth {
            blocks: seen.value.blocks,
            watermark_ms: seen.value.watermark_ms,
            newest_ms: seen.value.newest_ms,
        });
        if shown != Some(*actual) {
            found.push(format!("worker {worker} has {actual:?}, not {shown:?}"));
        }
    }
    found
}

fn is_of(summary: &Summary, moment: &ReplicaMoment) -> bool {
    summary.phase == moment.phase
        && summary.vector == moment.vector
        && summary.digest == moment.reported_digest()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use covey_crdt::digest::Digest;
    use covey_crdt::id::GatewayName;
    use covey_mesh::input::MonoTime;
    use covey_mesh::status::{PeerStatus, Phase};
    use covey_mesh::summary::Reported;

    use super::*;
    use crate::check::invariants::fixture;

    /// Returns the true view of a node with coverage and one peer.
    fn sound() -> (Status, MeshView, MeshTruth) {
        let made = fixture::with_coverage();
        let now = MonoTime::from_ms(60_000);
        let (mut status, mut view) = (made.node.status(now), made.node.view(now));
        let peer = ReplicaId(77);
        let summary = Summary {
            phase: Phase::Clean,
            digest: Some(Digest(5).to_string()),
            vector: 50,
            ..Summary::default()
        };
        view.gateways.push(GatewayReport {
            replica_id: peer,
            name: GatewayName::new("gw-1").expect("a valid name"),
            summary: Arc::new(summary),
            age_ms: 400,
            workers: Reported::default(),
            feeds: Reported::default(),
        });
        let replica_id = peer.to_string();
        status.peers.push(PeerStatus {
            name: "gw-1".to_owned(),
            replica_id,
            linked: true,
            last_seen_ms: Some(100),
            ..PeerStatus::default()
        });
        let moment = ReplicaMoment {
            phase: Phase::Clean,
            digest: Digest(5),
            vector: 50,
        };
        let truth = MeshTruth {
            workers: MeshTruth::workers(&made.node.replica().expand()),
            sent: [(0, 0); 3],
            loads: view.loads.clone(),
            summaries: BTreeMap::from([(peer, vec![moment])]),
            arrived_ms: BTreeMap::from([(peer.to_string(), Some(100))]),
        };
        (status, view, truth)
    }

    fn is_found(
        is_converged: bool,
        change: impl Fn(&mut Status, &mut MeshView, &mut MeshTruth),
    ) -> bool {
        let (mut status, mut view, mut truth) = sound();
        assert_eq!(check(&status, &view, true, &truth), []);
        change(&mut status, &mut view, &mut truth);
        !check(&status, &view, is_converged, &truth).is_empty()
    }

    #[test]
    fn wrong_numbers_about_the_node_are_found() {
        let any = false;
        assert!(is_found(any, |_, view, _| Arc::make_mut(
            &mut view.gateways[0].summary
        )
        .replica
        .blocks += 1));
        assert!(is_found(any, |_, view, _| Arc::make_mut(
            &mut view.gateways[0].summary
        )
        .counters
        .bytes[1] += 1));
        assert!(is_found(any, |_, _, truth| truth.sent[0] = (1, 9)));
        assert!(is_found(any, |_, view, _| {
            let rows = view.gateways[0].workers.rows_mut();
            rows.for_each(|seen| seen.watermark_ms = Some(3));
        }));
        assert!(is_found(any, |_, view, _| {
            view.gateways[0].workers = Reported::default();
        }));
        assert!(is_found(any, |_, view, _| {
            view.loads.insert(
                fixture::worker(0),
                Load {
                    requests: 1,
                    queued_tokens: 0,
                    ..Load::default()
                },
            );
        }));
        assert!(is_found(any, |_, view, _| view.gateways.clear()));
    }

    #[test]
    fn a_summary_that_was_never_true_and_an_ignored_silence_are_found() {
        let any = false;
        assert!(is_found(any, |_, view, _| Arc::make_mut(
            &mut view.gateways[1].summary
        )
        .vector = 51));
        assert!(is_found(any, |_, view, _| Arc::make_mut(
            &mut view.gateways[1].summary
        )
        .digest = None));
        let arrived =
            |truth: &mut MeshTruth, ms| truth.arrived_ms.values_mut().for_each(|at| *at = ms);
        assert!(is_found(any, |_, _, truth| arrived(truth, Some(2_000))));
        assert!(is_found(any, |_, _, truth| arrived(truth, None)));
        assert!(is_found(true, |status, _, truth| {
            status.peers[0].last_seen_ms = Some(2_000);
            arrived(truth, Some(2_000));
        }));
        assert!(!is_found(false, |status, _, truth| {
            status.peers[0].last_seen_ms = Some(2_000);
            arrived(truth, Some(2_000));
        }));
    }
}
