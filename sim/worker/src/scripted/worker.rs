//! [`FakeWorker`]: records incoming requests, and responds according to a *script*, a function from a request to a list
//! of [`Step`]s.
//!
//! The worker implements HTTP/1.1 by hand, so that it can send invalid responses. By default, *probes* (a gateway's
//! health checks, metrics scrapes and discovery requests) bypass the script.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::recorded::{Recorded, read_request};
use super::state::{Dialect, State};
use super::step::Step;

type Script = Arc<dyn Fn(&Recorded) -> Vec<Step> + Send + Sync>;

/// A running worker. Dropping it closes its port.
pub struct FakeWorker {
    /// The address that the worker listens on.
    pub address: SocketAddr,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    state: Mutex<State>,
    /// Without a script, [`State`] responds like a real engine.
    script: Mutex<Option<Script>>,
    /// Each permit lets one [`Step::Await`] proceed.
    gate: Semaphore,
}

impl FakeWorker {
    /// Starts a worker on a free port. The worker passes health checks but lists no models, and `script` handles all
    /// requests other than probes.
    pub async fn start(script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static) -> Self {
        Self::start_at(([127, 0, 0, 1], 0).into(), script).await
    }

    /// Like [`Self::start`], but listens on `address`.
    pub async fn start_at(
        address: SocketAddr,
        script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(address)
            .await
            .expect("a loopback port should be free");
        let address = listener
            .local_addr()
            .expect("the listener should have a local address");
        let shared = Arc::new(Shared {
            state: Mutex::new(State::new()),
            script: Mutex::new(Some(Arc::new(script))),
            gate: Semaphore::new(0),
        });

        let task = tokio::spawn(accept_connections(listener, Arc::clone(&shared)));
        Self {
            address,
            shared,
            task,
        }
    }

    /// Starts a worker whose script also handles probes.
    pub async fn for_all_paths(
        script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static,
    ) -> Self {
        let worker = Self::start(script).await;
        worker.state().handles_probes = false;
        worker
    }

    /// Starts a worker that imitates an idle vLLM serving `model`. It rejects unknown models and oversized prompts.
    pub async fn serving(model: &'static str) -> Self {
        let worker = Self::start(|_| Vec::new()).await;
        *worker.shared.script.lock() = None;
        worker.state().dialect = Dialect::Vllm;
        worker.state().names = vec![model];
        worker
    }

    /// Calls [`Self::serving`] for each model.
    pub async fn fleet(models: &[&'static str]) -> Vec<Self> {
        futures_util::future::join_all(models.iter().map(|model| Self::serving(model))).await
    }

    /// Returns `http://host:port`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Locks the worker's state, which a test can change at any time.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    /// Returns the requests received so far, except for probes that bypassed the script.
    pub fn requests(&self) -> Vec<Recorded> {
        self.state().requests.clone()
    }

    /// Returns how often `path` was probed, ignoring trailing slashes.
    pub fn probes(&self, path: &str) -> usize {
        self.state()
            .probes
            .iter()
            .filter(|probe| probe.path().trim_end_matches('/') == path)
            .count()
    }

    /// Returns how many connections the peer closed mid-response.
    pub fn hangups(&self) -> usize {
        self.state().hangups
    }

    /// Lets `steps` current or future [`Step::Await`] steps proceed.
    pub fn release(&self, steps: usize) {
        self.shared.gate.add_permits(steps);
    }

    /// Replaces the script.
    pub fn set_script(&self, script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static) {
        *self.shared.script.lock() = Some(Arc::new(script));
    }
}

impl Drop for FakeWorker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept_connections(listener: TcpListener, worker: Arc<Shared>) {
    loop {
        if let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(Arc::clone(&worker), stream));
        }
    }
}

/// Serves a single request, then closes the connection. A stopped worker leaves the connection hanging instead.
async fn serve(worker: Arc<Shared>, mut stream: TcpStream) {
    if worker.state.lock().is_stopped {
        std::future::pending::<()>().await;
    }
    let Some(request) = read_request(&mut stream).await else {
        return;
    };

    // Fetch the script before recording the request, because the test may replace it as soon as it sees the request.
    let script = worker.script.lock().clone();
    let probe_response = worker.state.lock().receive(&request);
    let steps = match (probe_response, script) {
        (Some(steps), _) => steps,
        (None, Some(script)) => script(&request),
        (None, None) => worker.state.lock().respond(&request),
    };

    for step in steps {
        let is_open = run_step(step, &mut stream, &worker.gate).await;
        if !is_open {
            worker.state.lock().hangups += 1;
            break;
        }
    }
    let _ = stream.shutdown().await;
}

/// Performs one step of a response. Returns `false` if the peer closed the connection.
async fn run_step(step: Step, stream: &mut TcpStream, gate: &Semaphore) -> bool {
    match step {
        Step::Send(bytes) => stream.write_all(&bytes).await.is_ok(),
        Step::Await => {
            let mut byte = [0];
            tokio::select! {
                permit = gate.acquire() => {
                    permit.expect("the semaphore should never be closed").forget();
                    true
                }
                // Reading is how we notice that the peer hung up.
                read = stream.read(&mut byte) => matches!(read, Ok(1)),
            }
        }
        Step::Forever(bytes) => {
            while stream.write_all(&bytes).await.is_ok() {}
            false
        }
        Step::Echo => {
            let (mut reader, mut writer) = stream.split();
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
            false
        }
        Step::Pause(duration) => {
            tokio::time::sleep(duration).await;
            true
        }
    }
}
