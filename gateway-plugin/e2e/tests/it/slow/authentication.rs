//! Authentication fails closed, and the procedures of `mesh-mode.md` add and remove API keys without an outage.
//!
//! The check applies only to gateways that listen beyond loopback, so each test runs in its own network namespace.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use covey_status::IncidentKind;
use covey_testbed::launch::{Gateway, Settings};
use futures_util::future::join_all;
use parking_lot::Mutex;
use reqwest::RequestBuilder;
use tokio::task::JoinHandle;

use crate::kit::*;

const KEY: &str = "key-of-the-team-0123456789";
const KEYS: &str = "keys = [{ name = 'team', file = 'team.key' }]";
const OPT_OUT: &str = "allow_unauthenticated = true";
/// This variable is set once a test runs in its namespace.
const ISOLATED: &str = "COVEY_TEST_ISOLATED";

/// Runs the calling test again in a network namespace that has only a loopback interface, and there runs `test`.
fn isolated(test: impl AsyncFnOnce(Zone)) {
    if std::env::var_os(ISOLATED).is_some() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        return runtime.block_on(async { test(Zone::new().await).await });
    }

    // Other users than root need a user namespace to create one.
    let can_create = |flags: &&[&str]| {
        let output = Command::new("unshare").args(*flags).arg("true").output();
        output.is_ok_and(|output| output.status.success())
    };
    let choices: [&[&str]; 2] = [&["--net"], &["--net", "--map-root-user"]];
    let flags = choices.into_iter().find(can_create);

    let mut command = Command::new("unshare");
    command
        .args(flags.expect("`unshare --net` should work"))
        .args(["sh", "-c", r#"ip link set lo up && exec "$0" --exact "$1""#])
        .arg(std::env::current_exe().unwrap())
        .arg(std::thread::current().name().expect("the test's name"))
        .env(ISOLATED, "1");
    let (code, stdout, stderr) = output_of(&mut command);
    assert!(
        code == Some(0) && stdout.contains("1 passed"),
        "{stdout}{stderr}"
    );
}

/// A worker, and the mesh of the gateways in front of it.
struct Zone {
    worker: FakeWorker,
    mesh: Mesh,
}

impl Zone {
    async fn new() -> Self {
        Self {
            worker: FakeWorker::start(|_| vec![chat_json("hi")]).await,
            mesh: Mesh::new().unwrap(),
        }
    }

    /// Returns the settings of a new member. The first member has no seeds, and is the seed of the others.
    fn member(&self, name: &str) -> Settings {
        Process::settings("gateway", &[self.worker.url()]).with(&[&self.mesh.add_member(name)])
    }
}

/// Starts a gateway that listens on all interfaces, and waits only until its port is open.
async fn start(member: &Settings, extra: &[&str]) -> Process {
    let dir = tempfile::tempdir().unwrap();
    write_private(&dir.path().join("team.key"), KEY).unwrap();
    let listen = free_address().unwrap();
    let admin = free_address().unwrap();
    let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, listen.port()));

    let mut command = covey(&[]);
    command.args(member.clone().with(extra).write(dir.path()).unwrap());
    command.arg(format!("--listen={wildcard}"));
    command.arg(format!("--admin-listen={admin}"));
    let child = Child::start("covey", command, dir).unwrap();

    until("the port is open", || {
        std::net::TcpStream::connect(listen).is_ok()
    })
    .await;
    Process::from(Gateway {
        child,
        listen,
        admin,
    })
}

async fn start_ready(member: &Settings, extra: &[&str]) -> Process {
    let mut gateway = start(member, extra).await;
    gateway.listening().await;
    gateway.started().await;
    gateway
}

/// Rewrites the configuration file and reloads it. Returns the status and the body of the response.
async fn reload(gateway: &Process, member: &Settings, extra: &[&str]) -> (u16, String) {
    let settings = member.clone().with(extra);
    settings.write(&gateway.child.path("")).unwrap();
    text_of(gateway.admin_post("/reload")).await
}

fn request(gateway: &Api) -> RequestBuilder {
    gateway.post(CHAT).json(&chat_body("x", false))
}

async fn assert_refused(request: RequestBuilder) {
    let (status, error) = error_of(response_of(request).await).await;
    assert_eq!(status, 503, "{error}");
    assert_eq!(error["code"], "keys_missing");
}

async fn until_closed(gateway: &Process) {
    let is_closed = |page: &str| page.contains("--allow-unauthenticated");
    gateway.until_page("/readyz", is_closed).await;
    assert_refused(request(gateway)).await;
}

/// Waits until the only incident is `keys_missing`, with these words in its summary. Returns the gateways it names.
async fn until_incident(gateway: &Process, words: &str) -> String {
    let read = async || report(gateway).1.assessment.incidents;
    let incidents = until_read(words, read, |incidents| {
        matches!(&incidents[..], [only] if only.kind == "keys_missing" && only.summary.contains(words))
    })
    .await;
    incidents[0].location.clone()
}

#[test]
fn a_gateway_that_joins_without_the_keys_serves_nobody_and_says_why() {
    isolated(async |zone| {
        let keyed = start_ready(&zone.member("keyed"), &[KEYS]).await;
        assert!(keyed.child.log().contains("authentication on"));

        // These requests arrive while the gateway is joining.
        let member = zone.member("keyless");
        let keyless = start(&member, &[]).await;
        let get = |path| keyless.client.get(keyless.url(path));
        let handshake = get("/v1/realtime")
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        let requests = [
            request(&keyless),
            request(&keyless).bearer_auth(KEY),
            get("/v1/models"),
            get("/v1/responses/resp_1"),
            handshake,
        ];
        join_all(requests.map(assert_refused)).await;

        assert_eq!(status_of(get("/readyz")).await, 503);
        assert_eq!(status_of(get("/healthz")).await, 200);
        assert_eq!(until_incident(&keyed, "serves nobody").await, "keyless");
        let (code, diagnosis, _) = output_of(&mut covey(&["doctor", "--admin", &keyed.admin]));
        assert!(code == Some(1) && diagnosis.contains("allow_unauthenticated"));
        let log = keyless.child.log();
        assert!(log.contains("authentication off") && log.contains("serving nobody"));

        // Neither the end of the last gateway with keys nor an unrelated reload opens the gateway.
        keyed.stop().await;
        until("the peer has left", || {
            report(&keyless).1.status.peers[0].left
        })
        .await;
        assert_eq!(reload(&keyless, &member, &[]).await.0, 200);
        until_closed(&keyless).await;
        assert!(zone.worker.requests().is_empty());

        assert_eq!(reload(&keyless, &member, &[KEYS]).await.0, 200);
        assert_eq!(status_of(request(&keyless)).await, 401);
        assert_eq!(status_of(request(&keyless).bearer_auth(KEY)).await, 200);
        keyless.started().await;
    });
}

#[test]
fn opt_outs_loopback_pickers_and_other_zones_are_exempt() {
    isolated(async |zone| {
        let _keyed = start_ready(&zone.member("keyed"), &[KEYS, "zone = 'eu'"]).await;

        let opted_out = start_ready(&zone.member("opted-out"), &["--allow-unauthenticated"]).await;
        let abroad = start_ready(&zone.member("abroad"), &["zone = 'us'"]).await;
        let sidecar = Process::launch(covey(&[]), &zone.member("sidecar")).await;
        sidecar.started().await;
        for gateway in [opted_out, abroad, sidecar] {
            gateway.ask("x").await;
        }

        let picker = Process::settings("picker", &[zone.worker.url()]);
        start_ready(&picker, &[&zone.mesh.add_member("picker")]).await;
    });
}

#[test]
fn a_gateway_whose_seed_is_down_serves_until_it_meets_the_keys() {
    isolated(async |zone| {
        let seed = zone.member("seed");
        let keyless = start(&zone.member("keyless"), &[]).await;
        // The request waits for the decision instead of failing.
        keyless.ask("x").await;
        keyless.started().await;

        zone.worker.set_script(|_| {
            let accepted = "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n\r\n";
            vec![raw(accepted), Step::Echo]
        });
        let handshake = keyless
            .client
            .get(keyless.url("/v1/realtime"))
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        let mut session = response_of(handshake).await.upgrade().await.unwrap();

        let _seed = start_ready(&seed, &[KEYS]).await;
        until_closed(&keyless).await;
        let first_byte = tokio::io::AsyncReadExt::read_u8(&mut session);
        let first_byte = tokio::time::timeout(TIMEOUT, first_byte).await.unwrap();
        assert_eq!(first_byte.unwrap(), 0x88, "a Close frame");
    });
}

#[test]
fn a_seed_that_restarts_without_its_keys_is_closed_by_the_peers_that_dial_it() {
    isolated(async |zone| {
        let member = zone.member("seed");
        let seed = start_ready(&member, &[KEYS]).await;
        let peer = start_ready(&zone.member("peer"), &[KEYS]).await;
        until_converged(&[&seed, &peer]).await;

        seed.stop().await;
        // The peer's next dial may come after the seed has stopped waiting for one.
        let seed = start(&member, &[]).await;
        until_closed(&seed).await;
    });
}

/// A client with a key that keeps sending requests to all listed gateways, and never retries.
struct Traffic {
    gateways: Arc<Mutex<Vec<Api>>>,
    rounds: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl Traffic {
    fn start(gateways: &[&Api]) -> Self {
        let gateways = Arc::new(Mutex::new(Vec::from_iter(
            gateways.iter().copied().cloned(),
        )));
        let rounds = Arc::new(AtomicUsize::new(0));

        let task = tokio::spawn({
            let gateways = Arc::clone(&gateways);
            let rounds = Arc::clone(&rounds);
            async move {
                loop {
                    let listed = gateways.lock().clone();
                    for gateway in listed {
                        let (status, body) = text_of(request(&gateway).bearer_auth(KEY)).await;
                        assert_eq!(status, 200, "{body}");
                        let (status, body) = gateway.get("/readyz").await;
                        assert_eq!(status, 200, "{body}");
                    }
                    rounds.fetch_add(1, Ordering::Relaxed);
                    pace(std::time::Duration::from_millis(10)).await;
                }
            }
        });
        Self {
            gateways,
            rounds,
            task,
        }
    }

    /// Waits for a whole round of successful requests that starts after this call.
    async fn advance(&self) {
        let wanted = self.rounds.load(Ordering::Relaxed) + 2;
        until("requests succeed", || {
            assert!(!self.task.is_finished(), "a request has failed");
            self.rounds.load(Ordering::Relaxed) >= wanted
        })
        .await;
    }

    /// Moves the traffic to a new gateway and stops the old one, as a rolling update does.
    async fn replace(&self, old: Process, new: &Api) {
        self.gateways.lock().push(new.clone());
        self.gateways.lock().retain(|api| api.listen != old.listen);
        self.advance().await;
        old.stop().await;
    }
}

#[test]
fn keys_are_introduced_and_removed_gateway_by_gateway_without_a_failed_request() {
    isolated(async |zone| {
        let first_member = zone.member("first");
        let last_member = zone.member("last");
        let first = start(&first_member, &[]).await;
        let last = start_ready(&last_member, &[]).await;
        let old_pod = start_ready(&zone.member("old-pod"), &[]).await;
        first.started().await;
        let traffic = Traffic::start(&[&first, &last, &old_pod]);

        // The keys arrive both with a new gateway and by reload.
        let keyed_pod = start_ready(&zone.member("keyed-pod"), &[KEYS]).await;
        traffic.replace(old_pod, &keyed_pod).await;
        assert_eq!(reload(&first, &first_member, &[KEYS]).await.0, 200);
        until_read(
            "only one gateway lacks keys",
            async || until_incident(&first, "still serves anyone").await,
            |location| location == "last",
        )
        .await;
        traffic.advance().await;
        assert_eq!(reload(&last, &last_member, &[KEYS]).await.0, 200);
        for gateway in [&first, &last, &keyed_pod] {
            assert_eq!(status_of(request(gateway)).await, 401);
        }

        // Removing them takes the opt-out.
        let (status, error) = reload(&first, &first_member, &[]).await;
        assert!(status != 200 && error.contains("allow_unauthenticated"));
        assert_eq!(status_of(request(&first)).await, 401);

        let open_pod = start_ready(&zone.member("open-pod"), &[OPT_OUT]).await;
        traffic.replace(keyed_pod, &open_pod).await;
        for (gateway, member) in [(&first, &first_member), (&last, &last_member)] {
            assert_eq!(reload(gateway, member, &[OPT_OUT]).await.0, 200);
            gateway.ask("x").await;
            traffic.advance().await;
        }

        // Once the peers have reported that their keys are gone, the opt-out can go too.
        let read = async || reload(&first, &first_member, &[]).await;
        until_read("the reload succeeds", read, |(status, _)| *status == 200).await;
        first.ask("x").await;
        until("the incident ends", || {
            !has_incident(&first, IncidentKind::KeysMissing)
        })
        .await;
        traffic.advance().await;
        traffic.task.abort();
    });
}
