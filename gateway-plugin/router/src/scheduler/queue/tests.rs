//! Tests the order of one queue, and of several gateways' queues together.

use covey_crdt::timestamp::MeshMs;

use super::*;
use crate::workers::WorkerNo;

const A: Tenant = tenant(1, -9);
const B: Tenant = tenant(2, -9);
const LOW: Tenant = tenant(3, 0);

const fn tenant(id: u64, priority_min: i32) -> Tenant {
    let mut tenant = Tenant::new(id);
    tenant.priority_min = priority_min;
    tenant
}

fn request(tenant: Tenant, priority: i32, tokens: u32) -> NewTicket {
    NewTicket {
        tenant,
        priority,
        tokens,
        target: Target::default(),
        usage: 0.0,
        key_usage: 0.0,
        since: None,
        head_start: Duration::ZERO,
        fingerprint: 0,
    }
}

/// Requests that accept every offer. Scope 0 stands for all workers, and any other scope for the worker of that number.
struct Accepting<'a> {
    gateway: &'a Gateway,
    now: Now,
    started: Vec<TicketId>,
}

impl Requests for Accepting<'_> {
    fn group_filter(&self, group: Group) -> impl Fn(WorkerNo) -> bool {
        move |worker| [0, worker.0].contains(&group.target.scope)
    }

    fn request_filter(&self, _: &Ticket) -> impl Fn(WorkerNo) -> bool {
        |worker| self.gateway.unreachable != Some(worker.0)
    }

    fn is_starving(&self, ticket: &Ticket) -> bool {
        let queue = &self.gateway.queue;
        queue.age(ticket, self.now) >= Duration::from_secs(100)
            && queue.standstill(self.now.instant) >= Duration::from_millis(ticket.tokens.into())
    }

    fn offer(&mut self, ticket: &Ticket, worker: WorkerNo) -> Option<WorkerNo> {
        self.started.push(ticket.id);
        Some(worker)
    }
}

#[derive(Default)]
struct Gateway {
    queue: Queue,
    register: Option<Arc<[u8]>>,
    clock_ahead: Duration,
    is_paused: bool,
    unreachable: Option<u32>,
}

impl Gateway {
    fn now(&self, elapsed: Duration) -> Now {
        Now {
            instant: Instant::ZERO + elapsed,
            mesh_time: MeshMs((elapsed + self.clock_ahead).as_millis() as u64),
        }
    }

    fn publish(&mut self, now: Now) {
        let tickets = self.queue.own.in_order().take(HEAD_LEN).copied().collect();
        let workers =
            WorkerSet::new((0..3).map(|worker| (worker.into(), self.unreachable != Some(worker))));

        match self
            .queue
            .publish(tickets, workers, Estimates::default(), now)
        {
            Publication::Unchanged => {}
            Publication::Replace(register) => self.register = Some(register),
            Publication::Withdraw => self.register = None,
        }
    }

    fn run_round(&mut self, slots: u32, headroom: &[i64], now: Now) -> Vec<Ticket> {
        let openings = (0..).zip(headroom).map(|(worker, &headroom)| Opening {
            headroom,
            id_hash: worker.into(),
            worker: WorkerNo(worker),
            slots,
        });
        let mut requests = Accepting {
            gateway: self,
            now,
            started: Vec::new(),
        };
        let assigned = Round::new(&self.queue, openings, &mut requests).run(&[]);
        let started = requests.started;

        self.queue.record_round(&assigned, now);
        self.queue.skip_idle_peers(&assigned, now.instant);
        self.queue.assert_invariants();
        started
            .into_iter()
            .map(|id| self.queue.remove(id))
            .collect()
    }
}

/// Three gateways' queues for one pool. Requests are identified by their order of arrival.
struct Mesh {
    gateways: [Gateway; 3],
    elapsed: Duration,
    arrived: Vec<Ticket>,
    served: Vec<Ticket>,
}

/// Returns the usage of a key or a tenant after these tickets were served.
fn usage(served: &[Ticket], id: u64) -> f64 {
    let own = served
        .iter()
        .filter(|ticket| [ticket.key, ticket.tenant].contains(&id));
    (100 * own.count() as u64 * (100 + id % 10)) as f64
}

impl Mesh {
    fn new() -> Self {
        let gateways = [0, 1, 2].map(|seed| Gateway {
            queue: Queue::new(seed),
            ..Gateway::default()
        });
        Self {
            gateways,
            elapsed: Duration::ZERO,
            arrived: Vec::new(),
            served: Vec::new(),
        }
    }

    fn join(&mut self, gateway: usize, new: NewTicket) {
        self.elapsed += Duration::from_millis(1);
        let gateway = &mut self.gateways[gateway];
        let now = gateway.now(self.elapsed);

        self.arrived.push(gateway.queue.push(new, now));
    }

    /// Lets all gateways see the same free capacity at the same time. Returns the requests that start.
    fn offer(&mut self, slots: u32, headroom: &[i64]) -> Vec<usize> {
        self.elapsed += Duration::from_millis(20);

        let mut registers = BTreeMap::new();
        for (id, gateway) in (0..).zip(&mut self.gateways) {
            gateway
                .queue
                .update_virtual_times(|id| usage(&self.served, id), gateway.now(self.elapsed));
            gateway.publish(gateway.now(self.elapsed));
            registers.extend(
                gateway
                    .register
                    .clone()
                    .map(|register| (ReplicaId(id), register)),
            );
        }

        let mut started = Vec::new();
        for (id, gateway) in (0..)
            .zip(&mut self.gateways)
            .filter(|(_, gateway)| !gateway.is_paused)
        {
            let mut peers = registers.clone();
            peers.remove(&ReplicaId(id));

            let now = gateway.now(self.elapsed);
            gateway
                .queue
                .read_peers(&peers, &mut ReuseHorizon::default(), now);
            started.extend(gateway.run_round(slots, headroom, now));
        }

        self.served.extend(&started);
        (0..self.arrived.len())
            .filter(|index| started.contains(&self.arrived[*index]))
            .collect()
    }

    /// Returns the requests in the order in which they get one slot after another.
    fn drain(&mut self) -> Vec<usize> {
        std::iter::from_fn(|| {
            let mut started = self.offer(1, &[0]);
            assert!(started.len() <= 1, "{started:?} got the same slot");
            started.pop()
        })
        .collect()
    }
}

/// Returns the order of admission, and checks that it does not depend on where the requests arrive (I16).
fn admitted(requests: &[(Tenant, i32)]) -> Vec<usize> {
    let orders = [(1, 0), (2, 0), (3, 0), (3, 3_600)].map(|(gateways, ahead_s)| {
        let mut mesh = Mesh::new();
        mesh.gateways[1].clock_ahead = Duration::from_secs(ahead_s);
        for (index, (tenant, priority)) in requests.iter().enumerate() {
            mesh.join(index % gateways, request(*tenant, *priority, 0));
        }
        mesh.drain()
    });
    assert!(orders.iter().all(|order| *order == orders[0]), "{orders:?}");
    orders[0].clone()
}

#[test]
fn urgent_requests_go_first_and_tenants_take_turns() {
    assert_eq!(admitted(&[(A, 0), (A, 5), (A, -1), (A, 0)]), [2, 0, 3, 1]);
    assert_eq!(
        admitted(&[(A, 0), (A, 0), (A, 0), (B, 0), (B, 0)]),
        [0, 3, 1, 4, 2]
    );
}

#[test]
fn a_priority_overtakes_only_tenants_that_could_not_claim_it() {
    assert_eq!(admitted(&[(A, -9), (A, -9), (B, 0), (B, 0)]), [0, 2, 1, 3]);
    assert_eq!(admitted(&[(LOW, -9), (A, -1), (A, -1)]), [1, 2, 0]);
    assert_eq!(admitted(&[(A, 1), (LOW, 0), (LOW, 0)]), [1, 2, 0]);
}

#[test]
fn a_tenant_at_one_gateway_gets_as_many_turns_as_a_tenant_at_all() {
    let mut mesh = Mesh::new();
    (0..90).for_each(|index| mesh.join(index % 3, request(A, 0, 0)));
    (0..30).for_each(|_| mesh.join(0, request(B, 0, 0)));
    assert_eq!(
        mesh.drain()[..40]
            .iter()
            .filter(|index| **index >= 90)
            .count(),
        20
    );
}

#[test]
fn a_refund_moves_a_waiting_tenant_forward() {
    let mut mesh = Mesh::new();
    mesh.join(0, request(A, 0, 0));
    mesh.join(0, request(B, 0, 0));

    let now = mesh.gateways[0].now(mesh.elapsed);
    let queue = &mut mesh.gateways[0].queue;
    let first = [2_000.0, 500.0].map(|usage_of_a| {
        queue.update_virtual_times(|id| if id == A.id { usage_of_a } else { 1_000.0 }, now);
        queue
            .all
            .in_order()
            .next()
            .expect("two tickets are queued")
            .key
    });
    assert_eq!(first, [B.id, A.id]);
}

#[test]
fn skewed_clocks_do_not_inflate_a_waiting_tenants_virtual_time() {
    let mut mesh = Mesh::new();
    mesh.gateways[1].clock_ahead = Duration::from_secs(120);
    (0..3).for_each(|gateway| mesh.join(gateway, request(A, 0, 0)));

    // Each register takes 20 ms to arrive.
    let mut registers = BTreeMap::new();
    for _ in 0..100 {
        mesh.elapsed += Duration::from_millis(20);
        let sent = registers.clone();

        for (id, gateway) in (0..).zip(&mut mesh.gateways) {
            let mut peers = sent.clone();
            peers.remove(&ReplicaId(id));

            let now = gateway.now(mesh.elapsed);
            gateway
                .queue
                .read_peers(&peers, &mut ReuseHorizon::default(), now);
            gateway.publish(now);
            registers.insert(
                ReplicaId(id),
                gateway.register.clone().expect("a queue head"),
            );
        }
    }

    let virtual_time = mesh.gateways[0].queue.all.virtual_time(A.id);
    assert!(
        virtual_time < Some(QueueTime::default() + Duration::from_millis(50)),
        "{virtual_time:?}"
    );
}

#[test]
fn the_queue_follows_a_step_of_mesh_time_only_once_it_is_empty() {
    let mut mesh = Mesh::new();
    let arrival_s = |mesh: &mut Mesh| {
        let gateway = &mut mesh.gateways[0];
        let now = gateway.now(mesh.elapsed);
        let ticket = gateway.queue.push(request(A, 0, 0), now);
        (ticket.id, ticket.since.as_micros() / 1_000_000)
    };
    let (first, first_s) = arrival_s(&mut mesh);

    mesh.gateways[0].clock_ahead = Duration::from_secs(3_600);
    let (second, second_s) = arrival_s(&mut mesh);
    assert_eq!(second_s, first_s);

    mesh.gateways[0].queue.remove(first);
    mesh.gateways[0].queue.remove(second);
    assert_eq!(arrival_s(&mut mesh).1, first_s + 3_600);
}

#[test]
fn gateways_do_not_fill_the_same_headroom() {
    let mut mesh = Mesh::new();
    (0..9).for_each(|index| mesh.join(index % 3, request(A, 0, 100)));
    assert_eq!(mesh.offer(99, &[250, 50, 100]), [0, 1, 2]);
}

#[test]
fn a_large_prompt_earmarks_one_worker_and_does_not_starve() {
    let mut mesh = Mesh::new();
    for tokens in [9_000, 100, 100, 0] {
        mesh.join(0, request(A, 0, tokens));
    }
    assert_eq!(mesh.offer(9, &[5_000, 150]), [1, 3]);

    mesh.elapsed += Duration::from_secs(100);
    assert_eq!(mesh.offer(9, &[0, 0]), [0]);
    assert!(mesh.offer(9, &[0, 0]).is_empty(), "aging is rate limited");
    mesh.elapsed += Duration::from_millis(100);
    assert_eq!(mesh.offer(9, &[0, 0]), [2]);
}

/// I11.
#[test]
fn a_paused_gateway_delays_the_others_for_less_than_two_seconds() {
    let mut mesh = Mesh::new();
    mesh.gateways[0].is_paused = true;
    (0..21).for_each(|index| mesh.join(index / 20, request(A, 0, 100)));

    while mesh.offer(9, &[100]) != [20] {
        assert!(mesh.elapsed < Duration::from_secs(2));
    }
    assert!(mesh.elapsed > Duration::from_secs(1));
}

/// I19.
#[test]
fn a_backlog_does_not_claim_a_worker_that_its_gateway_cannot_reach() {
    let mut mesh = Mesh::new();
    mesh.gateways[0].unreachable = Some(1);
    (0..21).for_each(|index| mesh.join(index / 20, request(A, 0, 100)));
    assert_eq!(mesh.offer(9, &[0, 500]), [20]);
}

#[test]
fn one_retry_within_30_seconds_inherits_the_place_at_any_gateway() {
    for (gateway, after_s, order) in [(0, 0, [2, 1, 3]), (1, 29, [2, 1, 3]), (1, 31, [1, 2, 3])] {
        let mut mesh = Mesh::new();
        let retried = NewTicket {
            fingerprint: 7,
            ..request(A, 0, 0)
        };
        mesh.join(0, retried);
        mesh.join(2, request(A, 0, 0));

        let abandoned = mesh.gateways[0].queue.remove(mesh.arrived[0].id);
        mesh.gateways[0]
            .queue
            .abandon(7, abandoned.since, Instant::ZERO);
        for seconds in [0, 0, after_s] {
            mesh.elapsed += Duration::from_secs(seconds);
            mesh.offer(0, &[0]);
        }

        mesh.join(gateway, retried);
        mesh.offer(0, &[0]);
        mesh.join(2, retried);
        assert_eq!(mesh.drain(), order);

        mesh.offer(0, &[0]);
        assert!(
            mesh.gateways
                .iter()
                .all(|gateway| gateway.register.is_none())
        );
    }
}

#[test]
fn the_expected_wait_follows_the_drain_rate_and_the_fair_order() {
    fn wait(mesh: &Mesh, (tenant, priority): (Tenant, i32), in_flight: u64) -> Option<Duration> {
        mesh.gateways[0].queue.expected_wait(
            tenant,
            priority,
            || in_flight,
            Instant::ZERO + mesh.elapsed,
        )
    }

    let mut mesh = Mesh::new();
    (0..25).for_each(|_| mesh.join(0, request(A, -1, 0)));
    for _ in 0..5 {
        assert_eq!(wait(&mesh, (A, -1), 2), None);
        mesh.offer(1, &[0]);
    }
    assert_eq!(wait(&mesh, (A, -1), 8), None);

    let waits = [(A, -1), (A, -2), (B, 0), (LOW, 0)].map(|request| wait(&mesh, request, 2));
    assert_eq!(waits, [400, 0, 0, 400].map(Duration::from_millis).map(Some));

    mesh.drain();
    mesh.elapsed += Duration::from_secs(61);
    assert_eq!(wait(&mesh, (A, -1), 2), None);
}

#[test]
fn the_largest_head_fits_a_register() {
    let ticket = Ticket {
        priority: i32::MIN,
        since: QueueTime::MIN,
        id: TicketId(u64::MAX),
        tenant: u64::MAX,
        key: u64::MAX,
        priority_min: i32::MIN,
        tokens: u32::MAX,
        target: Target {
            worker: Some(u64::MAX),
            scope: u32::MAX,
            context_tokens: u64::MAX,
        },
    };
    let head = Head {
        tickets: vec![ticket; HEAD_LEN],
        workers: WorkerSet::new((0..100_000).map(|worker| (!worker, worker % 2 == 0))),
        virtual_times: [(u64::MAX, QueueTime::MIN); 2 * HEAD_LEN].into(),
        abandoned: [(u64::MAX, Some(QueueTime::MIN)); HEAD_LEN].into(),
        ..Head::default()
    };

    // The counters and the prefix of the name add less than 64 bytes.
    let bytes = encode(&head).len() + covey_crdt::limits::NAME_BYTES_MAX + 64;
    assert!(bytes <= covey_mesh::limits::REGISTER_BYTES_MAX, "{bytes}");
}

#[test]
fn a_warm_request_gets_a_slot_behind_any_number_of_requests_without_headroom() {
    let mut mesh = Mesh::new();
    (0..500).for_each(|_| mesh.join(0, request(A, 0, 100)));
    mesh.join(0, request(A, 0, 0));
    assert_eq!(mesh.offer(9, &[0]), [500]);
}

/// Found by the swarm: a clone of the gateway repeated its register.
#[test]
fn a_request_stays_in_the_queue_if_a_peer_with_the_same_ticket_leaves() {
    let mut mesh = Mesh::new();
    mesh.join(0, request(A, 0, 0));
    mesh.offer(0, &[0]);

    let gateway = &mut mesh.gateways[0];
    let clone = [(
        ReplicaId(9),
        gateway.register.clone().expect("a request waits"),
    )];
    gateway.queue.read_peers(
        &clone.into(),
        &mut ReuseHorizon::default(),
        gateway.now(mesh.elapsed),
    );
    assert_eq!(mesh.drain(), [0]);
}

#[test]
fn an_adapter_gets_only_the_headroom_of_its_workers_and_blocks_no_others() {
    let mut mesh = Mesh::new();
    for (index, scope) in [1, 1, 1, 0].into_iter().enumerate() {
        let mut new = request(A, 0, 100);
        new.target.scope = scope;
        mesh.join(index % 3, new);
    }
    assert_eq!(mesh.offer(9, &[5_000, 150]), [0, 3]);
}

#[test]
fn named_tenants_take_turns_within_the_share_of_their_key() {
    let mut mesh = Mesh::new();
    (0..60).for_each(|index| mesh.join(index % 3, request(A.named("flood"), 0, 0)));
    (0..20).for_each(|index| mesh.join(index % 3, request(A.named(&index.to_string()), 0, 0)));
    (0..60).for_each(|index| mesh.join(index % 3, request(B, 0, 0)));

    let order = mesh.drain();
    let served = |range: std::ops::Range<usize>| {
        order[..44]
            .iter()
            .filter(|index| range.contains(index))
            .count()
    };
    assert_eq!(
        [served(0..60), served(60..80), served(80..140)],
        [2, 20, 22]
    );
}

#[test]
fn named_tenants_do_not_hide_the_longest_queue_of_a_key() {
    let mut mesh = Mesh::new();
    for tenant in [
        A.named("x"),
        A.named("x"),
        A.named("y"),
        A.named("z"),
        B,
        B,
        B,
    ] {
        mesh.join(0, request(tenant, 0, 0));
    }

    let queue = &mesh.gateways[0].queue;
    assert_eq!(queue.longest_key_queue(), Some((4, A.id)));
    assert_eq!(
        queue.own.longest_tenant_queue(A.id),
        Some((2, mesh.arrived[1]))
    );
}

#[test]
fn a_head_has_the_released_format() {
    crate::tests::register_formats::assert_released_format::<Head>("queue");
}
