//! `covey trace` records live traffic to a file that the simulator can replay.
//!
//! Each gateway streams its finished requests from its admin port, and this command merges the streams. The file always
//! ends with a complete line, whether the recording times out, is interrupted by a signal, or loses its gateways.

mod file;
mod fleet;
mod gateways;
mod report;
mod stream;

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::io::Write as _;
use std::time::{Duration, Instant};

use covey_status::trace::{Header, VERSION};
use futures_util::future::{join_all, try_join_all};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

use self::file::TraceFile;
use self::stream::Stream;
use super::args::TraceArgs;
use super::client::{ToolError, read_token};
use crate::admin::printable::printable;
use crate::clock::unix_ms;

/// How long to wait for in-flight requests when the recording stops.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(60);

/// Records until the `--for` duration elapses or a signal arrives. Returns whether the trace is complete (no dropped
/// requests or lost gateways), and the text to print.
///
/// # Errors
/// Returns [`ToolError`] if a gateway cannot start recording or the file cannot be written.
pub async fn trace(args: &TraceArgs) -> Result<(bool, String), ToolError> {
    let token = read_token(args.token_file.as_deref())?;
    let mut signals = Signals::new()?;
    let gateways = gateways::find(&args.gateways.admin, args.timeout).await?;
    let header = Header {
        version: VERSION,
        block_bytes: gateways.block_bytes,
        started_unix_ms: unix_ms(),
        gateways: gateways
            .list
            .iter()
            .map(|gateway| gateway.name.clone())
            .collect(),
        fleet: Some(gateways.fleet.clone()),
    };

    let started = Instant::now();
    let opening = gateways
        .list
        .iter()
        .enumerate()
        .map(|(index, gateway)| Stream::open(index, gateway, token.as_deref(), started));
    let mut streams = try_join_all(opening).await?;
    let file = RefCell::new(TraceFile::create(&args.file, header, args.model.clone())?);
    announce(args, &gateways);

    // When it is time to stop, ask the gateways to end their streams, and give in-flight requests time to finish.
    let stopped_after = Cell::new(None);
    let recording_ids: Vec<_> = streams.iter().map(Stream::id).collect();
    let stopping = async {
        signals.wait(args.duration).await;
        stopped_after.set(Some(started.elapsed()));
        print_notice("waiting for the requests in flight; press Ctrl-C to skip them");

        let recordings = gateways.list.iter().zip(recording_ids);
        let stops =
            join_all(recordings.map(|(gateway, id)| Stream::stop(gateway, id, token.as_deref())));
        tokio::join!(stops, signals.wait(Some(IN_FLIGHT_WAIT)));
    };

    // Copy until every stream ends, or until `stopping` gives up on the remaining requests.
    let copying = streams
        .iter_mut()
        .map(|stream| stream.copy(&file, &stopped_after));
    tokio::select! {
        copied = try_join_all(copying) => drop(copied?),
        () = stopping => {}
    }

    let summary = report::summary(&streams);
    let is_complete = summary.dropped == 0 && summary.lost.is_empty();
    let totals = file.into_inner().finish(&summary)?;
    let duration = stopped_after.get().unwrap_or_else(|| started.elapsed());
    let text = report::text(&args.file, duration, &totals, &streams);
    Ok((is_complete, text))
}

/// Tells the user that recording has started, and warns about gateways that are not included.
fn announce(args: &TraceArgs, gateways: &gateways::Gateways) {
    if !gateways.missing.is_empty() {
        print_notice(&format!(
            "warning: these gateways in the mesh are not recorded: {}. Add their addresses to --admin, or the trace will miss \
             turns from most conversations",
            printable(&gateways.missing.join(", "))
        ));
    }

    let end = args.duration.map_or_else(
        || "until Ctrl-C".to_owned(),
        |duration| format!("for {}", covey_status::duration::format(duration)),
    );
    let gateways = report::counted(gateways.list.len() as u64, "gateway");
    let file = args.file.display();
    print_notice(&format!("recording {gateways} to {file} {end}"));
}

/// Prints a line to standard error. Unlike `eprintln!`, this does not panic if the pipe is closed.
fn print_notice(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Listens for SIGINT and SIGTERM.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    fn new() -> Result<Self, ToolError> {
        Ok(Self {
            interrupt: Self::listen(SignalKind::interrupt())?,
            terminate: Self::listen(SignalKind::terminate())?,
        })
    }

    fn listen(kind: SignalKind) -> Result<Signal, ToolError> {
        signal(kind).map_err(|error| ToolError(format!("cannot handle signals: {error}")))
    }

    /// Waits until a signal arrives or the optional time limit elapses.
    async fn wait(&mut self, limit: Option<Duration>) {
        let elapsed = async {
            match limit {
                Some(limit) => sleep(limit).await,
                None => pending().await,
            }
        };

        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            () = elapsed => {}
        }
    }
}
