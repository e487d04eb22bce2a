//! `covey-sim envoy`: the real Envoy with Covey's pickers, compared with Covey's gateways.
//!
//! Not here: measuring (`run`), installing Envoy (`make check-envoy`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::arm::Arm;
use super::client::Form;
use super::fault::Fault;
use super::gateway::Worker;
use super::load::{Load, Pace};
use super::report::{finish, table};
use super::run::Setup;
use super::{Options, interruptible, up_to};
use crate::workload::{Shape, Workload, WorkloadConfig};

/// The configuration in the documentation.
const CONFIGURATION: &str = include_str!("../../../gateway-plugin/docs/envoy.yaml");
/// Time between the starts of the first conversations.
const RAMP: Duration = Duration::from_millis(100);
/// Short requests.
const SHORT: Shape = Shape {
    systems: Some((8, 100)),
    turns_min: 1,
    turns_max: 1,
    turns_more_tenths: 1,
    first: (60, 200),
    quoted: (1, 1),
    answer: (5, 10),
};
/// Smallest share of the cached tokens of gateways that pickers must find.
const SHARE_MIN: f64 = 0.98;

/// Arguments of `covey-sim envoy`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("gateways", |arg| arg.default_value("3").help("Number of pickers")))]
pub struct EnvoyArgs {
    /// Binary of Envoy
    #[arg(long, value_name = "FILE")]
    envoy: PathBuf,
    /// Number of Envoys
    #[arg(long, default_value_t = 2, value_parser = up_to(16))]
    envoys: usize,
    /// Short requests without a fault, and again while a picker is killed
    #[arg(long, default_value_t = 10_000, value_parser = up_to(1_000_000))]
    requests: usize,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// The Envoys of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envoys<'a> {
    /// The binary.
    pub(super) program: &'a Path,
    /// Their number.
    pub(super) count: usize,
}

impl Envoys<'_> {
    /// Returns the command line of an Envoy. Writes its configuration to `files`.
    pub(super) fn command(
        &self,
        name: &str,
        clients: SocketAddr,
        workers: &[Worker],
        pickers: &[SocketAddr],
        files: &Path,
    ) -> Result<Vec<String>, String> {
        let workers: Result<Vec<SocketAddr>, _> = workers
            .iter()
            .map(|worker| worker.url.trim_start_matches("http://").parse())
            .collect();
        let workers = workers.map_err(|why| format!("an engine has no address: {why}"))?;
        let text = with_addresses(CONFIGURATION, "# clients", &[clients]);
        let text = with_addresses(&text, "# a worker", &workers);
        let text = with_addresses(&text, "# a picker", pickers);
        let file = files.join(format!("{name}.yaml"));
        std::fs::write(&file, text)
            .map_err(|why| format!("{} cannot be written: {why}", file.display()))?;
        let words = [
            "-c",
            &file.display().to_string(),
            "--disable-hot-restart",
            "-l",
            "warn",
        ]
        .map(str::to_owned);
        Ok([self.program.display().to_string()]
            .into_iter()
            .chain(words)
            .collect())
    }
}

/// Replaces the lines that end with `mark` by one for each address.
fn with_addresses(text: &str, mark: &str, addresses: &[SocketAddr]) -> String {
    let (mut result, mut is_done) = (String::new(), false);
    for line in text.lines() {
        let parts = line.trim_end().ends_with(mark).then(|| {
            let (start, rest) = line.split_once("socket_address: {")?;
            Some((start, rest.split_once('}')?.1))
        });
        match parts.flatten() {
            None => result += &format!("{line}\n"),
            Some(_) if is_done => {}
            Some((start, end)) => {
                for address in addresses {
                    let (ip, port) = (address.ip(), address.port());
                    result += &format!(
                        "{start}socket_address: {{ address: {ip}, port_value: {port} }}{end}\n"
                    );
                }
                is_done = true;
            }
        }
    }
    result
}

/// Runs the comparison and prints its results. Exit code 1 if a check has failed.
///
/// # Errors
/// If a process cannot start.
pub async fn run(args: &EnvoyArgs) -> Result<ExitCode, String> {
    let options = &args.options;
    if options.gateways < 2 {
        return Err("--gateways must be at least 2, because one is killed".to_owned());
    }
    let load = |sessions, shape, think_mean, live| {
        let config = WorkloadConfig {
            seed: options.seed,
            sessions,
            think_mean,
            shape,
        };
        let pace = Pace::Closed { live, ramp: RAMP };
        Load {
            workload: Workload::new(&config),
            pace,
            form: Form::Streamed,
            seed: options.seed,
        }
    };
    let agents = load(32, Shape::AGENTIC, Duration::from_millis(300), 24);
    let short = load(args.requests, SHORT, Duration::ZERO, 64);
    let envoys = Some(Envoys {
        program: &args.envoy,
        count: args.envoys,
    });
    let direct = Setup::new(options, Arm::Mesh);
    let picked = Setup { envoys, ..direct };
    let runs = interruptible(async {
        Ok(vec![
            direct.measure(&agents).await?,
            picked.measure(&agents).await?,
            picked.measure(&short).await?,
            Setup {
                fault: Some(Fault::Kill),
                ..picked
            }
            .measure(&short)
            .await?,
        ])
    });
    let mut runs = runs.await?;
    let titles = ["gateways", "Envoy", "short requests", "picker killed"];
    runs.iter_mut()
        .zip(titles)
        .for_each(|(run, title)| title.clone_into(&mut run.title));
    let share = |nth: usize| runs[nth].followup_cached_share.unwrap_or_default();
    let (gateways, pickers) = (share(0), share(1));
    if pickers < SHARE_MIN * gateways {
        runs[1].problems.push(format!(
            "follow-ups find {pickers:.3} of their tokens, with gateways {gateways:.3}"
        ));
    }
    let text = format!(
        "\n{} Envoys, {} pickers, {} engines\n{}",
        args.envoys,
        options.gateways,
        options.workers,
        table(&runs)
    );
    finish(&text, &runs, options.json.as_deref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_configuration_gets_the_addresses_of_a_run() {
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let text = with_addresses(CONFIGURATION, "# a picker", &[address(1), address(2)]);
        assert_eq!(text.matches("# a picker").count(), 2);
        assert!(text.contains(
            "- endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 2 } } }"
        ));
        assert!(
            text.contains("10.0.0.2") && !text.contains("10.0.0.6"),
            "workers stay"
        );
    }
}
