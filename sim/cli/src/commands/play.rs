//! Serves the dashboard in playback mode, for `covey-sim play` and `covey-sim run --watch`.
//!
//! A recording is a sequence of snapshots in JSON Lines format. Each snapshot shows all gateways and workers at one
//! moment, and comes either from real gateways or from a simulation.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use covey_dashboard::{History, Info, router};
use covey_status::MeshSnapshot;
use covey_status::recording::{InvalidLine, Line};
use covey_worker::http::shutdown_signal;
use tokio::net::TcpListener;

use super::history::SNAPSHOTS_MAX;
use super::{print, print_stderr};

const MIB: u64 = 1024 * 1024;
/// The size limit for a recording, because the browser loads all of it into memory.
const RECORDING_BYTES_MAX: u64 = 256 * MIB;

/// Arguments for `covey-sim play`.
#[derive(Args, Debug)]
pub struct PlayArgs {
    /// Recording to play, from `curl HOST:9080/api/recording`
    #[arg(value_name = "FILE")]
    recording: PathBuf,
    #[command(flatten)]
    listen: ListenArgs,
}

/// The dashboard's listen address.
#[derive(Args, Debug)]
pub(super) struct ListenArgs {
    /// Dashboard address; port 0 selects a free port
    #[arg(
        long,
        value_name = "ADDR:PORT",
        default_value = "127.0.0.1:7090",
        env = "COVEY_SIM_LISTEN"
    )]
    listen: SocketAddr,
}

impl ListenArgs {
    pub(super) async fn bind(&self) -> Result<TcpListener> {
        let address = self.listen;
        match TcpListener::bind(address).await {
            Ok(listener) => Ok(listener),
            Err(error) => {
                bail!("--listen {address}: {error}; use another port, or 0 for a free one")
            }
        }
    }
}

/// A recording held in memory.
pub(super) struct Recording {
    /// The title shown on the dashboard.
    label: String,
    json_lines: Vec<u8>,
    last_snapshot: Option<MeshSnapshot>,
    snapshot_count: usize,
}

impl Recording {
    pub(super) const fn new(label: String) -> Self {
        Self {
            label,
            json_lines: Vec::new(),
            last_snapshot: None,
            snapshot_count: 0,
        }
    }

    /// Appends a snapshot, and returns whether there is space for more.
    pub(super) fn add(&mut self, snapshot: MeshSnapshot) -> bool {
        self.add_line(Line {
            merged: None,
            snapshot,
        });
        !self.is_full()
    }

    fn add_line(&mut self, line: Line) {
        serde_json::to_writer(&mut self.json_lines, &line)
            .expect("the snapshot should be serializable");
        self.json_lines.push(b'\n');
        self.snapshot_count += 1;
        self.last_snapshot = Some(line.snapshot);
    }

    const fn is_full(&self) -> bool {
        self.snapshot_count >= SNAPSHOTS_MAX || self.json_lines.len() as u64 > RECORDING_BYTES_MAX
    }
}

/// Plays a recording file until the process receives a shutdown signal.
///
/// # Errors
/// Fails if the recording cannot be read or the address cannot be bound.
pub async fn play(args: &PlayArgs) -> Result<ExitCode> {
    let recording = load_recording(&args.recording)?;
    serve(args.listen.bind().await?, recording).await?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the dashboard's URL, and serves the recording there until the process receives a shutdown signal.
pub(super) async fn serve(listener: TcpListener, recording: Recording) -> Result<()> {
    let address = listener.local_addr()?;
    print(&format!(
        "\n{}, {} snapshots: http://{address}/  (press Ctrl-C to stop)\n",
        recording.label, recording.snapshot_count
    ));
    if recording.is_full() {
        print_stderr(
            "The recording is full and may not cover the whole run. For a simulated run, use a larger --every.",
        );
    }

    // The endpoints that normally report live state serve the recording's last snapshot.
    let history = Arc::new(History::default());
    if let Some(snapshot) = recording.last_snapshot {
        history.push(snapshot, None);
    }
    let info = Info {
        mode: "playback".to_owned(),
        label: recording.label,
        package_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let routes = router(
        info,
        Arc::clone(&history),
        Some(recording.json_lines.into()),
    );

    let shutdown = async move {
        shutdown_signal().await;
        // End any open snapshot streams, which would otherwise block the graceful shutdown.
        history.close();
    };
    axum::serve(listener, routes)
        .with_graceful_shutdown(shutdown)
        .await
        .context("the dashboard server failed")
}

/// Reads a recording file with at least one snapshot, and converts older snapshots to the current version.
fn load_recording(path: &Path) -> Result<Recording> {
    let name = path.display();
    let text = read_with_size_limit(path)?;
    let text = text.trim_start_matches('\u{feff}');
    let line_count = text.lines().count();

    let label = path.file_name().unwrap_or(path.as_os_str());
    let mut recording = Recording::new(label.to_string_lossy().into_owned());

    for (number, line) in (1..).zip(text.lines()) {
        if line.trim().is_empty() {
            continue;
        }

        match Line::parse(line) {
            Ok(line) => recording.add_line(line),
            // Tolerate a truncated last line, which an interrupted recorder leaves behind.
            Err(InvalidLine::NotJson) if number == line_count && recording.snapshot_count > 0 => {
                print_stderr(&format!(
                    "The last line of {name} is incomplete or damaged, and was skipped."
                ));
            }
            Err(error) => bail!("recording {name}, line {number}: {error}"),
        }
    }

    if recording.snapshot_count == 0 {
        bail!(
            "recording {name} has no snapshots; save a gateway's recording with `curl HOST:9080/api/recording > FILE`"
        );
    }
    Ok(recording)
}

/// Reads a recording's text, unless the file is larger than [`RECORDING_BYTES_MAX`].
fn read_with_size_limit(path: &Path) -> Result<String> {
    let name = path.display();
    let context = || format!("recording {name} cannot be read");

    let bytes = std::fs::metadata(path).with_context(context)?.len();
    if bytes > RECORDING_BYTES_MAX {
        bail!(
            "recording {name} is {} MiB, but the dashboard loads at most {}: remove some lines (each is one snapshot)",
            bytes / MIB,
            RECORDING_BYTES_MAX / MIB
        );
    }

    std::fs::read_to_string(path).with_context(context)
}
