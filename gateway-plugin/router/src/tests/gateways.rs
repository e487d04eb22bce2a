//! Several routers on one clock, which exchange their named registers in steps of 10 ms.

use covey_mesh::input::Register;
use covey_mesh::output::Output;

use super::*;

pub(super) struct Gateway {
    pub(super) router: Arc<Router>,
    host: MeshHost,
    id: ReplicaId,
    registers: std::collections::BTreeMap<String, Register>,
}

#[derive(Default)]
pub(super) struct Gateways {
    pub(super) all: Vec<Gateway>,
    /// Number of changed registers.
    pub(super) changes: usize,
    now_us: Arc<AtomicU64>,
    started: u64,
}

impl Gateways {
    pub(super) fn new(count: usize) -> Self {
        let mut gateways = Self::default();
        (0..count).for_each(|_| gateways.start());
        gateways
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now_us.load(Ordering::Relaxed) / 1_000
    }

    /// Adds a gateway that lists the worker `a`.
    pub(super) fn start(&mut self) {
        self.started += 1;
        let (now_us, id) = (Arc::clone(&self.now_us), ReplicaId(self.started.into()));
        let router = Router::new(
            config(&["a"]),
            self.started,
            Clock::new(move || Instant::from_micros(now_us.load(Ordering::Relaxed))),
        )
        .expect("valid settings");
        let mut host = router.mesh_host(id, None);
        router.tick();
        for peer in &self.all {
            peer.registers.values().for_each(|it| {
                host.on(Output::Register {
                    replica_id: peer.id,
                    register: it.clone(),
                })
            });
        }
        self.all.push(Gateway {
            router,
            host,
            id,
            registers: Default::default(),
        });
        self.all
            .iter()
            .for_each(|it| it.router.link().view().set_gateways(self.all.len() as u32));

        // The gateways notice the new link, and repeat their usage reports.
        for gateway in &self.all {
            let peers = self
                .all
                .iter()
                .map(|peer| peer.id)
                .filter(|id| *id != gateway.id);
            let router = &gateway.router;
            router
                .rate_limiter()
                .accounts
                .set_reachable(peers.collect(), router.clock().now());
        }
    }

    pub(super) fn stop(&mut self, nth: usize) {
        let gone = self.all.remove(nth);
        gone.registers
            .into_values()
            .for_each(|it| self.send(gone.id, &it.removed()));
    }

    fn send(&mut self, replica_id: ReplicaId, register: &Register) {
        for peer in self.all.iter_mut().filter(|it| it.id != replica_id) {
            peer.host.on(Output::Register {
                replica_id,
                register: register.clone(),
            });
            assert_eq!(peer.host.publish(), None);
        }
    }

    /// Tells the other gateways about the load that one gateway has on a worker.
    pub(super) fn announce_load(&mut self, sender: usize, worker: &Worker) {
        let replica_id = self.all[sender].id;
        for peer in self.all.iter_mut().filter(|peer| peer.id != replica_id) {
            peer.host.on(Output::Load {
                replica_id,
                worker: worker.id().clone(),
                load: Some(worker.local_load()),
            });
            assert_eq!(peer.host.publish(), None);
        }
    }

    /// Advances the time without the tasks of the routers.
    pub(super) fn step(&mut self) {
        self.now_us.fetch_add(10_000, Ordering::Relaxed);
        for nth in 0..self.all.len() {
            for register in self.all[nth].host.sample_registers() {
                self.changes += 1;
                self.send(self.all[nth].id, &register);
                self.all[nth]
                    .registers
                    .insert(register.name.to_string(), register);
            }
        }
    }

    pub(super) fn wait_ms(&mut self, ms: u64) {
        (0..ms / 10).for_each(|_| self.step());
        self.all.iter().for_each(|it| _ = it.router.tick());
    }

    pub(super) fn has_registers(&self) -> bool {
        self.all
            .iter()
            .flat_map(|it| it.registers.values())
            .any(|it| !it.value.is_empty())
    }
}
