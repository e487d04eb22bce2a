//! The `covey-sim` binary. Its exit codes follow [`command_line`].

use std::io::Write as _;
use std::process::ExitCode;

use covey_gateway::command_line::{self, COULD_NOT_RUN};
use covey_lab::cli::{self, Cli, Command, Live};
use covey_lab::live::{cpu, demo, envoy, events, external, idle, race, soak, streams};
use covey_worker::http;

fn main() -> ExitCode {
    let command = command_line::parse::<Cli>().command;
    let is_cpu = matches!(command, Command::Live(Live::Cpu(_)));
    let mut builder = if is_cpu {
        cpu::runtime()
    } else {
        tokio::runtime::Builder::new_multi_thread()
    };
    let runtime = builder
        .enable_all()
        .build()
        .expect("threads can be started");
    let ended = runtime.block_on(async {
        match command {
            Command::Run(args) => cli::run(&args).await,
            Command::Plan(args) => cli::plan(&args),
            Command::Play(args) => cli::play(&args).await,
            Command::Calibrate(args) => cli::calibrate(&args).await,
            Command::Demo(args) => demo::run(&args).await,
            Command::Worker(args) => http::run(&args)
                .await
                .map(|()| ExitCode::SUCCESS)
                .map_err(|error| error.to_string()),
            Command::Live(Live::Race(args)) => race::run(&args).await,
            Command::Live(Live::Cpu(args)) => cpu::run(&args).await,
            Command::Live(Live::Streams(args)) => streams::run(&args).await,
            Command::Live(Live::Idle(args)) => idle::run(&args).await,
            Command::Live(Live::Events(args)) => events::run(&args).await,
            Command::Live(Live::Envoy(args)) => envoy::run(&args).await,
            Command::Live(Live::Send(args)) => external::run(&args).await,
            Command::Live(Live::Soak(args)) => soak::run(&args).await,
            Command::Swarm(args) => cli::swarm(&args),
            Command::Shrink(args) => cli::shrink(&args),
            Command::Scenarios(args) => cli::scenarios(&args),
        }
    });
    ended.unwrap_or_else(|why| {
        // `eprintln!` would panic if the reader has closed the pipe.
        let _ = writeln!(std::io::stderr(), "covey-sim: {why}");
        ExitCode::from(COULD_NOT_RUN)
    })
}
