//! The symptoms rule under random traffic: three tenants send one request per second each, on average.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::clients::{state, stream};
use super::*;
use crate::own::Caller;

const TENANTS: [&str; 3] = ["a", "b", "c"];
const SEEDS: std::ops::Range<u64> = 0..6;

/// A request on its way to being counted. Tests change it to imitate a fault.
#[derive(Clone, Copy)]
struct Sent {
    caller: Caller,
    tenant: Option<&'static str>,
    has_pool: bool,
    outcome: RequestOutcome<'static>,
    /// The first token arrives after 100 ms.
    duration_ms: u64,
    /// A random number below 100.
    percentile: u64,
}

impl Sent {
    fn lock_out(&mut self) {
        self.caller.model = None;
        self.tenant = None;
        self.has_pool = false;
        self.outcome = RequestOutcome::Invalid("401 invalid_api_key");
    }

    fn use_wrong_key(&mut self) {
        self.caller.key = Some(self.percentile);
        self.lock_out();
    }

    fn cancel_below(&mut self, percent: u64, after_ms: u64) {
        if self.percentile < percent {
            self.outcome = RequestOutcome::Disconnected;
            self.duration_ms = after_ms;
        }
    }

    fn overflow_below(&mut self, percent: u64) {
        if self.percentile < percent {
            self.outcome = RequestOutcome::ContextOverflow;
        }
    }

    fn fail_below(&mut self, percent: u64) {
        if self.percentile < percent {
            self.outcome = RequestOutcome::Invalid("400 from the worker");
        }
    }
}

struct Clients {
    rig: Rig,
    random: u64,
}

impl Clients {
    fn new(seed: u64) -> Self {
        let mut rig = Rig::default();
        for id in ["w0", "w1", "w2", "w3"] {
            rig.set_worker(id, WorkerState::Up);
        }
        rig.run(1);
        Self { rig, random: seed }
    }

    /// Returns clients that have been served for two minutes.
    fn served(seed: u64) -> Self {
        let mut clients = Self::new(seed);
        clients.run(120, |_| {});
        clients
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random = xxh3_64_with_seed(b"next", self.random);
        self.random % bound
    }

    /// Sends one second of a tenant's requests. All clients share one source, as behind a load balancer.
    fn send(&mut self, tenant: &'static str, fault: impl Fn(&mut Sent)) {
        let model = ModelName::new("m").expect("a name");
        for _ in 0..8 {
            if self.below(8) > 0 {
                continue;
            }

            let caller = Caller {
                address: 0,
                source: 1,
                key: Some(xxh3_64(tenant.as_bytes())),
                path: 2,
                model: Some(3),
            };
            let mut sent = Sent {
                caller,
                tenant: Some(tenant),
                has_pool: true,
                outcome: RequestOutcome::Completed,
                duration_ms: 1_300,
                percentile: self.below(100),
            };
            fault(&mut sent);

            let ended = FinishedRequest {
                outcome: sent.outcome,
                duration: Duration::from_millis(sent.duration_ms),
                first_token: (sent.duration_ms >= 100).then_some(Duration::from_millis(100)),
                ..stream(sent.tenant, 100, 12)
            };
            let now_ms = self.rig.second() * 1_000;
            let gateway = self.below(2) as usize;
            self.rig.results[gateway].count_from(
                &sent.caller,
                sent.has_pool.then_some(&model),
                &ended,
                now_ms,
            );
        }
    }

    /// Sends all tenants' requests, and returns the snapshots of these seconds.
    fn run(&mut self, seconds: usize, fault: impl Fn(&mut Sent)) -> &[MeshSnapshot] {
        for _ in 0..seconds {
            for tenant in TENANTS {
                self.send(tenant, &fault);
            }
            self.rig.run(1);
        }
        &self.rig.snapshots[self.rig.snapshots.len() - seconds..]
    }

    fn after(&mut self, seconds: usize, fault: impl Fn(&mut Sent)) -> &MeshSnapshot {
        &self.run(seconds, fault)[seconds - 1]
    }

    fn change_keys(&mut self, summary: &str) {
        for stats in &mut self.rig.stats {
            stats.settings = vec![(crate::KEYS_SETTING.into(), summary.into())];
        }
        self.run(1, |_| {});
    }
}

fn only_for(tenant: &'static str, fault: impl Fn(&mut Sent)) -> impl Fn(&mut Sent) {
    move |sent| {
        if sent.tenant == Some(tenant) {
            fault(sent);
        }
    }
}

#[test]
fn a_lockout_is_an_outage_for_as_long_as_it_lasts() {
    for fault in [Sent::lock_out, Sent::use_wrong_key] {
        let mut clients = Clients::served(0);
        for snapshot in &clients.run(1_500, fault)[30..] {
            assert_eq!(state(snapshot), (Serving::Outage, vec!["requests_failing"]));
            assert!(snapshot.serving.reason.contains("401 invalid_api_key"));
        }
        assert_eq!(state(clients.after(20, |_| {})), (Serving::Served, vec![]));
    }
}

#[test]
fn the_verdict_is_never_green_while_an_eighth_of_the_traffic_fails() {
    for seed in SEEDS {
        let mut clients = Clients::served(seed);
        for snapshot in &clients.run(600, |sent| sent.fail_below(12))[60..] {
            assert_eq!(
                snapshot.serving.verdict,
                Serving::Failing,
                "seed {seed}, second {}",
                snapshot.seq
            );
        }
    }
}

#[test]
fn one_tenants_failures_name_it_and_page_nobody() {
    for seed in SEEDS {
        let mut clients = Clients::served(seed);
        for snapshot in &clients.run(200, only_for("b", Sent::lock_out))[40..] {
            assert_eq!(
                listed(snapshot),
                [("tenant_failing", "tenant b on model m")],
                "seed {seed}"
            );
            assert_eq!(snapshot.serving.verdict, Serving::Failing);
        }
    }
}

#[test]
fn a_client_that_switches_to_a_wrong_key_is_noticed() {
    for seed in SEEDS {
        let mut clients = Clients::served(seed);
        for snapshot in &clients.run(300, only_for("b", Sent::use_wrong_key))[60..] {
            assert_eq!(
                snapshot.serving.verdict,
                Serving::Failing,
                "seed {seed}, second {}",
                snapshot.seq
            );
        }
    }
}

#[test]
fn rate_limiting_counts_only_after_the_limits_have_changed() {
    let limit = |sent: &mut Sent| sent.outcome = RequestOutcome::RateLimited;
    assert_eq!(
        state(Clients::served(0).after(50, limit)),
        (Serving::Served, vec![])
    );

    let changed = || {
        let mut clients = Clients::served(0);
        clients.change_keys("old");
        clients.change_keys("new");
        clients
    };
    assert_eq!(state(changed().after(50, limit)).1, ["requests_failing"]);
    assert_eq!(
        state(changed().after(50, only_for("a", limit))),
        (Serving::Served, vec!["tenant_failing"])
    );
}

#[test]
fn a_healthy_hour_raises_no_alarm() {
    for seed in 0..3 {
        let mut clients = Clients::new(seed);
        for second in 0..3_600 {
            // Traffic falls to zero for ten minutes.
            if !(2_400..3_000).contains(&second) {
                clients.send("a", |_| {});
                clients.send("sloppy", |sent| sent.fail_below(15));
                clients.send("limited", |sent| {
                    if second > 300 && sent.percentile < 60 {
                        sent.outcome = RequestOutcome::RateLimited;
                    }
                });
            }

            // One scanner comes in bursts. Another one shares its source with the clients.
            if second % 400 > 300 {
                for _ in 0..10 {
                    clients.send("scanner", |sent| {
                        sent.caller.source = 9;
                        sent.use_wrong_key();
                    });
                }
            }
            if second > 900 {
                clients.send("scanner", Sent::use_wrong_key);
            }

            // A rolling update restarts one worker every minute.
            for (index, worker) in clients.rig.workers.values_mut().enumerate() {
                let is_updated = second > 1_500 + 60 * index;
                worker.engine.boot_id = Some(is_updated.to_string());
            }

            let snapshot = clients.rig.run(1);
            assert_eq!(snapshot.incidents, [], "seed {seed}, second {second}");
            assert_eq!(snapshot.serving.verdict, Serving::Served);
        }
    }
}

#[test]
fn without_any_success_rejections_are_counted_but_not_called_served() {
    let mut clients = Clients::new(0);
    let snapshot = clients.after(30, Sent::lock_out);

    assert_eq!(state(snapshot), (Serving::Unknown, vec![]));
    assert!(snapshot.results.outcomes_per_s["client_error"] > 1.0);
}

#[test]
fn the_needed_workers_hold_during_an_outage_until_the_setting_runs_out() {
    let needed = |snapshot: &MeshSnapshot| {
        snapshot.models[0]
            .headroom
            .as_ref()
            .expect("an estimate")
            .needed_workers
    };
    let mut clients = Clients::served(0);
    let before = needed(clients.after(1, |_| {}));
    assert!(before > 0.1);

    assert!(needed(clients.after(200, Sent::lock_out)) >= before);
    assert!(
        needed(clients.rig.run(200)) >= before,
        "the clients have given up"
    );
    assert_eq!(needed(clients.rig.run(HOLD.as_secs())), 0.0);
}

#[test]
fn a_key_that_was_removed_in_a_quiet_night_fails_the_verdict_in_the_morning() {
    let mut clients = Clients::served(0);
    for _ in 0..1_200 {
        clients.send("a", |_| {});
        clients.rig.run(1);
    }

    let snapshot = clients.after(50, only_for("b", Sent::lock_out));
    assert_eq!(state(snapshot), (Serving::Failing, vec!["tenant_failing"]));
}

#[test]
fn a_lasting_minor_failure_does_not_use_up_the_hold() {
    let mut clients = Clients::served(0);
    clients.run(HOLD.as_secs() as usize + 100, |sent| sent.fail_below(20));

    let headroom = &clients.after(120, Sent::lock_out).models[0].headroom;
    assert!(headroom.as_ref().is_some_and(|headroom| headroom.is_held));
}

/// Asserts that the symptoms rule is in the `expected` state in all of these snapshots.
#[track_caller]
fn assert_failing(snapshots: &[MeshSnapshot], expected: bool, case: &str) {
    for snapshot in snapshots {
        let is_failing = state(snapshot)
            .1
            .iter()
            .any(|kind| kind.ends_with("_failing"));
        assert_eq!(is_failing, expected, "{case}, second {}", snapshot.seq);
    }
}

#[test]
fn new_habits_of_clients_are_no_alarm() {
    let habits: [fn(&mut Sent); 5] = [
        |sent| sent.cancel_below(70, 110),
        |sent| sent.cancel_below(100, 600),
        |sent| sent.cancel_below(60, 20 + sent.percentile),
        |sent| sent.cancel_below(60, 1_000 + 100 * sent.percentile),
        |sent| sent.overflow_below(9),
    ];
    for seed in SEEDS {
        for (index, habit) in habits.into_iter().enumerate() {
            let case = format!("habit {index}, seed {seed}");
            let mut clients = Clients::served(seed);
            assert_failing(clients.run(150, habit), false, &case);
        }
    }
}

#[test]
fn timeouts_and_overflows_that_displace_successes_are_named_within_a_minute() {
    let faults: [fn(&mut Sent); 5] = [
        |sent| sent.cancel_below(60, 2_000 + sent.percentile),
        |sent| sent.cancel_below(60, 50),
        |sent| sent.cancel_below(100, 2_000 + 100 * sent.percentile),
        |sent| sent.overflow_below(50),
        |sent| sent.overflow_below(100),
    ];
    for seed in SEEDS {
        for (index, fault) in faults.into_iter().enumerate() {
            let case = format!("fault {index}, seed {seed}");
            let mut clients = Clients::served(seed);
            assert_failing(&clients.run(150, fault)[59..], true, &case);
        }
    }
}

#[test]
fn a_few_overflows_are_an_alarm_after_the_context_length_was_lowered() {
    let mut clients = Clients::served(0);
    for context_tokens in [32_768, 8_192] {
        for worker in clients.rig.workers.values_mut() {
            worker.engine.context_tokens = Some(context_tokens);
        }
        clients.run(5, |_| {});
    }

    let snapshots = clients.run(900, |sent| sent.overflow_below(12));
    assert_failing(&snapshots[60..], true, "a shorter context");
    assert!(
        snapshots[60]
            .serving
            .reason
            .contains("context_length_exceeded")
    );
}
