//! Tenant usage converges after network faults (I19). The reference model is one token bucket that sees every charge.

mod network;

use std::num::NonZeroU64;
use std::time::Duration;

use self::network::{Network, STEP, steps_in};
use super::report::{RelayReport, UsageReport};
use super::usage::{Charge, Rates, TenantUsage, WINDOW_S, WORK_DECAY_S};
use crate::clock::seconds;
use crate::registers::Topic;
use crate::tests::register_formats::assert_released_format;

const QUOTA_ACCOUNT: u64 = 1;
const WORK_ACCOUNT: u64 = 2;
const TOKENS_PER_S: f64 = 100.0;
const SEEDS: u64 = 40;

/// One tenant's traffic at several gateways.
struct Run {
    network: Network,
    /// The limit in each gateway's settings, in tokens per minute.
    limits: Vec<u64>,
    /// The level of the reference model.
    expected: TenantUsage,
}

/// What happens during a run, apart from requests and network faults.
#[derive(Clone, Copy, Debug)]
enum Event {
    Refund,
    Debt,
    Restart,
    Rejoin,
    NewLimit,
}

impl Run {
    fn new(gateways: usize, seed: u64) -> Self {
        Self {
            network: Network::new(gateways, seed),
            limits: vec![(TOKENS_PER_S * WINDOW_S) as u64; gateways],
            expected: TenantUsage::default(),
        }
    }

    /// Charges tokens and as much work. Negative tokens are a refund, which leaves the work unchanged.
    fn charge(&mut self, index: usize, tokens: f64) {
        let gateway = &self.network.gateways[index];
        let rates = Rates {
            requests: None,
            tokens: NonZeroU64::new(self.limits[index]),
        };
        gateway
            .accounts
            .set_rates(QUOTA_ACCOUNT, rates, gateway.now);

        let mut charge = Charge::default();
        charge.used.tokens = tokens;
        gateway.accounts.add(QUOTA_ACCOUNT, charge, gateway.now);
        self.expected.tokens = (self.expected.tokens + tokens).max(0.0);

        let mut charge = Charge::default();
        charge.used.work = tokens.max(0.0);
        gateway.accounts.add(WORK_ACCOUNT, charge, gateway.now);
        self.expected.work += charge.used.work;
    }

    /// Charges a request if it fits in the bucket, and returns whether it did.
    fn offer(&mut self, index: usize, tokens: f64) -> bool {
        let fits = self.tokens()[index] + tokens <= self.limits[index] as f64;
        self.charge(index, if fits { tokens } else { 0.0 });
        fits
    }

    fn wait(&mut self, duration: Duration) {
        self.network.wait(duration);

        self.expected.tokens = (self.expected.tokens - TOKENS_PER_S * seconds(duration)).max(0.0);
        self.expected.work *= (-seconds(duration) / WORK_DECAY_S).exp();
    }

    fn tokens(&self) -> Vec<f64> {
        self.network
            .levels(QUOTA_ACCOUNT)
            .iter()
            .map(|level| level.tokens)
            .collect()
    }

    fn work(&self) -> Vec<f64> {
        self.network
            .levels(WORK_ACCOUNT)
            .iter()
            .map(|level| level.work)
            .collect()
    }

    /// Offers up to four times the limit, or nothing at all, to a random subset of the gateways.
    fn random_traffic(&mut self, duration: Duration, events: &[Event]) {
        let tokens = 25.0 * self.network.random_below(5) as f64;
        let busy_mask = self.network.random_below(256);

        for _ in 0..4 * duration.as_secs() {
            let index = self.network.random_gateway();
            if busy_mask & (1 << index) != 0 && tokens > 0.0 {
                self.offer(index, tokens);
            }

            match events.get(self.network.random_below(150) as usize) {
                Some(Event::Refund) => self.charge(index, -1_500.0),
                Some(Event::Debt) => self.charge(index, 4_000.0),
                Some(Event::Restart) => self.network.restart(index),
                Some(Event::Rejoin) => self.network.rejoin(index),
                Some(Event::NewLimit) => {
                    self.limits[index] = 3_000 * (1 + self.network.random_below(2));
                    self.charge(index, 0.0);
                }
                None => {}
            }
            self.wait(Duration::from_millis(250));
        }
    }

    /// Splits the mesh in two, cuts one link, or cuts links in one direction.
    fn random_cut(&mut self) {
        let kind = self.network.random_below(3);
        let boundary = self.network.random_gateway().max(1);

        self.network.cuts.clear();
        for writer in 0..self.limits.len() {
            for reader in 0..self.limits.len() {
                let is_cut = match kind {
                    0 => (writer < boundary) != (reader < boundary),
                    1 => writer.min(reader) == 0 && writer.max(reader) == boundary,
                    _ => self.network.random_below(2) == 0,
                };
                if is_cut {
                    self.network.cuts.insert([writer, reader]);
                }
            }
        }
    }

    /// Returns a run whose last network fault ended six seconds ago. Of the ten seconds that are promised, this leaves
    /// four for the mesh to reconnect.
    fn after_random_faults(seed: u64, events: &[Event]) -> Self {
        let mut run = Self::new(2 + seed as usize % 5, seed);
        run.random_traffic(Duration::from_secs(30), events);

        for _ in 0..=run.network.random_below(3) {
            run.random_cut();
            let durations = [1, 2, 5, 20, 90].map(Duration::from_secs);
            let duration = durations[run.network.random_below(5) as usize];
            run.random_traffic(duration, events);
            run.random_traffic(duration, events);
        }

        run.network.cuts.clear();
        run.random_traffic(Duration::from_secs(6), &[]);
        run
    }

    /// Asserts that the gateways agree to within one second of refill or decay.
    #[track_caller]
    fn assert_agreement(&self, seed: u64) {
        let gateway = &self.network.gateways[0];
        let limit = gateway
            .accounts
            .inspect(QUOTA_ACCOUNT, gateway.now.instant, |account| {
                account.rates().tokens
            });
        let allowance = limit.map_or(0, NonZeroU64::get) as f64 / WINDOW_S;
        let tokens = self.tokens();
        for level in &tokens {
            assert_near(&tokens, *level, allowance, seed);
        }

        let work = self.work();
        assert_near(&work, work[0], work_tolerance(work[0]), seed);
    }
}

/// Returns one second of decay, plus a margin for the negligible balances that gateways drop.
fn work_tolerance(work: f64) -> f64 {
    work / WORK_DECAY_S + 6.0
}

#[track_caller]
fn assert_near(values: &[f64], expected: f64, tolerance: f64, seed: u64) {
    let is_near = values
        .iter()
        .all(|value| (value - expected).abs() <= tolerance);
    assert!(
        is_near,
        "seed {seed}: {values:.0?} instead of {expected:.0}"
    );
}

#[test]
fn connected_gateways_behave_like_one_bucket() {
    for seed in 0..SEEDS {
        let mut run = Run::new(2 + seed as usize % 5, seed);
        for _ in 0..4 {
            run.random_traffic(Duration::from_secs(30), &[Event::Refund, Event::Debt]);

            assert_near(&run.tokens(), run.expected.tokens, TOKENS_PER_S, seed);
        }
    }
}

#[test]
fn gateways_agree_after_any_faults_and_keep_agreeing() {
    let events = [
        Event::Refund,
        Event::Debt,
        Event::Restart,
        Event::Rejoin,
        Event::NewLimit,
    ];

    for seed in 0..SEEDS {
        let mut run = Run::after_random_faults(seed, &events);
        for _ in 0..10 {
            run.assert_agreement(seed);
            run.wait(Duration::from_secs(1));
        }
    }
}

#[test]
fn faults_never_count_usage_twice() {
    for seed in 0..SEEDS {
        let run = Run::after_random_faults(seed, &[Event::Debt, Event::Rejoin]);
        run.assert_agreement(seed);

        // The level can be lower than in the model, because each side of a partition refills the bucket.
        let excess = run.tokens()[0] - run.expected.tokens;
        assert!(
            excess <= TOKENS_PER_S,
            "seed {seed}: {excess} tokens too many"
        );
        assert_near(
            &run.work(),
            run.expected.work,
            work_tolerance(run.expected.work),
            seed,
        );
    }
}

#[test]
fn nothing_remains_of_an_idle_tenant() {
    for seed in 0..SEEDS / 8 {
        let mut run =
            Run::after_random_faults(seed, &[Event::Refund, Event::Restart, Event::Rejoin]);
        run.wait(Duration::from_secs(480));

        for gateway in &run.network.gateways {
            assert!(
                gateway.published.is_empty() && gateway.accounts.is_empty(),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn decaying_work_causes_no_traffic() {
    let mut run = Run::new(3, 0);
    run.charge(0, 1_000.0);
    run.charge(1, 1_000.0);
    run.wait(Duration::from_secs(1));
    run.network.restart(0);
    run.wait(Duration::from_secs(40));

    let writes = run.network.writes;
    run.wait(Duration::from_secs(60));

    assert_eq!(run.network.writes, writes);
    assert_near(&run.work(), run.expected.work, 1.0, 0);
}

#[test]
fn one_cut_link_neither_raises_the_limit_nor_locks_out_a_gateway() {
    let mut run = Run::new(3, 0);
    let offer_twice_the_limit = |run: &mut Run, duration: Duration| {
        let mut served = [0; 3];
        for _ in 0..steps_in(duration) {
            let index = run.network.random_gateway();
            served[index] += u32::from(run.offer(index, 10.0));
            run.wait(STEP);
        }
        served
    };
    offer_twice_the_limit(&mut run, Duration::from_secs(70));

    run.network.cuts.extend([[0, 1], [1, 0]]);
    let served = offer_twice_the_limit(&mut run, Duration::from_secs(40));
    assert!(served.iter().sum::<u32>().abs_diff(400) <= 40, "{served:?}");

    run.network.cuts.clear();
    offer_twice_the_limit(&mut run, Duration::from_secs(5));
    run.assert_agreement(0);
    let served = offer_twice_the_limit(&mut run, Duration::from_secs(30));
    assert!(served.iter().all(|count| *count >= 50), "{served:?}");
}

#[test]
fn a_refund_during_a_partition_reaches_the_other_side() {
    let mut run = Run::new(2, 0);
    run.charge(0, 50_000.0);
    run.wait(Duration::from_secs(1));

    run.network.cuts.extend([[0, 1], [1, 0]]);
    run.charge(0, -50_000.0);
    run.wait(Duration::from_secs(120));
    run.network.cuts.clear();
    run.wait(Duration::from_secs(1));

    assert_near(&run.tokens(), 0.0, 1.0, 0);
}

#[test]
fn a_debt_survives_a_rolling_restart_and_only_one_gateway_relays_it() {
    let mut run = Run::new(5, 0);
    run.charge(0, 50_000.0);
    run.wait(Duration::from_secs(1));

    for index in 0..5 {
        run.network.restart(index);
        run.wait(Duration::from_secs(8));
    }

    assert_near(&run.tokens(), run.expected.tokens, TOKENS_PER_S, 0);
    let topic = Topic::RelayedUsage(QUOTA_ACCOUNT);
    let relayers = run
        .network
        .gateways
        .iter()
        .filter(|gateway| gateway.published.contains_key(&topic));
    assert_eq!(relayers.count(), 1);
}

#[test]
fn reports_have_the_released_format() {
    assert_released_format::<UsageReport>("key");
    assert_released_format::<RelayReport>("relayed-usage");
}
