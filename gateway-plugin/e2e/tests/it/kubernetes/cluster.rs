//! [`Cluster`]: a scripted API server of Kubernetes, which sends lists and watches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

/// Objects in one page of a list.
const PAGE: usize = 64;

/// The API server.
#[derive(Default)]
pub(super) struct Content {
    pub(super) version: u64,
    /// By kind and name.
    pub(super) objects: BTreeMap<(String, String), Value>,
    events: Vec<(u64, String, Value)>,
    /// Version up to which a watch has sent the events.
    pub(super) sent: u64,
    /// Watches from an earlier version have expired.
    pub(super) oldest: u64,
    /// Versions from which watches started.
    pub(super) watched_from: BTreeSet<u64>,
    /// Whether an expired watch gets the HTTP status 410 instead of an error event.
    pub(super) rejects_expired: bool,
    /// Arrival times of list requests.
    pub(super) lists: Vec<Instant>,
}

pub(super) struct Cluster {
    content: Mutex<Content>,
    /// Number of changes, which wake the watches.
    changed: watch::Sender<u64>,
    /// Watches of an earlier number have ended.
    connection: AtomicU64,
    pub(super) is_down: AtomicBool,
    kubeconfig: tempfile::NamedTempFile,
    pub(super) address: SocketAddr,
    stopping: Notify,
    server: Mutex<Option<JoinHandle<()>>>,
}

impl Cluster {
    pub(super) async fn start() -> Arc<Self> {
        let address = crate::kit::free_address().unwrap();
        let listener = TcpListener::bind(address).await.expect("a free port");
        let server = format!("http://{address}");
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "c",
            "clusters": [{"name": "c", "cluster": {"server": server}}],
            "users": [{"name": "u", "user": {}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": "llm"}}],
        });
        let kubeconfig = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(kubeconfig.path(), config.to_string()).expect("written");
        let cluster = Arc::new(Self {
            content: Mutex::default(),
            changed: watch::Sender::new(0),
            connection: AtomicU64::new(0),
            is_down: AtomicBool::new(false),
            kubeconfig,
            address,
            stopping: Notify::new(),
            server: Mutex::default(),
        });
        cluster.listen(listener);
        cluster
    }

    fn listen(self: &Arc<Self>, listener: TcpListener) {
        let cluster = Arc::clone(self);
        let server = axum::serve(
            listener,
            Router::new().fallback(serve).with_state(Arc::clone(self)),
        );
        let server =
            server.with_graceful_shutdown(async move { cluster.stopping.notified().await });
        *self.server.lock() = Some(tokio::spawn(async move { server.await.expect("no error") }));
    }

    /// Closes the port and all connections.
    pub(super) async fn stop(&self) {
        // A new watch would keep its connection open.
        self.is_down.store(true, Ordering::SeqCst);
        self.stopping.notify_one();
        self.disconnect();
        let server = self.server.lock().take();
        server.expect("it runs").await.expect("no panic");
        assert!(
            TcpStream::connect(self.address).await.is_err(),
            "the port is open"
        );
    }

    /// Opens the port again.
    pub(super) async fn restart(self: &Arc<Self>) {
        self.is_down.store(false, Ordering::SeqCst);
        self.listen(
            TcpListener::bind(self.address)
                .await
                .expect("the port is still free"),
        );
    }

    /// The setting with the address of the server.
    pub(super) fn setting(&self) -> String {
        format!("kubeconfig = '{}'", self.kubeconfig.path().display())
    }

    pub(super) fn content(&self) -> parking_lot::MutexGuard<'_, Content> {
        self.content.lock()
    }

    pub(super) fn event(&self, event: &str, kind: &str, name: &str, mut object: Value) {
        let mut content = self.content();
        content.version += 1;
        let version = content.version;
        object["metadata"]["name"] = json!(name);
        object["metadata"]["resourceVersion"] = json!(version.to_string());
        let key = (kind.to_owned(), name.to_owned());
        if event == "DELETED" {
            content.objects.remove(&key);
        } else if event != "BOOKMARK" {
            content.objects.insert(key, object.clone());
        }
        content.events.push((
            version,
            kind.to_owned(),
            json!({"type": event, "object": object}),
        ));
        self.changed.send_modify(|changes| *changes += 1);
    }

    /// Ends all watches.
    pub(super) fn disconnect(&self) {
        self.connection.fetch_add(1, Ordering::SeqCst);
        self.changed.send_modify(|changes| *changes += 1);
    }

    pub(super) fn pod(&self, nth: u8, is_ready: bool) {
        let status = if is_ready { "True" } else { "False" };
        let status = json!({"podIP": ip(nth), "phase": "Running", "conditions": [{"type": "Ready", "status": status}]});
        self.event(
            "MODIFIED",
            "pods",
            &format!("pod-{nth}"),
            pod(json!({"app": "vllm"}), &status),
        );
    }

    #[cfg(target_os = "linux")]
    pub(super) fn delete_pod(&self, nth: u8) {
        self.event(
            "DELETED",
            "pods",
            &format!("pod-{nth}"),
            pod(json!({"app": "vllm"}), &json!({})),
        );
    }

    pub(super) fn pool(&self, ports: &[u16]) {
        let ports: Vec<_> = ports.iter().map(|port| json!({"number": port})).collect();
        let spec = json!({"selector": {"matchLabels": {"app": "vllm"}}, "targetPorts": ports});
        let pool = json!({"apiVersion": "inference.networking.k8s.io/v1", "kind": "InferencePool", "metadata": {}, "spec": spec});
        self.event("MODIFIED", "inferencepools", "llama", pool);
    }
}

pub(super) fn pod(labels: Value, status: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "llm", "labels": labels}, "status": status})
}

pub(super) fn ip(nth: u8) -> String {
    format!("127.0.1.{nth}")
}

async fn serve(
    State(cluster): State<Arc<Cluster>>,
    uri: Uri,
    Query(query): Query<BTreeMap<String, String>>,
) -> Response {
    if !query.contains_key("watch") {
        cluster.content().lists.push(Instant::now());
    }
    if cluster.is_down.load(Ordering::SeqCst) {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    }
    let path: Vec<_> = uri.path().trim_matches('/').split('/').collect();
    assert!(path.contains(&"llm"), "another namespace: {uri}");
    let kind = path[path.len() - 1].to_owned();
    if let Some(labels) = query.get("labelSelector") {
        assert!(
            ["app=vllm", "kubernetes.io/service-name=vllm"].contains(&labels.as_str()),
            "{labels}"
        );
    }
    if query.contains_key("watch") {
        let from = query["resourceVersion"].parse().expect("a version");
        let oldest = cluster.content().oldest;
        if from < oldest && cluster.content().rejects_expired {
            return (StatusCode::GONE, axum::Json(expired())).into_response();
        }
        return watch(cluster, kind, from);
    }
    let start = query
        .get("continue")
        .map_or(0, |start| start.parse().expect("a token of this server"));
    let content = cluster.content();
    let of_kind = content
        .objects
        .iter()
        .filter(|((other, _), _)| *other == kind);
    let items: Vec<_> = of_kind
        .map(|(_, object)| object)
        .skip(start)
        .take(PAGE)
        .collect();
    let mut metadata = json!({"resourceVersion": content.version.to_string()});
    if items.len() == PAGE {
        metadata["continue"] = json!((start + PAGE).to_string());
    }
    axum::Json(json!({"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": items}))
        .into_response()
}

fn expired() -> Value {
    json!({"apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Failure",
        "message": "too old resource version", "reason": "Expired", "code": 410})
}

fn watch(cluster: Arc<Cluster>, kind: String, from: u64) -> Response {
    let connection = cluster.connection.load(Ordering::SeqCst);
    let changed = cluster.changed.subscribe();
    cluster.content().watched_from.insert(from);
    let events = futures_util::stream::unfold((from, changed), move |(mut seen, mut changed)| {
        let (cluster, kind) = (Arc::clone(&cluster), kind.clone());
        async move {
            loop {
                changed.borrow_and_update();
                if cluster.connection.load(Ordering::SeqCst) != connection {
                    return None;
                }
                let (lines, latest) = {
                    let content = cluster.content();
                    if seen < content.oldest {
                        (
                            format!("{}\n", json!({"type": "ERROR", "object": expired()})),
                            u64::MAX,
                        )
                    } else {
                        let new = content
                            .events
                            .iter()
                            .filter(|(version, of, _)| *version > seen && *of == kind);
                        (
                            new.map(|(_, _, event)| format!("{event}\n")).collect(),
                            content.version,
                        )
                    }
                };
                seen = latest;
                if !lines.is_empty() {
                    cluster.content().sent = latest;
                    return Some((Ok::<_, std::io::Error>(lines), (seen, changed)));
                }
                changed.changed().await.ok()?;
            }
        }
    });
    Body::from_stream(events).into_response()
}
