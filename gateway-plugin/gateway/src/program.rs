//! The `main` function of the `covey` binary. It runs either a server (`gateway`, `picker`) or a one-shot operator
//! command such as `status` or `doctor`.
//!
//! Exit codes follow [`covey_command_line`]. A server that is stopped by a signal exits with 0.

use std::fmt::Display;
use std::io::Write;
use std::process::ExitCode;

use crate::cli::args::{Cli, Command, WorkersCommand};
use crate::cli::gateway::GatewayArgs;
use crate::config::{Config, ConfigError, ConfigSource};
use crate::telemetry::logging;
#[cfg(feature = "otel")]
use crate::telemetry::otel;
use crate::{app, cli};
use covey_command_line::{COULD_NOT_RUN, exit_code};
use serde_json::json;
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// How many tasks a busy runtime thread polls before it checks for I/O events.
///
/// A poll that moves a large body takes up to a millisecond. With tokio's default of 61, such bodies would delay every
/// step of other requests by tens of milliseconds, violating I14 (no tenant can monopolize a gateway).
const EVENT_INTERVAL: u32 = 4;

const _: () = assert!(
    cfg!(debug_assertions) || !covey_crdt::mutant::COMPILED_IN,
    "a gateway built with mutants is for tests only (feature `mutants`)"
);

/// Runs the command given on the command line and returns its exit code.
#[must_use]
pub fn main() -> ExitCode {
    // Transparent huge pages doubled the resident memory: one live byte pins 2 MiB, and the kernel refills pages that
    // the allocator has released. They do save CPU time on large bodies, so operators can opt back in.
    #[cfg(target_os = "linux")]
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }

    // The Kubernetes client takes its crypto provider from here.
    #[expect(deprecated, reason = "see rustls in the workspace's Cargo.toml")]
    let _ = rustls::crypto::ring::default_provider().install_default();

    match covey_command_line::parse::<Cli>().command {
        Command::Init(args) => {
            let init = async { cli::init::init(&args).map(|text| (true, text)) };
            run_command("init", init, |error| json_error(args.json, error))
        }
        Command::Gateway(mut args) => {
            let note = args.choose_file(false);
            let checked = checked_subject(&args);
            serve("gateway", note, checked, Box::new(move || args.load()))
        }
        Command::Picker(mut args) => {
            let note = args.gateway.choose_file(args.pool_name.is_some());
            let checked = checked_subject(&args.gateway);
            serve("picker", note, checked, Box::new(move || args.load()))
        }
        Command::Status(args) => run_command("status", cli::status::status(&args), |error| {
            if args.json {
                format!("{}\n", json!({"verdict": "unknown", "error": error}))
            } else {
                "unknown\n".to_owned()
            }
        }),
        Command::Diff(args) => {
            let diff = async {
                cli::diff::diff(&args)
                    .await
                    .map(|(report, text)| (report.is_equal(), text))
            };
            run_command("diff", diff, |error| json_error(args.json, error))
        }
        Command::Doctor(args) => {
            let doctor = cli::doctor::doctor(&args);
            run_command("doctor", doctor, |error| json_error(args.json, error))
        }
        Command::Explain(args) => {
            let explain = async { cli::explain::explain(&args).await.map(|text| (true, text)) };
            run_command("explain", explain, |error| json_error(args.json, error))
        }
        Command::Trace(args) => run_command("trace", cli::trace::trace(&args), |_| String::new()),
        Command::Workers(args) => {
            let is_json = matches!(args.command, WorkersCommand::List { json: true });
            let workers = async { cli::workers::workers(&args).await.map(|text| (true, text)) };
            run_command("workers", workers, |error| json_error(is_json, error))
        }
        Command::RotateSecret(args) => {
            let rotate =
                async { cli::rotate_secret::rotate_secret(&args).map(|text| (true, text)) };
            run_command("rotate-secret", rotate, |_| String::new())
        }
    }
}

/// Returns what a failed command prints to standard output: a JSON error with `--json`, and otherwise nothing.
fn json_error(is_json: bool, error: &str) -> String {
    if is_json {
        format!("{}\n", json!({"error": error}))
    } else {
        String::new()
    }
}

/// Runs a one-shot command on a single-threaded runtime and prints its result.
///
/// `command` yields whether everything is fine, and the text to print. If it fails, the error goes to standard error
/// and the text from `on_error` to standard output.
fn run_command<E: Display>(
    name: &str,
    command: impl Future<Output = Result<(bool, String), E>>,
    on_error: impl FnOnce(&str) -> String,
) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let result = match runtime {
        Ok(runtime) => runtime.block_on(command).map_err(|error| error.to_string()),
        Err(error) => Err(format!("cannot create a runtime: {error}")),
    };

    match result {
        Ok((is_success, text)) => {
            print(&text);
            exit_code(is_success)
        }
        Err(error) => {
            print(&on_error(&error));
            eprintln!("covey {name}: {error}");
            ExitCode::from(COULD_NOT_RUN)
        }
    }
}

/// Returns the name of what `--check` validates, or `None` without that flag.
fn checked_subject(args: &GatewayArgs) -> Option<String> {
    args.check.as_ref()?;
    Some(match args.file() {
        Some(path) => path.display().to_string(),
        None => "the configuration".to_owned(),
    })
}

/// Runs a gateway or picker with the configuration from `load`. If `checked` names it, only validates it. `file_note`
/// is the result of [`GatewayArgs::choose_file`].
fn serve(
    name: &str,
    file_note: Result<Option<&str>, ConfigError>,
    checked: Option<String>,
    load: ConfigSource,
) -> ExitCode {
    let fail = |error: &dyn Display| {
        eprintln!("covey {name}: {error}");
        ExitCode::from(COULD_NOT_RUN)
    };

    // The note comes first, because it explains any error in the file. Standard error is reserved for the log.
    match file_note {
        Ok(Some(note)) => print(&format!("covey {name}: {note}\n")),
        Ok(None) => {}
        Err(error) => return fail(&error),
    }

    let config = match load() {
        Ok(config) => config,
        Err(error) => return fail(&error),
    };

    if let Some(subject) = checked {
        if let Err(error) = app::check(&config) {
            return fail(&error);
        }
        for warning in config.warnings() {
            eprintln!("covey {name}: warning: {warning}");
        }
        print(&format!("{subject} is valid: {}\n", config.summary()));
        return ExitCode::SUCCESS;
    }

    let _guards = match start_logging(&config) {
        Ok(guards) => guards,
        Err(error) => return fail(&error),
    };
    let result = tokio::runtime::Builder::new_multi_thread()
        .event_interval(EVENT_INTERVAL)
        .enable_all()
        .build()
        .map_err(app::RunError::System)
        .and_then(|runtime| {
            runtime.block_on(app::run(config, load, |banner| {
                print(&format!("{banner}\n"))
            }))
        });

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

/// Logging ends when this is dropped.
struct LogGuards {
    _lines: WorkerGuard,
    #[cfg(feature = "otel")]
    _traces: Option<otel::Exporting>,
}

/// Installs the global logger and, if there is a collector for traces, the OpenTelemetry exporter.
#[cfg(feature = "otel")]
fn start_logging(config: &Config) -> Result<LogGuards, otel::StartError> {
    let (writer, guard) = tracing_appender::non_blocking(std::io::stderr());
    let mut layers = logging::layers(&config.log, &writer);
    let mut guards = LogGuards {
        _lines: guard,
        _traces: None,
    };

    if let Some(traces) = &config.traces {
        let (layer, exporting) = otel::start(config, traces)?;
        layers.push(Box::new(layer));
        guards._traces = Some(exporting);
    }

    tracing_subscriber::registry().with(layers).init();
    Ok(guards)
}

#[cfg(not(feature = "otel"))]
fn start_logging(config: &Config) -> Result<LogGuards, std::convert::Infallible> {
    let (writer, guard) = tracing_appender::non_blocking(std::io::stderr());
    tracing_subscriber::registry()
        .with(logging::layers(&config.log, &writer))
        .init();
    Ok(LogGuards { _lines: guard })
}

/// Writes to standard output. Ignores errors, because the reader can close the pipe at any time.
fn print(text: &str) {
    let mut out = std::io::stdout();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}
