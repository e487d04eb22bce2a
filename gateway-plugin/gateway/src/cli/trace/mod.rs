//! `covey trace`: records the requests of running gateways in one file, for the simulator.
//!
//! Upholds: the file consists of whole lines after the end of `--for`, after a signal and after the loss of gateways.

mod file;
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

/// Longest wait for the requests that are in flight at the end of a recording.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(60);

/// Records until `--for` has passed or a signal arrives. Returns whether no request was dropped and no gateway was
/// lost, and the text to print.
///
/// # Errors
/// [`ToolError`] if a gateway does not start its recording, or the file cannot be written.
pub async fn trace(args: &TraceArgs) -> Result<(bool, String), ToolError> {
    let token = read_token(args.token_file.as_deref())?;
    let mut signals = Signals::new()?;
    let gateways = gateways::find(&args.gateways.admin, args.timeout).await?;
    let header = Header {
        version: VERSION,
        block_bytes: gateways.block_bytes,
        started_unix_ms: unix_ms(),
        gateways: gateways.list.iter().map(|one| one.name.clone()).collect(),
    };
    let started = Instant::now();
    let opening = (gateways.list.iter().enumerate())
        .map(|(index, gateway)| Stream::open(index, gateway, token.as_deref(), started));
    let mut streams = try_join_all(opening).await?;
    let file = RefCell::new(TraceFile::create(&args.file, header, args.model.clone())?);
    announce(args, &gateways);

    let stopped_after = Cell::new(None);
    let ids: Vec<_> = streams.iter().map(Stream::id).collect();
    let stopping = async {
        signals.wait(args.duration).await;
        stopped_after.set(Some(started.elapsed()));
        hint("waiting for the requests in flight; Ctrl-C skips them");
        let stop = |(gateway, id)| Stream::stop(gateway, id, token.as_deref());
        let stops = join_all(gateways.list.iter().zip(ids).map(stop));
        tokio::join!(stops, signals.wait(Some(IN_FLIGHT_WAIT)));
    };
    let copying = (streams.iter_mut()).map(|stream| stream.copy(&file, &stopped_after));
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

fn announce(args: &TraceArgs, gateways: &gateways::Gateways) {
    if !gateways.missing.is_empty() {
        hint(&format!(
            "warning: these gateways of the mesh are not recorded: {}. Add their addresses to --admin, or the trace lacks turns \
             of most conversations",
            printable(&gateways.missing.join(", "))
        ));
    }
    let end = args.duration.map_or_else(
        || "until Ctrl-C".to_owned(),
        |duration| format!("for {}", humantime::format_duration(duration)),
    );
    let gateways = report::counted(gateways.list.len() as u64, "gateway");
    let file = args.file.display();
    hint(&format!("recording {gateways} to {file} {end}"));
}

/// Prints a line to standard error. If its reader has gone, `eprintln!` would end the recording with a panic.
fn hint(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// SIGINT and SIGTERM.
struct Signals([Signal; 2]);

impl Signals {
    fn new() -> Result<Self, ToolError> {
        let handle = |kind| {
            signal(kind).map_err(|error| ToolError(format!("cannot handle signals: {error}")))
        };
        Ok(Self([
            handle(SignalKind::interrupt())?,
            handle(SignalKind::terminate())?,
        ]))
    }

    /// Waits for a signal, at most for `limit`.
    async fn wait(&mut self, limit: Option<Duration>) {
        let elapsed = async {
            match limit {
                Some(limit) => sleep(limit).await,
                None => pending().await,
            }
        };
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            () = elapsed => {}
        }
    }
}
