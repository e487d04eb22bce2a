//! Runs clocks without nodes, which is fast enough for a month of drift.

use super::*;

const START_MS: u64 = 1_764_000_000_000;
const DAY_S: u64 = 24 * 3_600;
/// The time between two rounds of exchanges.
const ROUND_S: u64 = 4;

struct Gateway {
    clock: MeshClock,
    drift_ppm: i64,
}

impl Gateway {
    fn joined(offset_ms: i64, drift_ppm: i64) -> Self {
        let wall = WallMs(START_MS.saturating_add_signed(offset_ms));
        let clock = MeshClock::new(MonoTime::default(), wall);
        Self { clock, drift_ppm }
    }

    fn mono(&self, true_us: u64) -> MonoTime {
        let drift_us = (true_us / 1_000) as i64 * self.drift_ppm / 1_000;
        MonoTime {
            us: true_us.saturating_add_signed(drift_us),
        }
    }

    /// Returns how far the mesh time is ahead of the true time.
    fn error_ms(&self, true_s: u64) -> i64 {
        let time = self.clock.time(self.mono(true_s * 1_000_000));
        time.0 as i64 - (START_MS + true_s * 1_000) as i64
    }
}

/// Lets `clock` read a peer's report. Returns whether it adopts that time.
fn record(
    clock: &mut MeshClock,
    peer: usize,
    report: ClockReport,
    received_at: MonoTime,
    rtt: Duration,
) -> bool {
    let reading = Reading {
        report,
        received_at,
        rtt,
    };
    matches!(
        clock.record(ReplicaId(peer as u128), reading, None),
        Verdict::Steps { .. }
    )
}

/// Runs rounds of exchanges. `delay_ms` returns the one-way delay from one gateway to another, or `None` if they are not
/// connected. Returns how often each gateway adopted another side's time.
fn run(
    gateways: &mut [Gateway],
    seconds: std::ops::Range<u64>,
    delay_ms: impl Fn(usize, usize) -> Option<u64>,
) -> Vec<u32> {
    let mut steps = vec![0; gateways.len()];
    for second in seconds.step_by(ROUND_S as usize) {
        let now_us = second * 1_000_000;
        for to in 0..gateways.len() {
            let now = gateways[to].mono(now_us);
            for from in (0..gateways.len()).filter(|from| *from != to) {
                let (Some(there_ms), Some(back_ms)) = (delay_ms(to, from), delay_ms(from, to))
                else {
                    continue;
                };

                let sent_at = gateways[from].mono(now_us - back_ms * 1_000);
                let report =
                    gateways[from]
                        .clock
                        .report(sent_at, WallMs(START_MS), ReplicaId(to as u128));
                let rtt = Duration::from_millis(there_ms + back_ms);
                steps[to] += u32::from(record(&mut gateways[to].clock, from, report, now, rtt));
            }
            gateways[to].clock.maintain(now);
        }
    }
    steps
}

#[test]
fn a_month_of_drift_over_asymmetric_links_stays_within_the_delay() {
    for drifts_ppm in [&[-100, 100][..], &[-100, 0, 100]] {
        let mut gateways: Vec<_> = drifts_ppm
            .iter()
            .map(|drift_ppm| Gateway::joined(0, *drift_ppm))
            .collect();
        let asymmetric = |from, to| Some(if from < to { 90 } else { 2 });

        let end_s = 30 * DAY_S;
        let steps = run(&mut gateways, 4..end_s, asymmetric);

        assert!(steps.iter().all(|steps| *steps == 0), "{steps:?}");
        for gateway in &gateways {
            let error_ms = gateway.error_ms(end_s);
            assert!(error_ms.abs_diff(gateways[0].error_ms(end_s)) <= 95);
            // Mesh time runs at the pace of one of the oscillators.
            assert!(error_ms.unsigned_abs() <= end_s * 100 / 1_000, "{error_ms}");
        }
    }
}

#[test]
fn asymmetric_links_do_not_move_correct_clocks() {
    let mut gateways = [0; 3].map(|_| Gateway::joined(0, 0));
    let congested = |from, to| Some(if from < to { 3_000 } else { 1 });

    run(&mut gateways, 4..DAY_S, congested);

    assert_eq!(gateways.map(|gateway| gateway.error_ms(DAY_S)), [0; 3]);
}

#[test]
fn one_broken_oscillator_does_not_pull_the_others_along() {
    for drift_ppm in [-50_000, 50_000] {
        let mut gateways = [0, 0, drift_ppm].map(|drift_ppm| Gateway::joined(0, drift_ppm));

        run(&mut gateways, 4..3_600, |_, _| Some(1));

        assert_eq!([0, 1].map(|nth| gateways[nth].error_ms(3_600)), [0, 0]);
    }
}

#[test]
fn after_a_month_apart_only_the_slower_side_steps_and_only_once() {
    for (drift_ppm, expected) in [(-100, [0, 0, 0, 1, 1]), (100, [1, 1, 1, 0, 0])] {
        let drifts_ppm = [0, 0, 0, drift_ppm, drift_ppm];
        let mut gateways = drifts_ppm.map(|drift_ppm| Gateway::joined(0, drift_ppm));
        run(&mut gateways, 4..80, |_, _| Some(1));

        let healed_s = 30 * DAY_S;
        let steps = run(&mut gateways, healed_s..healed_s + 60, |_, _| Some(1));
        assert_eq!(steps, expected);
    }
}

#[test]
fn equally_old_times_become_one_even_over_a_slow_link() {
    for delay_ms in [1, 150, 900] {
        let mut gateways = [0, -60_000, 60_000].map(|offset_ms| Gateway::joined(offset_ms, 0));

        run(&mut gateways, 4..60, |_, _| Some(delay_ms));

        let errors_ms = gateways.map(|gateway| gateway.error_ms(60));
        let is_equal = |error_ms: &i64| error_ms.abs_diff(errors_ms[0]) <= delay_ms;
        assert!(errors_ms.iter().all(is_equal), "{errors_ms:?}");
    }
}

#[test]
fn a_newcomer_of_the_last_release_does_not_establish_a_lone_time() {
    let mut clock = Gateway::joined(0, 0).clock;
    let now = MonoTime::from_ms(100_000);
    let mut report = clock.report(now, WallMs(0), ReplicaId(1));
    report.seniority.gateways = 2;

    record(&mut clock, 1, report, now, Duration::ZERO);
    assert!(!clock.seniority.is_established);
}

#[test]
fn a_suspended_machine_keeps_its_timestamps() {
    let peer = Gateway::joined(0, 0).clock;
    let report = peer.report(MonoTime::from_ms(900_000), WallMs(0), ReplicaId(0));
    let received_at = MonoTime::from_ms(100_000);
    let reading = Reading {
        report,
        received_at,
        rtt: Duration::ZERO,
    };

    let verdict = Gateway::joined(0, 0)
        .clock
        .record(ReplicaId(1), reading, None);
    let wrong_after = None;
    assert_eq!(
        verdict,
        Verdict::Steps {
            step_ms: 800_000,
            wrong_after
        }
    );
}

/// Gateways of 0.1.0 keep their time if they are the majority, however young it is.
#[test]
fn a_peer_that_never_gives_way_is_followed_at_last() {
    let mut clock = Gateway::joined(0, 0).clock;

    let adopted_s = (600..630).find(|second| {
        let report = ClockReport {
            time_ms: second * 1_000,
            source: Source::Mesh,
            ..ClockReport::default()
        };
        let now = MonoTime::from_ms(second * 1_000);
        record(&mut clock, 1, report, now, Duration::ZERO)
    });
    assert_eq!(adopted_s, Some(610));
}

#[test]
fn wall_clocks_are_compared_only_as_far_as_the_round_trip_allows() {
    let now = MonoTime::default();
    let peer = Gateway::joined(0, 0)
        .clock
        .report(now, WallMs(START_MS), ReplicaId(0));
    let mut clock = Gateway::joined(0, 0).clock;
    record(&mut clock, 1, peer, now, Duration::from_secs(1));

    let ahead_ms = |now, wall_ms| clock.wall_ahead_ms(now, WallMs(wall_ms));
    assert_eq!(ahead_ms(now, START_MS + 900), Some(0));
    assert_eq!(ahead_ms(now, START_MS + 6_001), Some(5_000));
    assert_eq!(ahead_ms(now, START_MS - 2_000), Some(-2_000));
    assert_eq!(
        ahead_ms(now.plus_ms(millis(CLOCK_READING_TTL) + 1), 0),
        None
    );
}
