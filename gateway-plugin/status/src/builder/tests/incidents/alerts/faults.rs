//! [`World`] causes one realistic fault for each kind of incident, second by second.

use covey_mesh::limits::GONE_AFTER;
use covey_router::Failure;

use super::super::clients::stream;
use super::gateway::Gateway;
use super::*;
use crate::VERSION_SETTING;
use crate::engine_reading::CacheCounters;
use crate::own::{Caller, RecentIncrease, problem};
use crate::results::counts::{Counts, Subject};

/// How long traffic is healthy before a fault that shows only in comparison with the past.
const HEALTHY_S: u64 = 120;

/// A mesh in which `gw-0` has a real router.
pub(super) struct World {
    rig: Rig,
    gateway: Gateway,
    mesh_thread_restarts: RecentIncrease,
}

impl World {
    pub(super) fn new() -> Self {
        let mut rig = Rig::default();
        for id in ["w0", "w1", "w2", "w3"] {
            rig.set_worker(id, WorkerState::Up);
        }
        for view in rig.workers.values_mut() {
            view.up = Some(true);
        }
        rig.run(5);

        Self {
            rig,
            gateway: Gateway::new(),
            mesh_thread_restarts: RecentIncrease::default(),
        }
    }

    pub(super) fn second(&self) -> u64 {
        self.rig.second()
    }

    /// Runs one second of the fault that causes `kind`. Returns the kinds of the active incidents.
    pub(super) fn run_second(&mut self, kind: IncidentKind) -> Vec<String> {
        self.rig.discard_snapshots();
        self.rig.stats[0].problems.clear();
        self.cause(kind);

        let found_by_process = std::mem::take(&mut self.rig.stats[0].problems);
        self.rig.stats[0].problems = self.gateway.run_second(found_by_process);

        let incidents = &self.rig.run(1).incidents;
        incidents
            .iter()
            .map(|incident| incident.kind.clone())
            .collect()
    }

    /// Causes a fault for one second. There is no wildcard arm, so that a new kind needs a fault.
    ///
    /// If the incident is about a single event, cause that event only once.
    fn cause(&mut self, kind: IncidentKind) {
        use IncidentKind as Kind;

        match kind {
            Kind::NoWorker => self.gateway.stop_engines(4),
            Kind::WorkerDown => self.gateway.stop_engines(1),
            Kind::WorkerStalled => self.gateway.hang_first_engine(),
            Kind::WorkerFailing => self.gateway.fail_at_first_engine(Failure::Status(500)),
            Kind::WorkerUnauthorized => self.gateway.fail_at_first_engine(Failure::Unauthorized),
            Kind::WorkerDisputed => self.gateway.alternate_two_engines(),
            Kind::PredictionsWrong => self.gateway.repeat_uncached_prompt(),
            Kind::PlacementsLost => self.gateway.lose_one_placement(),

            Kind::RequestsFailing => self.rig.traffic = (10, 2),
            Kind::TenantFailing => self.lock_out_one_tenant(),
            Kind::Slowdown => self.slow_down_all_workers(),
            Kind::WorkerSlow => self.slow_down_one_worker(),
            Kind::Overload => self.queue_requests(None),
            Kind::NoisyTenant => self.flood_with_one_tenant(),
            Kind::PoolShrunk => self.rename_most_workers_model(),
            Kind::CrashLoop => self.restart_one_engine_every_minute(),
            Kind::CacheMisses => self.evict_active_conversations(),
            Kind::CacheHitsLost => self.miss_predicted_hits(),
            Kind::EventsUnread => self.first_worker().has_events = true,

            Kind::Partition => self.cut(&[0, 1, 2], &[3, 4]),
            Kind::GatewaySilent => self.cut(&[0, 1, 2, 3], &[4]),
            Kind::PairCut => self.cut(&[1], &[2]),
            Kind::Diverged => self.rig.diverged = Some(1),
            Kind::Lagging => self.rig.lags_ms = BTreeMap::from([((0, 1), 5_000)]),
            Kind::LinkLossy => self.rig.losses_permille = BTreeMap::from([((1, 2), 50)]),
            Kind::SettingsDiffer => self.change_one_gateways_setting("block_bytes"),
            Kind::VersionsDiffer => self.change_one_gateways_setting(VERSION_SETTING),
            Kind::MeshThreadStalled => self.restart_mesh_thread_once(),

            // These problems need files, sockets or peers that this crate cannot provide. They are states that only
            // an operator ends, so the test covers the way from the report to the alert. A kind with a timer does not
            // belong here.
            Kind::KeysMissing
            | Kind::ReloadFailed
            | Kind::Refused
            | Kind::MeshFull
            | Kind::NoSeed
            | Kind::SeedUnreachable
            | Kind::DiscoveryFailed
            | Kind::ProbesBlocked
            | Kind::SelfCheckFailed
            | Kind::SecretFiles
            | Kind::StateUnusable
            | Kind::NameShared
            | Kind::WrongAddress => self.report(kind),
        }
    }

    fn is_still_healthy(&self) -> bool {
        self.second() < HEALTHY_S
    }

    fn first_worker(&mut self) -> &mut WorkerView {
        self.rig.workers.get_mut(&worker("w0")).expect("a worker")
    }

    fn report(&mut self, kind: IncidentKind) {
        self.rig.stats[0].problems = vec![problem(kind, "", &[], "")];
    }

    fn lock_out_one_tenant(&mut self) {
        let model = ModelName::new("m").expect("a name");
        let now_ms = self.second() * 1_000;

        for (key, tenant) in [(1, "a"), (2, "b"), (3, "c")] {
            let caller = Caller {
                address: 0,
                source: 1,
                key: Some(key),
                path: 2,
                model: Some(3),
            };
            let mut request = stream(Some(tenant), 100, 12);
            if tenant == "b" && !self.is_still_healthy() {
                request.outcome = RequestOutcome::Invalid("400 from the worker");
            }
            self.rig.results[1].count_from(&caller, Some(&model), &request, now_ms);
        }
    }

    fn slow_down_all_workers(&mut self) {
        let request = if self.is_still_healthy() {
            stream(None, 100, 12)
        } else {
            stream(None, 800, 96)
        };
        self.rig.count(1, 3, &request);
    }

    fn slow_down_one_worker(&mut self) {
        self.rig.results[1].count_attempt(&worker("w0"), &stream(None, 100, 100));
        for id in ["w1", "w2", "w3"].repeat(5) {
            self.rig.results[1].count_attempt(&worker(id), &stream(None, 100, 10));
        }
    }

    fn queue_requests(&mut self, tenant: Option<&str>) {
        self.rig.queue = Some(QueueView {
            queued_at_gateways: 100,
            overdue: 50,
            ..QueueView::default()
        });
        self.rig.count(1, 20, &stream(tenant, 30_000, 20));
    }

    fn flood_with_one_tenant(&mut self) {
        self.queue_requests(Some("batch"));
        self.rig.count(2, 2, &stream(Some("chat"), 100, 20));
    }

    fn rename_most_workers_model(&mut self) {
        if !self.is_still_healthy() {
            self.rig.pool_sizes = Some(vec![("m", 1), ("typo", 3)]);
        }
        self.rig.count(1, 1, &stream(None, 100, 12));
    }

    fn restart_one_engine_every_minute(&mut self) {
        let minute = self.second() / 60;
        self.first_worker().engine.boot_id = Some(minute.to_string());
    }

    fn evict_active_conversations(&mut self) {
        let counts = Counts {
            requests: 5,
            good: 5,
            looked_up_tokens: 10_000,
            computed_tokens: 10_000,
            evicted_tokens: 7_000,
            thrashed_tokens: 7_000,
            ..Counts::default()
        };
        self.rig.results[1].add(Subject::Pool("m".into()), &counts);
        self.count_engine_misses(10_000);
    }

    fn miss_predicted_hits(&mut self) {
        let counts = Counts {
            requests: 1,
            good: 1,
            looked_up_tokens: 1_000,
            predicted_tokens: 770,
            ..Counts::default()
        };
        self.rig.results[1].add(Subject::Worker("w0".into()), &counts);
        self.count_engine_misses(1_000);
    }

    fn count_engine_misses(&mut self, tokens: u64) {
        let counters = self.first_worker().engine.cache.get_or_insert_default();
        *counters = counters.plus(CacheCounters {
            queried_tokens: tokens,
            hit_tokens: 0,
        });
    }

    /// Cuts links until the mesh would forget the gateways behind them.
    fn cut(&mut self, one_side: &[usize], other_side: &[usize]) {
        if self.rig.cuts.is_empty() {
            self.rig.cut(one_side, other_side);
        }
        if self.second() >= GONE_AFTER.as_secs() {
            self.rig.cuts.clear();
        }
    }

    fn change_one_gateways_setting(&mut self, name: &str) {
        for (index, stats) in self.rig.stats.iter_mut().enumerate() {
            let value = if index == 2 { "new" } else { "old" };
            stats.settings = vec![(name.into(), value.into())];
        }
    }

    fn restart_mesh_thread_once(&mut self) {
        if self.mesh_thread_restarts.update(1, self.gateway.now()) {
            self.report(IncidentKind::MeshThreadStalled);
        }
    }
}
