//! Workers that are found in DNS.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use covey_mesh::input::UNTRACKED;
use parking_lot::Mutex;
use tokio::net::UdpSocket;

use crate::incidents::{only_incident, until_no_incident};
use crate::kit::*;

const A: u16 = 1;
const SRV: u16 = 33;
/// Target of an SRV record whose host was deleted.
const STALE: &[u8] = b"\x05stale\x04test\x00";

/// A DNS server whose SRV records contain the given workers.
pub(crate) struct Dns {
    pub(crate) address: SocketAddr,
    /// `None`: the server does not respond.
    workers: Arc<Mutex<Option<Vec<SocketAddr>>>>,
    srv_queries: Arc<AtomicUsize>,
}

impl Dns {
    pub(crate) async fn start(workers: &[&FakeWorker]) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        let dns = Self {
            address: socket.local_addr().expect("an address"),
            workers: Arc::default(),
            srv_queries: Arc::default(),
        };
        dns.set(Some(workers));
        let workers = Arc::clone(&dns.workers);
        let srv_queries = Arc::clone(&dns.srv_queries);
        tokio::spawn(async move {
            let mut buffer = [0; 1_024];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                let (_, kind) = question(&buffer[..length]);
                srv_queries.fetch_add(usize::from(kind == SRV), Ordering::Relaxed);

                let workers = workers.lock().clone();
                if let Some(workers) = workers {
                    let _ = socket
                        .send_to(&response(&buffer[..length], &workers), from)
                        .await;
                }
            }
        });
        dns
    }

    pub(crate) fn set_addresses(&self, addresses: &[SocketAddr]) {
        *self.workers.lock() = Some(addresses.to_vec());
    }

    /// Waits until the gateway has looked up its service, and then asks again. By then, it has acted on any response.
    async fn until_asked_twice(&self) {
        let queries = || self.srv_queries.load(Ordering::Relaxed);
        let wanted = queries() + 2;
        until("two lookups", || queries() >= wanted).await;
    }

    fn set(&self, workers: Option<&[&FakeWorker]>) {
        let addresses =
            workers.map(|workers| workers.iter().map(|worker| worker.address).collect());
        *self.workers.lock() = addresses;
    }
}

/// Returns the question section of a query, and the record type that it asks for.
fn question(query: &[u8]) -> (&[u8], u16) {
    let name = query[12..]
        .iter()
        .position(|byte| *byte == 0)
        .expect("the end of the name")
        + 1;
    let question = &query[12..12 + name + 4];
    let kind = u16::from_be_bytes([question[name], question[name + 1]]);
    (question, kind)
}

/// Returns the response to a query. One SRV target has no address. All other names have the first worker's IPv4
/// address, or else 127.0.0.1.
fn response(query: &[u8], workers: &[SocketAddr]) -> Vec<u8> {
    let (question, kind) = question(query);
    let host = match workers.first().map(SocketAddr::ip) {
        Some(IpAddr::V4(ip)) => ip.octets(),
        Some(IpAddr::V6(_)) | None => [127, 0, 0, 1],
    };
    let records: Vec<Vec<u8>> = match kind {
        A if !question.starts_with(STALE) => vec![host.to_vec()],
        SRV => {
            let target = b"\x06engine\x04test\x00";
            let record = |worker: &SocketAddr| {
                [&[0, 0, 0, 0][..], &worker.port().to_be_bytes(), target].concat()
            };
            workers
                .iter()
                .map(record)
                .chain([[&[0, 0, 0, 0, 0, 80], STALE].concat()])
                .collect()
        }
        _ => Vec::new(),
    };
    // ID, flags of a response without error, one question, the number of answers.
    let mut out = [
        &query[..2],
        &[0x81, 0x80, 0, 1, 0, records.len() as u8, 0, 0, 0, 0],
        question,
    ]
    .concat();
    for record in records {
        // The name of the question, kind, class, one second, length.
        out.extend([
            0xc0,
            12,
            0,
            kind as u8,
            0,
            1,
            0,
            0,
            0,
            1,
            0,
            record.len() as u8,
        ]);
        out.extend(record);
    }
    out
}

fn urls(gateway: &TestGateway) -> BTreeSet<String> {
    gateway
        .workers()
        .iter()
        .map(|worker| worker.spec().url.clone())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_follow_dns_and_stay_while_it_does_not_respond() {
    let mut workers = Vec::new();
    for _ in 0..4 {
        workers.push(FakeWorker::start(|_| vec![chat_json("hi")]).await);
    }
    let [a, b, c, listed] = &workers[..] else {
        panic!("four workers")
    };
    let dns = Dns::start(&[a, b]).await;
    let server = format!("dns_server = '{}'", dns.address);
    let service = "{ url = 'http://_http._tcp.engines.test', discover = 'srv' }";
    let service = format!("workers = [{{ url = '{}' }}, {service}]", listed.url());
    let gateway = Arc::new(gateway_at(&[], &[&server, &service]).await);
    gateway.ready().await;
    let of = |workers: &[&FakeWorker]| -> BTreeSet<String> {
        workers
            .iter()
            .chain([&listed])
            .map(|worker| worker.url())
            .collect()
    };
    until("the workers are found", || urls(&gateway) == of(&[a, b])).await;
    // Requests are sent all the time.
    let sending = tokio::spawn({
        let gateway = Arc::clone(&gateway);
        async move {
            for nth in 0.. {
                let response = gateway.chat(&chat_body(&format!("{nth}"), false)).await;
                assert_eq!(response.status(), 200, "request {nth}");
            }
        }
    });
    dns.set(Some(&[b, c]));
    until("the new workers are used", || urls(&gateway) == of(&[b, c])).await;
    until("the new worker gets requests", || !c.requests().is_empty()).await;
    until("the replica still has the old worker", || {
        gateway.mesh().status().workers == 4
    })
    .await;
    dns.set(Some(&[]));
    dns.until_asked_twice().await;
    dns.set(None);
    dns.until_asked_twice().await;
    assert_eq!(
        urls(&gateway),
        of(&[b, c]),
        "DNS knows less than the gateway"
    );
    dns.set(Some(&[a]));
    until("DNS responds again", || urls(&gateway) == of(&[a])).await;
    assert!(!sending.is_finished(), "a request failed");
    sending.abort();
}

/// Hazard: without a start time, an engine that DNS has dropped for a moment looks like a new pod at its address.
#[tokio::test(flavor = "multi_thread")]
async fn a_drain_outlasts_a_gap_in_dns_unless_a_new_engine_has_the_address() {
    let workers = FakeWorker::fleet(&[MODEL; 2]).await;
    let [pod, other] = &workers[..] else {
        panic!("two workers")
    };
    pod.state().start_time = "";
    let dns = Dns::start(&[pod, other]).await;
    let server = format!("dns_server = '{}'", dns.address);
    let service = "workers = [{ url = 'http://_http._tcp.engines.test', discover = 'srv' }]";

    let mesh = Mesh::new().unwrap();
    let bystander = gateway(&[other], &[&mesh.add_member("bystander")]).await;
    let settings = [&mesh.add_member("witness"), &server, service, FAST_PROBES];
    let witness = Process::at(&[], &settings).await;
    let id = covey::WorkerSpec::parse(&pod.url()).unwrap().id;
    let link = bystander.router().link();
    until("the pod has a record", || link.incarnation(&id).counter > 0).await;
    assert_eq!(link.incarnation(&id).boot_id.as_str(), UNTRACKED);

    let drain = ["workers", "drain", id.name(), "--admin", &witness.admin];
    assert_eq!(output_of(&mut covey(&drain)).0, Some(0));
    until("the drain is replicated", || link.drain(&id).is_some()).await;

    let gaps = || witness.child.log().matches("changed workers=1 ").count();
    let scrapes = || {
        let state = pod.state();
        let paths = state.probes.iter().map(|probe| probe.path());
        paths.filter(|path| path.starts_with("/metrics")).count()
    };

    // The new engine has not created its token counters yet.
    for (dialect, is_same_engine) in [(Dialect::Vllm, true), (Dialect::Plain, false)] {
        let gaps_before = gaps();
        dns.set(Some(&[other]));
        until("the pod is unlisted", || gaps() > gaps_before).await;

        pod.state().dialect = dialect;
        let scrapes_before = scrapes();
        dns.set(Some(&[pod, other]));
        until("the pod is scraped again", || {
            scrapes() > scrapes_before + 4
        })
        .await;
        if is_same_engine {
            assert!(link.drain(&id).is_some());
        }
    }
    until("the new engine has no drain", || link.drain(&id).is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_lookup_is_an_incident_until_one_succeeds() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let dns = Dns::start(&[&worker]).await;
    let server = format!("dns_server = '{}'", dns.address);
    let service = "workers = [{ url = 'http://_http._tcp.engines.test', discover = 'srv' }]";
    let gateway = gateway_at(&[], &[&server, service]).await;
    gateway.ready().await;
    dns.set(Some(&[]));
    let what = only_incident(&gateway, "discovery_failed").await.summary;
    assert!(
        what.contains("engines.test") && what.contains("no addresses"),
        "{what}"
    );
    dns.set(Some(&[&worker]));
    until_no_incident(&gateway).await;
}

/// Hazard: after a reload, the gateway has no workers until the first lookup of a new service ends.
#[tokio::test(flavor = "multi_thread")]
async fn workers_stay_after_a_reload_until_the_new_service_is_found() {
    let old = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let new = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let dns = Dns::start(&[&old]).await;
    let server = format!("dns_server = '{}'", dns.address);
    let gateway = gateway_at(
        &[],
        &[
            &server,
            "workers = [{ url = 'http://_http._tcp.old.test', discover = 'srv' }]",
        ],
    )
    .await;
    gateway.ready().await;
    dns.set(Some(&[]));
    let file = gateway.dir.path().join("covey.toml");
    let text = std::fs::read_to_string(&file).expect("it is there");
    std::fs::write(&file, text.replace("old.test", "new.test")).expect("written");
    assert_eq!(status_of(gateway.admin_post("/reload")).await, 200);
    dns.until_asked_twice().await;
    assert_eq!(urls(&gateway), [old.url()].into());
    dns.set(Some(&[&new]));
    until("the new service is used", || {
        urls(&gateway) == [new.url()].into()
    })
    .await;
}
