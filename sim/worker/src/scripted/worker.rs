//! [`FakeWorker`]: records its requests and responds as scripted. It has its own HTTP/1.1 server, because responses can be
//! invalid.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::recorded::{Recorded, read};
use super::state::{Dialect, State};
use super::step::Step;

type Script = Arc<dyn Fn(&Recorded) -> Vec<Step> + Send + Sync>;

/// A running worker. Dropping it closes its port.
pub struct FakeWorker {
    /// Its HTTP address.
    pub address: SocketAddr,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    state: Mutex<State>,
    /// `None`: the state answers as an engine would.
    script: Mutex<Option<Script>>,
    gate: Semaphore,
}

impl FakeWorker {
    /// Starts a worker that answers probes without describing itself. The script answers all other requests.
    pub async fn start(script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static) -> Self {
        Self::start_at(([127, 0, 0, 1], 0).into(), script).await
    }

    /// Does the same at an address.
    pub async fn start_at(
        address: SocketAddr,
        script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(address).await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let shared = Arc::new(Shared {
            state: Mutex::new(State::new()),
            script: Mutex::new(Some(Arc::new(script))),
            gate: Semaphore::new(0),
        });
        let served = Arc::clone(&shared);
        let task = tokio::spawn(async move {
            loop {
                if let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(serve(Arc::clone(&served), stream));
                }
            }
        });
        Self {
            address,
            shared,
            task,
        }
    }

    /// Starts a worker whose script also answers probes.
    pub async fn for_all_paths(
        script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static,
    ) -> Self {
        let worker = Self::start(script).await;
        worker.state().answers_probes = false;
        worker
    }

    /// Starts an idle vLLM that describes itself, and rejects what vLLM rejects.
    pub async fn serving(model: &'static str) -> Self {
        let worker = Self::start(|_| Vec::new()).await;
        *worker.shared.script.lock() = None;
        worker.state().dialect = Dialect::Vllm;
        worker.state().names = vec![model];
        worker
    }

    /// Starts one such worker for each entry.
    pub async fn fleet(models: &[&'static str]) -> Vec<Self> {
        futures_util::future::join_all(models.iter().map(|model| Self::serving(model))).await
    }

    /// Returns `http://host:port`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns its state, which a test can change at any time.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    /// Returns its requests, without the probes that it has answered itself.
    pub fn requests(&self) -> Vec<Recorded> {
        self.state().requests.clone()
    }

    /// Returns the number of probes of a path.
    pub fn probes(&self, path: &str) -> usize {
        self.state()
            .probes
            .iter()
            .filter(|it| it.path().trim_end_matches('/') == path)
            .count()
    }

    /// Returns the number of connections that were closed before the end of their response.
    pub fn hangups(&self) -> usize {
        self.state().hangups
    }

    /// Ends this many [`Step::Await`].
    pub fn release(&self, steps: usize) {
        self.shared.gate.add_permits(steps);
    }

    /// Replaces the script.
    pub fn answer(&self, script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static) {
        *self.shared.script.lock() = Some(Arc::new(script));
    }
}

impl Drop for FakeWorker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(worker: Arc<Shared>, mut stream: TcpStream) {
    if worker.state.lock().is_stopped {
        std::future::pending::<()>().await;
    }
    let Some(request) = read(&mut stream).await else {
        return;
    };
    // A test can replace the script as soon as it sees the request.
    let script = worker.script.lock().clone();
    let page = worker.state.lock().receive(&request);
    let steps = page.unwrap_or_else(|| match script {
        Some(script) => script(&request),
        None => worker.state.lock().respond(&request),
    });
    play(&worker, &mut stream, steps).await;
    let _ = stream.shutdown().await;
}

async fn play(worker: &Shared, stream: &mut TcpStream, steps: Vec<Step>) {
    for step in steps {
        let alive = match step {
            Step::Send(bytes) => stream.write_all(&bytes).await.is_ok(),
            Step::Await => {
                let mut byte = [0];
                tokio::select! {
                    permit = worker.gate.acquire() => { permit.expect("never closed").forget(); true }
                    read = stream.read(&mut byte) => matches!(read, Ok(1)),
                }
            }
            Step::Forever(bytes) => {
                while stream.write_all(&bytes).await.is_ok() {}
                false
            }
            Step::Echo => {
                let (mut from, mut to) = stream.split();
                let _ = tokio::io::copy(&mut from, &mut to).await;
                false
            }
            Step::Pause(time) => {
                tokio::time::sleep(time).await;
                true
            }
        };
        if !alive {
            worker.state.lock().hangups += 1;
            return;
        }
    }
}
