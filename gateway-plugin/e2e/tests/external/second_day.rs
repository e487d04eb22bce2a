//! Three gateways behind HAProxy serve two tenants, while an operator changes everything that needs no restart.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use covey_testbed::launch::Settings;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::kit::*;

const TENANTS: [&str; 2] = ["product", "research"];

fn key(owner: &str, generation: &str) -> String {
    format!("{owner}-{generation}-0123456789abcdef")
}

/// Clients that never retry. Each request opens a new connection, and so sees the current certificate.
struct Traffic {
    generation: Mutex<&'static str>,
    served: AtomicUsize,
    failures: Mutex<Vec<String>>,
    is_stopping: AtomicBool,
}

impl Traffic {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            generation: Mutex::new("old"),
            served: AtomicUsize::new(0),
            failures: Mutex::default(),
            is_stopping: AtomicBool::new(false),
        })
    }

    async fn run(self: Arc<Self>, http: reqwest::Client, url: String, tenant: &str) {
        for number in (0..).take_while(|_| !self.is_stopping.load(Ordering::Relaxed)) {
            let key = key(tenant, *self.generation.lock());
            let request = http
                .post(&url)
                .bearer_auth(key)
                .json(&chat(MODEL, number % 50, 100));
            match async { request.send().await?.error_for_status()?.text().await }.await {
                Ok(_) => _ = self.served.fetch_add(1, Ordering::Relaxed),
                Err(error) => self.failures.lock().push(format!("{tenant}: {error:?}")),
            }
        }
    }

    async fn advance(&self) {
        let wanted = self.served.load(Ordering::Relaxed) + 60;
        until("requests succeed", || {
            self.served.load(Ordering::Relaxed) >= wanted
        })
        .await;
    }
}

fn https_client(certificates: &[&rcgen::Certificate]) -> reqwest::Client {
    let roots = certificates
        .iter()
        .map(|it| reqwest::Certificate::from_der(it.der()).unwrap());
    let builder = covey_testbed::launch::http().tls_certs_only(roots);
    builder.pool_max_idle_per_host(0).build().unwrap()
}

fn start_haproxy(front: SocketAddr, gateways: &[Process], metrics: &[SocketAddr]) -> Child {
    let mut text = format!(
        "defaults\n mode tcp\n timeout connect 10s\n timeout client 1m\n timeout server 1m\n\
         listen covey\n bind {front}\n option httpchk GET /readyz\n"
    );
    for (nth, (gateway, metrics)) in gateways.iter().zip(metrics).enumerate() {
        text += &format!(
            " server g{nth} {} check port {}\n",
            gateway.listen,
            metrics.port()
        );
    }

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("haproxy.cfg");
    std::fs::write(&file, text).unwrap();
    let mut command = Command::new(crate::tool("haproxy").join("bin/haproxy"));
    command.arg("-f").arg(file);
    Child::start("haproxy", command, dir).unwrap()
}

/// Replaces a file, and waits until all gateways have applied it.
async fn replace_everywhere(gateways: &[Process], path: &Path, text: &str) {
    let changes = |gateway: &Process| {
        gateway
            .child
            .log()
            .matches("the credential files have changed")
            .count()
    };
    let before: Vec<_> = gateways.iter().map(changes).collect();
    replace_file(path, text);
    until("the file is applied", || {
        gateways
            .iter()
            .zip(&before)
            .all(|(gateway, before)| changes(gateway) > *before)
    })
    .await;
}

async fn rotate_mesh_secret(gateways: &[Process], mesh: &Mesh) {
    for step in ["accept", "present", "revoke"] {
        let before = report(&gateways[0]).1.rollout.secrets;
        let (code, out, err) = output_of(covey(&["rotate-secret", step]).arg(mesh.secret_file()));
        assert_eq!(code, Some(0), "{out}{err}");
        let secrets = async || report(&gateways[0]).1.rollout.secrets;
        until_read(step, secrets, |now| {
            now.len() == 1 && now.keys().ne(before.keys())
        })
        .await;
    }
}

/// Rotates the credentials in `dir`. Keys and tokens overlap, and the certificate arrives before its private key.
async fn rotate_files(
    gateways: &[Process],
    dir: &Path,
    traffic: &Traffic,
    new_tls: &rcgen::CertifiedKey<rcgen::KeyPair>,
) {
    let file = |name: &str| dir.join(name);
    for owner in TENANTS.into_iter().chain(["admin"]) {
        replace_everywhere(
            gateways,
            &file(owner),
            &format!("{}\n{}\n", key(owner, "old"), key(owner, "new")),
        )
        .await;
    }
    *traffic.generation.lock() = "new";
    traffic.advance().await;
    for owner in TENANTS.into_iter().chain(["admin", "worker"]) {
        let text = format!("revoked {}\n{}\n", key(owner, "old"), key(owner, "new"));
        replace_everywhere(gateways, &file(owner), &text).await;
    }
    replace_everywhere(gateways, &file("cert"), &new_tls.cert.pem()).await;
    traffic.advance().await;
    replace_everywhere(gateways, &file("tls"), &new_tls.signing_key.serialize_pem()).await;
}

async fn disable_and_restart(
    gateway: &Process,
    worker: &FakeWorker,
    token: &Path,
    traffic: &Traffic,
) {
    let token_file = format!("--token-file={}", token.display());
    workers_command(gateway, &["disable", "w0", "--wait", &token_file]);
    let accepted = worker.state().accepted;
    worker.state().start_time = "1.9e9";
    until_probed(worker, "/metrics", 4).await;
    traffic.advance().await;
    assert_eq!(worker.state().accepted, accepted);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_and_no_gateway_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| -> PathBuf { dir.path().join(name) };
    let [old_tls, new_tls] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap());
    for owner in TENANTS.into_iter().chain(["admin", "worker"]) {
        replace_file(&file(owner), &key(owner, "old"));
    }
    replace_file(&file("cert"), &old_tls.cert.pem());
    replace_file(&file("tls"), &old_tls.signing_key.serialize_pem());

    // The seed is a fourth gateway, which the load balancer does not use.
    let workers = FakeWorker::fleet(&[MODEL; 3]).await;
    let mesh = Mesh::new().unwrap();
    let keys = TENANTS.map(|name| format!("{{ name = '{name}', file = {:?} }}", file(name)));
    let shared = Process::settings("gateway", &urls(&workers)).with(&[
        &format!("keys = [{}]", keys.join(", ")),
        &format!(
            "admin.token_file = {:?}\nengines.api_key_file = {:?}",
            file("admin"),
            file("worker")
        ),
        &format!(
            "tls = {{ cert_file = {:?}, key_file = {:?} }}",
            file("cert"),
            file("tls")
        ),
    ]);
    let member = |name: &str| -> Settings { shared.clone().with(&[&mesh.add_member(name)]) };
    let seed = Process::launch(covey(&[]), &member("seed")).await;
    let metrics = [(); 3].map(|()| free_address().unwrap());
    let settings = [0, 1, 2].map(|nth| {
        member(&format!("g{nth}")).with(&[&format!("metrics_listen = '{}'", metrics[nth])])
    });
    let mut gateways = Vec::new();
    for settings in &settings {
        gateways.push(Process::launch(covey(&[]), settings).await);
    }
    until_converged(&Vec::from_iter(gateways.iter().chain([&seed]))).await;

    let front = free_address().unwrap();
    let _haproxy = start_haproxy(front, &gateways, &metrics);
    until("HAProxy listens", || {
        std::net::TcpStream::connect(front).is_ok()
    })
    .await;
    let traffic = Traffic::new();
    let mut clients = JoinSet::new();
    let http = https_client(&[&old_tls.cert, &new_tls.cert]);
    let url = format!("https://localhost:{}{CHAT}", front.port());
    for tenant in TENANTS {
        clients.spawn(Arc::clone(&traffic).run(http.clone(), url.clone(), tenant));
    }
    traffic.advance().await;

    rotate_files(&gateways, dir.path(), &traffic, &new_tls).await;
    rotate_mesh_secret(&gateways, &mesh).await;

    let revoked = https_client(&[&new_tls.cert])
        .post(&url)
        .bearer_auth(key("product", "old"));
    assert_eq!(status_of(revoked.json(&chat(MODEL, 0, 1))).await, 401);

    // The seed's host dies, and the log level rises with the same reload that replaces it.
    drop(seed);
    let replacement = member("replacement");
    let new_seeds = Mesh::seeds(&mesh.addresses()[4..]);
    let replacement = Process::launch(covey(&[]), &replacement.with(&[&new_seeds])).await;
    for (gateway, settings) in gateways.iter().zip(settings) {
        settings
            .with(&[&new_seeds, "log.filter = 'debug'"])
            .write(&gateway.child.path(""))
            .unwrap();
        let reply = text_of(
            gateway
                .admin_post("/reload")
                .bearer_auth(key("admin", "new")),
        )
        .await;
        assert_eq!(reply, (200, r#"{"needs_restart":[]}"#.to_owned()));
    }

    disable_and_restart(&gateways[0], &workers[0], &file("admin"), &traffic).await;

    traffic.is_stopping.store(true, Ordering::Relaxed);
    clients.join_all().await;
    assert_eq!(*traffic.failures.lock(), [""; 0]);
    let presented = workers[1]
        .requests()
        .last()
        .unwrap()
        .header("authorization")
        .map(str::to_owned);
    assert_eq!(presented, Some(format!("Bearer {}", key("worker", "new"))));

    until_converged(&Vec::from_iter(gateways.iter().chain([&replacement]))).await;
    for gateway in &mut gateways {
        gateway.child.check().unwrap();
        assert!(
            gateway.child.log().contains("DEBUG")
                && gateway.metric("covey_gateway_tenant_requests_total").await > 0.0
        );
    }
    eprintln!(
        "{} requests, none failed",
        traffic.served.load(Ordering::Relaxed)
    );
}
