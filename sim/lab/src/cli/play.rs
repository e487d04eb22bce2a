//! `covey-sim play` and `run --watch`: shows a recording of real gateways or a simulated run on the dashboard's page.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use covey_gateway::dashboard::{History, Info, is_built, router};
use covey_status::{MeshSnapshot, SCHEMA, VERSION};
use tokio::net::TcpListener;

use super::history::SNAPSHOTS_MAX;
use super::{hint, print};
use covey_worker::http::shutdown_signal;

/// Largest size of a recording in bytes. The page loads it completely.
const RECORDING_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Arguments of `covey-sim play`.
#[derive(Args, Debug)]
pub struct PlayArgs {
    /// Snapshots of a mesh, from `curl HOST:9080/api/recording`
    #[arg(value_name = "FILE")]
    recording: PathBuf,
    #[command(flatten)]
    listen: ListenArgs,
}

/// The address of the dashboard.
#[derive(Args, Debug)]
pub(super) struct ListenArgs {
    /// Address of the dashboard; port 0 selects a free port
    #[arg(
        long,
        value_name = "ADDR:PORT",
        default_value = "127.0.0.1:7090",
        env = "COVEY_SIM_LISTEN"
    )]
    listen: SocketAddr,
}

impl ListenArgs {
    pub(super) async fn bind(&self) -> Result<TcpListener, String> {
        let bound = TcpListener::bind(self.listen).await;
        bound.map_err(|error| {
            format!(
                "--listen {}: {error}; use another port, or 0 for a free one",
                self.listen
            )
        })
    }
}

/// Recorded snapshots with a title.
pub(super) struct Recording {
    label: String,
    lines: Vec<u8>,
    last: Option<MeshSnapshot>,
    snapshots: usize,
}

impl Recording {
    pub(super) const fn new(label: String) -> Self {
        Self {
            label,
            lines: Vec::new(),
            last: None,
            snapshots: 0,
        }
    }

    /// Appends a snapshot. Returns whether there is space for more.
    pub(super) fn add(&mut self, snapshot: MeshSnapshot) -> bool {
        serde_json::to_writer(&mut self.lines, &snapshot).expect("plain data into memory");
        self.lines.push(b'\n');
        self.snapshots += 1;
        self.last = Some(snapshot);
        !self.is_full()
    }

    const fn is_full(&self) -> bool {
        self.snapshots >= SNAPSHOTS_MAX || self.lines.len() as u64 > RECORDING_BYTES_MAX
    }
}

/// Plays a recording until the process receives a signal to stop.
///
/// # Errors
/// If the recording cannot be read, or the address cannot be used.
pub async fn play(args: &PlayArgs) -> Result<ExitCode, String> {
    let recording = read(&args.recording)?;
    serve(args.listen.bind().await?, recording).await?;
    Ok(ExitCode::SUCCESS)
}

/// Serves the page until the process receives a signal to stop.
pub(super) async fn serve(listener: TcpListener, recording: Recording) -> Result<(), String> {
    let address = listener.local_addr().map_err(|error| error.to_string())?;
    print(&format!(
        "\n{}, {} snapshots: http://{address}/  (Ctrl-C stops)\n",
        recording.label, recording.snapshots
    ));
    if recording.is_full() {
        hint(
            "The recording is full and can end before the run. For a simulated run, use a larger --every.",
        );
    }
    if !is_built() {
        hint(
            "This build does not include the dashboard. To add it, install npm, run `make dashboard` and build again.",
        );
    }
    let history = Arc::new(History::default());
    if let Some(last) = recording.last {
        history.push(last, None);
    }
    let info = Info {
        mode: "playback".to_owned(),
        label: recording.label,
        package_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let routes = router(info, Arc::clone(&history), Some(recording.lines.into()));
    let stopped = async move {
        shutdown_signal().await;
        history.close();
    };
    axum::serve(listener, routes)
        .with_graceful_shutdown(stopped)
        .await
        .map_err(|error| format!("serving ended: {error}"))
}

/// Reads a recording and checks every snapshot.
fn read(path: &Path) -> Result<Recording, String> {
    let name = path.display();
    let unreadable = |error: std::io::Error| format!("recording {name} cannot be read: {error}");
    let bytes = std::fs::metadata(path).map_err(unreadable)?.len();
    if bytes > RECORDING_BYTES_MAX {
        let (is, max) = (bytes >> 20, RECORDING_BYTES_MAX >> 20);
        return Err(format!(
            "recording {name} has {is} MiB, but the page loads at most {max}: remove some lines, each line is one snapshot"
        ));
    }
    let text = std::fs::read_to_string(path).map_err(unreadable)?;
    let label = path.file_name().map_or_else(
        || name.to_string(),
        |file| file.to_string_lossy().into_owned(),
    );
    let mut recording = Recording::new(label);
    let lines: Vec<&str> = text.lines().collect();
    for (nth, line) in lines.iter().enumerate() {
        if line.trim().is_empty() {
            continue;
        }
        match serde_json::from_str::<MeshSnapshot>(line) {
            Ok(snapshot) if snapshot.schema == SCHEMA && snapshot.version <= VERSION => {
                recording.add(snapshot);
            }
            Ok(snapshot) => {
                let (schema, version) = (snapshot.schema, snapshot.version);
                return Err(format!(
                    "recording {name}, line {}: {schema:?} version {version}, supported is {SCHEMA:?} up to {VERSION}",
                    nth + 1
                ));
            }
            // A recorder that was killed leaves an incomplete last line.
            Err(_) if nth + 1 == lines.len() && recording.snapshots > 0 => {}
            Err(error) => {
                return Err(format!(
                    "recording {name}, line {}: not a snapshot: {error}",
                    nth + 1
                ));
            }
        }
    }
    if recording.snapshots == 0 {
        return Err(format!(
            "recording {name} has no snapshots; `curl HOST:9080/api/recording > FILE` saves the recording of a gateway"
        ));
    }
    Ok(recording)
}
