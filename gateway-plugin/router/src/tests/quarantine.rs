//! The quarantine in a mesh whose gateways have unrelated clocks, lose their links, and are replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

use covey_mesh::input::Register;

use super::*;

const WORKERS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const GATEWAYS: usize = 4;
const STEP: Duration = Duration::from_millis(50);

struct Gateway {
    router: Arc<Router>,
    host: MeshHost,
    id: ReplicaId,
    published: BTreeMap<String, Register>,
    /// The last value that was delivered for each writer and register name.
    received: BTreeMap<(ReplicaId, String), Register>,
    /// Only gateways on the same side of a partition hear each other.
    side: usize,
}

#[derive(Default)]
struct World {
    gateways: Vec<Gateway>,
    dead: BTreeSet<String>,
    now_us: Arc<AtomicU64>,
    random: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            random: seed,
            ..Self::default()
        };
        world.gateways = (0..GATEWAYS).map(|_| world.start_gateway()).collect();
        world.advance(STEP);
        world
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random = mix(self.random.wrapping_add(1));
        self.random as usize % bound
    }

    fn start_gateway(&mut self) -> Gateway {
        let skew_us = self.below(86_400) as u64 * 1_000_000;
        let now_us = Arc::clone(&self.now_us);
        let clock = Clock::new(move || now_us.load(Ordering::Relaxed) + skew_us);
        let router = Router::new(config(&WORKERS), self.random, clock).expect("valid settings");
        let id = ReplicaId(self.random.into());
        let host = router.mesh_host(id, None);
        router.link().view().set_gateways(GATEWAYS as u32);

        Gateway {
            router,
            host,
            id,
            published: BTreeMap::new(),
            received: BTreeMap::new(),
            side: 0,
        }
    }

    /// Lets time pass, then runs one round of health checks, ticks and register exchanges.
    fn advance(&mut self, time: Duration) {
        self.now_us.fetch_add(micros(time), Ordering::Relaxed);
        for gateway in &mut self.gateways {
            for name in WORKERS {
                let check = if self.dead.contains(name) {
                    Check::Failed
                } else {
                    Check::Passed
                };
                gateway
                    .router
                    .probes()
                    .record_check(&worker(&gateway.router, name), check);
            }
            gateway.router.tick();

            for register in gateway.host.sample_registers() {
                if register.name.starts_with("crashes/") || register.name.starts_with("suspicions/")
                {
                    gateway
                        .published
                        .insert(register.name.to_string(), register);
                }
            }
        }

        for reader in 0..GATEWAYS {
            self.deliver_to(reader);
        }
    }

    /// Delivers the changed registers of the reachable peers, and withdraws those of all others.
    fn deliver_to(&mut self, reader: usize) {
        let mut visible = BTreeMap::new();
        for (index, writer) in self.gateways.iter().enumerate() {
            if index != reader && writer.side == self.gateways[reader].side {
                for (name, register) in &writer.published {
                    visible.insert((writer.id, name.clone()), register.clone());
                }
            }
        }

        let reader = &mut self.gateways[reader];
        let mut before = std::mem::replace(&mut reader.received, visible.clone());
        for (key, register) in visible {
            if before
                .remove(&key)
                .is_none_or(|old| old.value != register.value)
            {
                reader.host.on(Output::Register {
                    replica_id: key.0,
                    register,
                });
            }
        }
        for ((replica_id, _), register) in before {
            reader.host.on(Output::Register {
                replica_id,
                register: register.removed(),
            });
        }
    }

    fn run_for(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.advance(STEP);
        }
    }

    fn request(&self, gateway: usize, number: usize) -> Request {
        let body = format!(r#"{{"model":"m","prompt":"hello","seed":{number}}}"#);
        self.gateways[gateway]
            .router
            .read(Some(Api::Completions), body.as_bytes())
    }

    fn dispatch(&self, gateway: usize, number: usize) -> Dispatch {
        self.gateways[gateway]
            .router
            .dispatch(self.request(gateway, number))
    }

    fn lease(&mut self, dispatch: &mut Dispatch) -> Result<Lease, Rejection> {
        for _ in 0..1_000 {
            match dispatch.poll_lease(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(result) => return result,
                Poll::Pending => self.advance(STEP),
            }
        }
        panic!("the request waits forever");
    }

    /// Sends a crashing request through random gateways on one side until it is quarantined. Then restarts the engines,
    /// and returns the request's ID and the number of crashes.
    fn poison(&mut self, number: usize, side: usize) -> (String, usize) {
        for _ in 0..200 {
            let gateway = self.below(GATEWAYS);
            if self.gateways[gateway].side != side {
                continue;
            }

            let mut dispatch = self.dispatch(gateway, number);
            loop {
                let lease = match self.lease(&mut dispatch) {
                    Ok(lease) => lease,
                    Err(Rejection::Quarantined { id, .. }) => {
                        self.run_for(Duration::from_secs(1));
                        let crashes = std::mem::take(&mut self.dead).len();
                        self.advance(STEP);
                        return (id, crashes);
                    }
                    Err(_) => break,
                };

                self.dead.insert(lease.worker().id().name().to_owned());
                let failure =
                    [Failure::Status(503), Failure::Status(502), Failure::Broken][self.below(3)];
                if !dispatch.retry(lease, failure) {
                    break;
                }
            }
            self.run_for(dispatch.error_delay());
        }
        panic!("the request is never quarantined");
    }

    fn heal(&mut self) {
        for gateway in &mut self.gateways {
            gateway.side = 0;
        }
        self.run_for(STEP * 3);
    }

    fn quarantined(&self, gateway: usize) -> BTreeSet<String> {
        let entries = self.gateways[gateway].router.quarantine().entries();
        entries.into_iter().map(|entry| entry.id).collect()
    }
}

/// Checks I19 for the quarantine against a single set that sees every event.
#[test]
fn gateways_converge_after_random_crashes_clears_partitions_and_restarts() {
    for seed in 0..40 {
        let mut world = World::new(seed);
        let mut expected = BTreeSet::new();

        for number in 0..25 {
            let gateway = world.below(GATEWAYS);
            match world.below(5) {
                0 => {
                    let (id, crashes) = world.poison(number, world.gateways[gateway].side);
                    assert_eq!(crashes, 3, "seed {seed}");
                    expected.insert(id);
                }
                1 => {
                    if let Some(id) = world.quarantined(gateway).pop_first() {
                        assert!(world.gateways[gateway].router.quarantine().clear(&id));
                        expected.remove(&id);
                    }
                }
                2 => {
                    // What only this gateway knows would be lost with it.
                    world.heal();
                    world.gateways[gateway] = world.start_gateway();
                }
                _ => world.gateways[gateway].side = world.below(3),
            }
            let pause_ms = world.below(8_000) as u64;
            world.advance(Duration::from_millis(pause_ms));
        }

        world.heal();
        for gateway in 0..GATEWAYS {
            assert_eq!(world.quarantined(gateway), expected, "seed {seed}");
        }

        // Relaying must not keep any record alive.
        for _ in 0..135 {
            world.advance(Duration::from_secs(10));
        }
        let mut registers = world
            .gateways
            .iter()
            .flat_map(|gateway| gateway.published.values());
        assert!(
            registers.all(|register| register.value.is_empty()),
            "seed {seed}"
        );
    }
}

#[test]
fn an_entry_outlives_its_writers_and_expires_on_time() {
    let mut world = World::new(1);
    let (id, _) = world.poison(0, 0);
    for gateway in 0..GATEWAYS {
        world.gateways[gateway] = world.start_gateway();
        world.advance(Duration::from_secs(145));
    }
    assert_eq!(world.quarantined(0), [id.clone()].into());

    world.advance(Duration::from_secs(25));
    assert!((0..GATEWAYS).all(|gateway| world.quarantined(gateway).is_empty()));
    assert_eq!(world.poison(0, 0).1, 1, "one crash renews the quarantine");

    assert!(world.gateways[2].router.quarantine().clear(&id));
    world.heal();
    assert_eq!(world.poison(0, 0).1, 3, "a cleared request starts afresh");
}

#[test]
fn only_the_same_body_from_the_same_tenant_is_refused_and_only_while_enabled() {
    let mut world = World::new(2);
    world.poison(0, 0);
    let router = &world.gateways[0].router;
    let is_routed = |request| router.route(&Arc::new(request)).is_ok();

    let mut of_other_tenant = world.request(0, 0);
    of_other_tenant.tenant = Tenant::new(7);
    assert!(is_routed(of_other_tenant));
    assert!(is_routed(world.request(0, 1)));
    assert!(!is_routed(world.request(0, 0)));

    let disabled = Config {
        quarantine_duration: Duration::ZERO,
        ..config(&WORKERS)
    };
    router.configure(disabled).expect("valid settings");
    router.tick();
    assert!(is_routed(world.request(0, 0)));
}

#[test]
fn the_requests_of_a_crashed_engine_are_retried_on_different_workers() {
    let mut world = World::new(3);
    let router = Arc::clone(&world.gateways[0].router);
    let sticky = Config {
        policy: Policy::Sticky,
        ..config(&WORKERS)
    };
    world.gateways[0].router =
        Router::new(sticky, 3, router.clock().clone()).expect("valid settings");
    world.advance(STEP);

    // One session puts all requests on the same worker, and would move them together.
    let mut running = Vec::new();
    for number in 0..WORKERS.len() - 1 {
        let mut request = world.request(0, number);
        request.session = Some(1);
        let mut dispatch = world.gateways[0].router.dispatch(request);
        let lease = world.lease(&mut dispatch).expect("a worker");
        running.push((dispatch, lease));
    }

    let mut retries = Vec::new();
    for (mut dispatch, lease) in running {
        assert!(dispatch.retry(lease, Failure::Broken));
        retries.push(world.lease(&mut dispatch).expect("another worker"));
    }
    let workers: BTreeSet<_> = retries.iter().map(|lease| lease.worker().no()).collect();
    assert_eq!(workers.len(), retries.len());
}

/// Hazard: a trial waits only briefly for its engine, and then joins the trial that still runs there.
#[test]
fn a_long_request_that_meets_the_culprit_in_all_three_crashes_is_not_quarantined() {
    const BYSTANDER: usize = 0;
    const CULPRIT: usize = 1;

    for is_culprit_reported_first in [false, true] {
        let mut world = World::new(4);
        world.dead = WORKERS.map(str::to_owned).into();

        // Only one engine runs at a time. Each request uses the gateway with its own number.
        for engine in ["a", "b", "c"] {
            world.dead.remove(engine);
            world.run_for(Duration::from_secs(5));
            let mut attempts = [BYSTANDER, CULPRIT].map(|number| {
                let mut dispatch = world.dispatch(number, number);
                let lease = world.lease(&mut dispatch).expect("a worker");
                assert_eq!(lease.worker().id().name(), engine);
                (dispatch, lease)
            });

            world.dead.insert(engine.to_owned());
            if is_culprit_reported_first {
                attempts.reverse();
            }
            for (mut dispatch, lease) in attempts {
                let _will_retry = dispatch.retry(lease, Failure::Broken);
                world.advance(STEP);
            }
        }

        world.dead.remove("d");
        world.run_for(Duration::from_secs(5));
        assert_eq!(world.quarantined(0).len(), 1);
        let mut bystander = world.dispatch(BYSTANDER, BYSTANDER);
        assert!(world.lease(&mut bystander).is_ok());
    }
}
