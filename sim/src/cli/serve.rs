//! `covey-sim serve`: shows a simulated run or a recording of real gateways on the dashboard's page.
//!
//! Not here: the page and its routes (`covey_gateway::dashboard`), recording runs (`history`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use covey_gateway::dashboard::{History, Info, is_built, router};
use covey_gateway::status::{MeshSnapshot, SCHEMA, VERSION};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::net::TcpListener;

use crate::check::invariants::Violation;
use crate::cli::history::{SNAPSHOTS_MAX, record_history};
use crate::cli::{HistoryArgs, PlanArgs};
use crate::cluster::Outcome;
use crate::engine::http::asked_to_stop;

/// Largest size of a recording in bytes. The page loads it completely.
const RECORDING_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Arguments of `covey-sim serve`.
#[derive(Args, Debug)]
pub struct ServeArgs {
    #[command(flatten)]
    plan: PlanArgs,
    #[command(flatten)]
    history: HistoryArgs,
    /// Show this recording instead of a run: snapshots from `curl HOST:9080/api/recording` or `covey-sim run --snapshots`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "plan", "scenario", "mutant"])]
    recording: Option<PathBuf>,
    /// Address of the page; port 0 selects a free port
    #[arg(
        long,
        value_name = "ADDR:PORT",
        default_value = "127.0.0.1:7090",
        env = "COVEY_SIM_SERVE_LISTEN"
    )]
    listen: SocketAddr,
}

/// Recorded snapshots with a title.
struct Recording {
    label: String,
    lines: Vec<u8>,
    last: Option<MeshSnapshot>,
    snapshots: usize,
}

/// Serves the page until the process receives a signal to stop.
///
/// # Errors
/// If the plan or the recording cannot be read, or the address cannot be used.
pub async fn run(args: &ServeArgs) -> Result<ExitCode, String> {
    let listener = TcpListener::bind(args.listen).await.map_err(|error| {
        format!(
            "--listen {}: {error}; use another port, or 0 for a free one",
            args.listen
        )
    })?;
    let recording = match &args.recording {
        Some(path) => read(path)?,
        None => simulate(args)?,
    };
    let address = listener.local_addr().map_err(|error| error.to_string())?;
    print(&format!(
        "{}, {} snapshots: http://{address}/  (Ctrl-C stops)\n",
        recording.label, recording.snapshots
    ));
    if !is_built() {
        print(
            "This build contains only the plain page. For the full page, install npm, run `make dashboard` and build again.\n",
        );
    }
    let history = Arc::new(History::default());
    if let Some(last) = recording.last {
        history.push(last);
    }
    let info = Info {
        mode: "playback".to_owned(),
        label: recording.label,
        package_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let routes = router(info, Arc::clone(&history), Some(recording.lines.into()));
    let stopped = async move {
        asked_to_stop().await;
        history.close();
    };
    axum::serve(listener, routes)
        .with_graceful_shutdown(stopped)
        .await
        .map_err(|error| format!("serving ended: {error}"))?;
    Ok(ExitCode::SUCCESS)
}

/// Prints a text. A closed pipe is not an error.
fn print(text: &str) {
    use std::io::Write as _;
    let mut out = std::io::stdout();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

fn simulate(args: &ServeArgs) -> Result<Recording, String> {
    let plan = args.plan.plan()?;
    let (every_ms, viewer) = args.history.check(&plan)?;
    let mut recording = Recording {
        label: args.plan.title(),
        lines: Vec::new(),
        last: None,
        snapshots: 0,
    };
    let style = ProgressStyle::with_template("simulating {msg}: {pos} snapshots, {elapsed}")
        .expect("a good template");
    let bar = ProgressBar::new_spinner()
        .with_style(style)
        .with_message(recording.label.clone());
    let outcome = record_history(&plan, every_ms, viewer, |snapshot| {
        recording.add(snapshot);
        bar.inc(1);
        recording.lines.len() as u64 <= RECORDING_BYTES_MAX
    });
    bar.finish_and_clear();
    print(&describe(&outcome, &recording));
    Ok(recording)
}

/// Describes the result of the run in one line.
fn describe(outcome: &Outcome, recording: &Recording) -> String {
    let mut text = match (outcome.violations.first(), outcome.converged_ms) {
        (Some(Violation { invariant, what }), _) => {
            format!("VIOLATION {invariant}: {what}; the recording ends there\n")
        }
        (None, Some(ms)) => {
            format!("all replicas are clean and equal {ms} virtual ms after the last fault\n")
        }
        (None, None) => "no violation until the end of the run\n".to_owned(),
    };
    if recording.snapshots >= SNAPSHOTS_MAX || recording.lines.len() as u64 > RECORDING_BYTES_MAX {
        text.push_str("the recording ends before the run: use a larger --every\n");
    }
    text
}

impl Recording {
    fn add(&mut self, snapshot: MeshSnapshot) {
        serde_json::to_writer(&mut self.lines, &snapshot).expect("plain data into memory");
        self.lines.push(b'\n');
        self.snapshots += 1;
        self.last = Some(snapshot);
    }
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
    let mut recording = Recording {
        label,
        lines: Vec::new(),
        last: None,
        snapshots: 0,
    };
    let lines: Vec<&str> = text.lines().collect();
    for (nth, line) in lines.iter().enumerate() {
        if line.trim().is_empty() {
            continue;
        }
        match serde_json::from_str::<MeshSnapshot>(line) {
            Ok(snapshot) if snapshot.schema == SCHEMA && snapshot.version <= VERSION => {
                recording.add(snapshot)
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
