//! A plugin with a real node, without I/O.
//!
//! Not here: the tests that use it.

use super::*;

/// A plugin with its node.
pub(super) struct Rig {
    pub(super) plugin: Arc<Plugin>,
    pub(super) node: Node,
    pub(super) feed: Feed,
    pub(super) submitted: Arc<Mutex<Vec<Local>>>,
    pub(super) now: MonoTime,
}

impl Rig {
    pub(super) fn new(policy: Policy) -> Self {
        Self::on(Clock::default(), policy)
    }

    pub(super) fn on(clock: Clock, policy: Policy) -> Self {
        let plugin = Arc::new(Plugin::new(&PluginConfig {
            policy,
            seed: 11,
            clock,
        }));
        let submitted: Arc<Mutex<Vec<Local>>> = Arc::default();
        let queue = Arc::clone(&submitted);
        plugin.connect(move |local| {
            queue.lock().expect("no test panicked").push(local);
            true
        });
        let mut rig = Self::over(plugin, submitted, ReplicaId(1));
        rig.pump();
        rig
    }

    pub(super) fn over(
        plugin: Arc<Plugin>,
        submitted: Arc<Mutex<Vec<Local>>>,
        replica_id: ReplicaId,
    ) -> Self {
        let config = NodeConfig {
            name: GatewayName::new("g").expect("a name"),
            cluster: "c".into(),
            key_id: HashKey::ZERO.id(),
            block_bytes: 16,
            placement_ttl_ms: 900_000,
            expect_peers: false,
        };
        let now = MonoTime::default();
        let node = Node::new(config, replica_id, 3, now, WallMs(1_000_000));
        let feed = plugin.feed(replica_id);
        Self {
            plugin,
            node,
            feed,
            submitted,
            now,
        }
    }

    /// Creates a plugin with probed workers.
    pub(super) fn with_workers(policy: Policy, names: &[&str]) -> Self {
        let mut rig = Self::new(policy);
        rig.add_workers(names);
        rig
    }

    pub(super) fn add_workers(&mut self, names: &[&str]) {
        for name in names {
            self.plugin.worker_seen(&id(name));
            self.probe(name, "boot");
        }
    }

    pub(super) fn probe(&mut self, name: &str, boot_id: &str) {
        let started_at = self.plugin.incarnation(&id(name));
        self.plugin.worker_probed(
            &id(name),
            started_at,
            BootId::new(boot_id).expect("a boot ID"),
            None,
        );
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
                match output {
                    Output::Changed(change) => self.feed.changed(change),
                    Output::Load {
                        replica_id,
                        worker,
                        load,
                    } => self.feed.load(replica_id, &worker, load),
                    Output::MeshEvent(event) => self.feed.record_event(&event),
                    Output::Feed(command) => self.feed.command(command),
                    Output::Send { .. } | Output::Close { .. } | Output::NewReplicaId { .. } => {
                        unreachable!("a mesh of one")
                    }
                }
            }
        }
        assert_eq!(self.feed.publish(), None);
    }

    pub(super) fn route(&self, key: &RequestKey) -> Routed {
        self.plugin
            .route(key, &Hints::default())
            .expect("a worker is usable")
    }

    pub(super) fn outcome(&self, text: &[u8]) -> Outcome {
        self.route(&key(text)).outcome
    }

    /// Serves a request and returns its worker.
    pub(super) fn serve(&mut self, text: &[u8], output: &[u8]) -> WorkerId {
        let key = key(text);
        let mut routed = self.route(&key);
        self.plugin.accepted(&mut routed.ticket, &key);
        self.plugin.answering(&mut routed.ticket);
        self.plugin
            .ended(routed.ticket, &key, output, End::Completed);
        self.pump();
        routed.worker
    }

    pub(super) fn placed_workers(&self) -> Vec<WorkerId> {
        let submitted = self.submitted.lock().expect("no test panicked");
        let places = submitted.iter().filter_map(|local| match local {
            Local::Place { worker, .. } => Some(worker.clone()),
            Local::Probed { .. }
            | Local::Listed { .. }
            | Local::Removed { .. }
            | Local::Reset { .. }
            | Local::RaiseIncarnation { .. }
            | Local::Labelled { .. }
            | Local::Load { .. }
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
