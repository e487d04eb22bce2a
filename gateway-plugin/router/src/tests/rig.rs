//! A router with a real node, without I/O.

use super::*;

/// A router with its node.
pub(super) struct Rig {
    pub(super) router: Arc<Router>,
    pub(super) node: Node,
    pub(super) host: MeshHost,
    pub(super) submitted: Arc<Mutex<Vec<Local>>>,
    pub(super) now: MonoTime,
    /// Time of the router, unless a test has given it another clock.
    now_us: Arc<AtomicU64>,
}

impl Rig {
    /// Creates a router without workers.
    pub(super) fn on(clock: Clock, config: Config) -> Self {
        let router = Router::new(config, 11, clock).expect("valid settings");
        let submitted: Arc<Mutex<Vec<Local>>> = Arc::default();
        let queue = Arc::clone(&submitted);
        router.link().connect(move |local| {
            queue.lock().expect("no test panicked").push(local);
            true
        });
        let mut rig = Self::over(router, submitted, ReplicaId(1));
        rig.pump();
        rig
    }

    /// Does the same with a clock that only [`Self::wait_ms`] advances.
    pub(super) fn new(config: Config) -> Self {
        let now_us = Arc::new(AtomicU64::new(1));
        let read = Arc::clone(&now_us);
        let clock = Clock::new(move || Instant::from_micros(read.load(Ordering::Relaxed)));
        Self {
            now_us,
            ..Self::on(clock, config)
        }
    }

    pub(super) fn over(
        router: Arc<Router>,
        submitted: Arc<Mutex<Vec<Local>>>,
        replica_id: ReplicaId,
    ) -> Self {
        let config = NodeConfig {
            block_bytes: 16,
            placement_ttl: Duration::from_mins(15),
            ..NodeConfig::new(GatewayName::new("g").expect("a name"))
        };
        let now = MonoTime::default();
        let node = Node::new(config, replica_id, 3, now, WallMs(1_000_000));
        let host = router.mesh_host(replica_id, None);
        Self {
            router,
            node,
            host,
            submitted,
            now,
            now_us: Arc::default(),
        }
    }

    /// Creates a router with probed workers.
    pub(super) fn with_workers(policy: Policy, names: &[&str]) -> Self {
        let mut rig = Self::new(Config {
            policy,
            ..config(&[])
        });
        rig.add_workers(names);
        rig
    }

    pub(super) fn add_workers(&mut self, names: &[&str]) {
        for name in names {
            let mut config = Config::clone(&self.router.config());
            config.workers.push(spec(name));
            self.router.configure(config).expect("valid settings");
            self.probe(name, "boot");
        }
    }

    pub(super) fn probe(&mut self, name: &str, boot_id: &str) {
        let worker = self.router.fleet.intern(&id(name));
        let started_at = self.router.link().incarnation(worker.id());
        let boot_id = BootId::new(boot_id).expect("a boot ID");
        self.router
            .probes()
            .publish_boot_id(&worker, started_at, boot_id, None);
        self.pump();
    }

    /// Passes the submitted ops through the node to the index.
    pub(super) fn pump(&mut self) {
        let locals: Vec<_> = self
            .submitted
            .lock()
            .expect("no test panicked")
            .drain(..)
            .collect();
        for input in locals.into_iter().map(Input::Local).chain([Input::Elapsed]) {
            self.now = self.now.plus_ms(5);
            self.node
                .handle(self.now, WallMs(1_000_000 + self.now.us / 1_000), input);
            while let Some(output) = self.node.poll_output() {
                self.host.on(output);
            }
        }
        assert_eq!(self.host.publish(), None);
    }

    pub(super) fn route(&self, key: &RequestKey) -> Lease {
        route(&self.router, key)
    }

    /// Routes a request with the demands of a later attempt.
    pub(super) fn attempt(
        &self,
        key: &RequestKey,
        attempt: &Attempt<'_>,
    ) -> Result<Lease, Rejection> {
        Lease::immediate(
            &self.router.dispatcher,
            &hashed(key),
            None,
            attempt,
            Limits::Ignored,
        )
    }

    pub(super) fn outcome(&self, text: &[u8]) -> Outcome {
        self.decide(&hashed(&key(text))).outcome
    }

    /// Returns the decision for a request that leaves neither load nor a pending prompt.
    pub(super) fn decide(&self, request: &Arc<Request>) -> Decision {
        let mut lease = self.router.route(request).expect("a worker is eligible");
        lease.responded(400);
        Decision::clone(lease.decision())
    }

    /// Advances the time of the router and of the node.
    pub(super) fn wait_ms(&mut self, ms: u64) {
        self.now_us.fetch_add(ms * 1_000, Ordering::Relaxed);
        self.now = self.now.plus_ms(ms);
        self.pump();
        self.router.tick();
    }

    /// Serves a request and returns its worker. Its pending prompt has ended by then.
    pub(super) fn serve(&mut self, text: &[u8]) -> Arc<Worker> {
        let lease = self.route(&key(text));
        let worker = Arc::clone(lease.worker());
        lease.finish(End::Completed);
        self.wait_ms(1_000);
        worker
    }

    pub(super) fn placed_workers(&self) -> Vec<WorkerId> {
        let submitted = self.submitted.lock().expect("no test panicked");
        let places = submitted.iter().filter_map(|local| match local {
            Local::Placement { worker, .. } => Some(worker.clone()),
            Local::Probed { .. }
            | Local::Listed { .. }
            | Local::Remote { .. }
            | Local::Removed { .. }
            | Local::Reset { .. }
            | Local::RaiseIncarnation { .. }
            | Local::Labelled { .. }
            | Local::Load { .. }
            | Local::Pending(_)
            | Local::Register(_)
            | Local::RoutingStats(_)
            | Local::CanReadEvents { .. }
            | Local::FeedOp(_)
            | Local::FeedReport { .. }
            | Local::RequestHandOff { .. }
            | Local::HandOff { .. }
            | Local::Leave => None,
        });
        places.collect()
    }
}
