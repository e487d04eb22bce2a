//! The order of one queue, and of the queues of several gateways.

use super::*;

const A: Tenant = tenant(1, -9);
const B: Tenant = tenant(2, -9);
const LOW: Tenant = tenant(3, 0);
const TURNS: Aging = Aging {
    after_us: 100_000_000,
    us_per_token: 1_000.0,
};

const fn tenant(id: u64, priority_min: i32) -> Tenant {
    let mut tenant = Tenant::new(id);
    tenant.priority_min = priority_min;
    tenant
}

const fn request(tenant: Tenant, priority: i32, tokens: u64) -> QueueEntry {
    QueueEntry {
        tenant,
        priority,
        tokens,
        scope: 0,
        work: 0.0,
        awaits_worker: false,
        head_start_us: 0,
        deadline_us: u64::MAX,
        fingerprint: 0,
        seed: 0,
    }
}

fn has_left(place: &QueueHandle) -> bool {
    place
        .poll(&mut Context::from_waker(Waker::noop()))
        .is_ready()
}

/// The queues of three gateways for one pool.
#[derive(Default)]
struct Mesh {
    queues: [Arc<Queue>; 3],
    /// Errors of their dates.
    ahead_ms: [u64; 3],
    paused: Option<usize>,
    ms: u64,
    /// The key of each request.
    clients: Vec<u64>,
    /// All requests so far; `None` if one has left.
    places: Vec<Option<QueueHandle>>,
}

impl Mesh {
    fn now(&self, gateway: usize) -> Now {
        Now {
            us: self.ms * 1_000,
            unix_ms: self.ms + self.ahead_ms[gateway],
        }
    }

    fn join(&mut self, gateway: usize, applicant: QueueEntry) -> bool {
        self.ms += 1;
        let places = Limit {
            amount: 100,
            is_multi_tenant: true,
        };
        let place = self.queues[gateway].join(
            QueueEntry {
                seed: gateway as u64,
                ..applicant
            },
            places,
            self.now(gateway),
        );
        self.clients
            .extend(place.is_some().then_some(applicant.tenant.id));
        place.map(|place| self.places.push(Some(place))).is_some()
    }

    /// Lets all gateways see the same rooms at the same time, each with these slots. Returns the requests that leave.
    fn offer(&mut self, slots: u32, rooms: &[i64]) -> Vec<usize> {
        self.ms += 20;
        let (set, all) = (WorkingSet::default(), || self.queues.iter().enumerate());
        let served = |tenant| {
            self.places
                .iter()
                .zip(&self.clients)
                .filter(|it| it.0.is_none() && *it.1 == tenant)
                .count()
        };
        all().for_each(|(nth, queue)| {
            queue.update_virtual_times(
                |tenant| (100 * served(tenant) as u64 * (100 + tenant)) as f64,
                self.now(nth),
            )
        });
        all().for_each(|(nth, queue)| _ = queue.publish(&set, self.now(nth)));
        for (nth, queue) in all().filter(|(nth, _)| self.paused != Some(*nth)) {
            let peers = all().filter(|(other, _)| *other != nth);
            let registers =
                peers.filter_map(|(other, it)| Some((ReplicaId(other as u128), it.register()?)));
            queue.expire(self.now(nth).us);
            queue.read_peers(&registers.collect(), &set, self.now(nth));
            let rooms = (0..).zip(rooms).map(|(no, &tokens)| Headroom {
                tokens,
                id_hash: no.into(),
                worker: WorkerNo(no),
                slots,
            });
            queue.admit(
                Offer {
                    rooms: rooms.collect(),
                    turns: Some(TURNS),
                    is_in_scope: &|scope, worker| scope == 0 || scope == worker.0,
                },
                self.now(nth),
            );
        }
        let left = self
            .places
            .iter_mut()
            .enumerate()
            .filter_map(|(nth, place)| place.take_if(|it| has_left(it)).map(|_| nth));
        left.collect()
    }

    /// Returns the requests in the order in which they get one slot after the other.
    fn drain(&mut self) -> Vec<usize> {
        let next = || {
            let mut admitted = self.offer(1, &[0]);
            assert!(admitted.len() <= 1, "{admitted:?} got the same slot");
            admitted.pop()
        };
        std::iter::from_fn(next).collect()
    }
}

/// Returns the order of admission, and checks that it does not depend on where the requests arrive (I16).
fn admitted(requests: &[(Tenant, i32)]) -> Vec<usize> {
    let orders = [(1, 0), (2, 0), (3, 0), (3, 3_600_000)].map(|(gateways, ahead_ms)| {
        let mut mesh = Mesh {
            ahead_ms: [0, ahead_ms, 0],
            ..Mesh::default()
        };
        for (nth, (tenant, priority)) in requests.iter().enumerate() {
            mesh.join(nth % gateways, request(*tenant, *priority, 0));
        }
        mesh.drain()
    });
    assert!(orders.iter().all(|order| *order == orders[0]), "{orders:?}");
    orders[0].clone()
}

#[test]
fn urgent_requests_go_first_and_clients_take_turns() {
    assert_eq!(admitted(&[(A, 0), (A, 5), (A, -1), (A, 0)]), [2, 0, 3, 1]);
    assert_eq!(
        admitted(&[(A, 0), (A, 0), (A, 0), (B, 0), (B, 0)]),
        [0, 3, 1, 4, 2]
    );
}

#[test]
fn a_claim_overtakes_only_clients_that_could_not_make_it() {
    assert_eq!(admitted(&[(A, -9), (A, -9), (B, 0), (B, 0)]), [0, 2, 1, 3]);
    assert_eq!(admitted(&[(LOW, -9), (A, -1), (A, -1)]), [1, 2, 0]);
    assert_eq!(admitted(&[(A, 1), (LOW, 0), (LOW, 0)]), [1, 2, 0]);
}

#[test]
fn a_key_at_one_gateway_gets_as_many_turns_as_a_key_at_all() {
    let mut mesh = Mesh::default();
    (0..90).for_each(|nth| _ = mesh.join(nth % 3, request(A, 0, 0)));
    (0..30).for_each(|_| _ = mesh.join(0, request(B, 0, 0)));
    assert_eq!(
        mesh.drain()[..40].iter().filter(|nth| **nth >= 90).count(),
        20
    );
}

#[test]
fn gateways_do_not_fill_the_same_room() {
    let mut mesh = Mesh::default();
    (0..9).for_each(|nth| _ = mesh.join(nth % 3, request(A, 0, 100)));
    assert_eq!(mesh.offer(99, &[250, 50, 100]), [0, 1, 2]);
}

#[test]
fn a_large_prompt_reserves_one_worker_and_gets_its_turn() {
    let mut mesh = Mesh::default();
    for tokens in [9_000, 100, 100, 0] {
        mesh.join(0, request(A, 0, tokens));
    }
    assert_eq!(mesh.offer(9, &[5_000, 150]), [1, 3]);
    mesh.ms += 100_000;
    assert_eq!(mesh.offer(9, &[0, 0]), [0]);
    assert!(mesh.offer(9, &[0, 0]).is_empty(), "turns are rare");
    mesh.ms += 100;
    assert_eq!(mesh.offer(9, &[0, 0]), [2]);
}

/// I11.
#[test]
fn a_paused_gateway_delays_the_others_for_less_than_two_seconds() {
    let mut mesh = Mesh {
        paused: Some(0),
        ..Mesh::default()
    };
    (0..21).for_each(|nth| _ = mesh.join(nth / 20, request(A, 0, 100)));
    while mesh.offer(9, &[100]).is_empty() {
        assert!(mesh.ms < 2_000);
    }
    assert!(mesh.ms > 1_000 && mesh.places[20].is_none());
}

#[test]
fn one_retry_within_30_seconds_inherits_the_place_at_any_gateway() {
    for (gateway, after_ms, order) in [
        (0, 0, [2, 1, 3]),
        (1, 29_000, [2, 1, 3]),
        (1, 31_000, [1, 2, 3]),
    ] {
        let (mut mesh, retried) = (
            Mesh::default(),
            QueueEntry {
                fingerprint: 7,
                ..request(A, 0, 0)
            },
        );
        mesh.join(0, retried);
        mesh.join(2, request(A, 0, 0));
        mesh.places[0] = None;
        for ms in [0, 0, after_ms] {
            mesh.ms += ms;
            mesh.offer(0, &[0]);
        }
        mesh.join(gateway, retried);
        mesh.offer(0, &[0]);
        mesh.join(2, retried);
        assert_eq!(mesh.drain(), order);
    }
}

#[test]
fn a_client_gets_its_share_of_the_places_until_its_deadlines() {
    let mut mesh = Mesh::default();
    mesh.join(
        0,
        QueueEntry {
            deadline_us: 10,
            ..request(A, 0, 0)
        },
    );
    assert_eq!(
        (0..99).filter(|_| mesh.join(0, request(A, 0, 0))).count(),
        49
    );
    assert_eq!(mesh.offer(0, &[0]), [0]);
    assert!(mesh.join(0, request(A, 0, 0)) && mesh.join(0, request(B, 0, 0)));
    mesh.places.clear();
    for _ in 0..5 {
        mesh.ms += 31_000;
        mesh.offer(0, &[0]);
    }
    assert!(
        mesh.queues
            .iter()
            .all(|it| !it.is_awaited() && it.register().is_none())
    );
}

#[test]
fn the_expected_wait_follows_the_admissions_and_the_turns() {
    let mut mesh = Mesh::default();
    (0..25).for_each(|_| _ = mesh.join(0, request(A, -1, 0)));
    let queue = Arc::clone(&mesh.queues[0]);
    for _ in 0..5 {
        assert_eq!(queue.expected_wait_us(A, -1, || 2, 0), None);
        mesh.offer(1, &[0]);
    }
    assert_eq!(queue.expected_wait_us(A, -1, || 8, 0), None);
    let waits =
        [(A, -1), (A, -2), (B, 0), (LOW, 0)].map(|it| queue.expected_wait_us(it.0, it.1, || 2, 0));
    assert_eq!(waits, [400_000, 0, 0, 400_000].map(Some));
    mesh.places.clear();
    assert_eq!(queue.expected_wait_us(A, -1, || 2, 61_000_000), None);
}

#[test]
fn an_admitted_request_keeps_its_slot_until_it_gives_up_its_place() {
    let mut mesh = Mesh::default();
    (0..2).for_each(|_| _ = mesh.join(0, request(A, 0, 0)));
    let first = mesh.places[0].take();
    assert!(mesh.offer(1, &[0]).is_empty() && mesh.offer(1, &[0]).is_empty());
    drop(first);
    assert_eq!(mesh.offer(1, &[0]), [1]);
}

#[test]
fn the_largest_head_fits_a_register() {
    let ticket = Ticket {
        priority: i32::MIN,
        since: i64::MIN,
        id: u64::MAX,
        tenant: u64::MAX,
        priority_min: i32::MIN,
        tokens: u32::MAX,
        scope: u32::MAX,
    };
    let head = Head {
        tickets: vec![ticket; HEAD_LEN],
        virtual_times: [(u64::MAX, i64::MIN); HEAD_LEN].into(),
        abandoned: [(u64::MAX, Some(i64::MIN)); HEAD_LEN].into(),
        ..Head::default()
    };
    // The counters and the prefix of the name add less than 64 bytes.
    let bytes = encode(&head).len() + covey_crdt::limits::NAME_BYTES_MAX + 64;
    assert!(bytes <= covey_mesh::limits::REGISTER_BYTES_MAX, "{bytes}");
}

#[test]
fn a_warm_request_gets_a_slot_behind_any_number_of_requests_without_room() {
    let (queue, now) = (Arc::new(Queue::default()), Now { us: 0, unix_ms: 0 });
    let join = |tokens| {
        queue
            .join(
                request(A, 0, tokens),
                Limit {
                    amount: 999,
                    is_multi_tenant: false,
                },
                now,
            )
            .expect("a place")
    };
    let (cold, warm) = ([100; 500].map(join), join(0));
    // The room of a worker without a slot is of no use.
    let rooms = [(0, 0, 9), (1, i64::MAX, 0)].map(|(no, tokens, slots)| Headroom {
        tokens,
        id_hash: 0,
        worker: WorkerNo(no),
        slots,
    });
    queue.admit(
        Offer {
            rooms: rooms.into(),
            turns: Some(TURNS),
            is_in_scope: &|scope, worker| scope == 0 || scope == worker.0,
        },
        now,
    );
    assert!(has_left(&warm) && !cold.iter().any(has_left));
}

/// Found by the swarm: a clone of the gateway repeated its register.
#[test]
fn a_request_stays_in_the_queue_if_a_peer_with_the_same_ticket_leaves() {
    let mut mesh = Mesh::default();
    mesh.join(0, request(A, 0, 0));
    mesh.offer(0, &[0]);
    let copy = [(
        ReplicaId(9),
        mesh.queues[0].register().expect("a request waits"),
    )];
    mesh.queues[0].read_peers(&copy.into(), &WorkingSet::default(), mesh.now(0));
    assert_eq!(mesh.drain(), [0]);
}

#[test]
fn an_adapter_gets_only_the_room_of_its_workers_and_blocks_no_others() {
    let mut mesh = Mesh::default();
    for (nth, scope) in [1, 1, 1, 0].into_iter().enumerate() {
        mesh.join(
            nth % 3,
            QueueEntry {
                scope,
                ..request(A, 0, 100)
            },
        );
    }
    assert_eq!(mesh.offer(9, &[5_000, 150]), [0, 3]);
    mesh.queues[1].release(|scope| scope == 0);
    assert_eq!(mesh.offer(0, &[0]), [1]);
}
