//! Instruction counts for a whole proxied request, measured on all threads of the real `covey` binary.
//!
//! The client and the workers run in this process, so they are not counted. Three techniques keep the counts
//! independent of the machine's load:
//!
//! - The gateway runs on a virtual clock, so a slow run causes no additional ticks, probes or timeouts.
//! - Input arrives in lockstep. The gateway is idle before each write, so its reads always have the same sizes.
//! - The result is the lower quartile of several requests, which discards those that include periodic work.

mod chat;
mod connection;
mod process;
mod worker;

use std::fs::{self, Permissions};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use self::chat::{API_KEY, Turn};
use self::connection::Connection;
use self::process::{GatewayProcess, Profile};

/// Case names, and their request sizes in messages of 1 kB.
const CASES: [(&str, usize); 3] = [("proxy_5kb", 5), ("proxy_50kb", 50), ("proxy_400kb", 400)];
const WORKERS: usize = 4;
const OUTPUT_TOKENS: usize = 100;
const SAMPLES: usize = 15;
/// Requests are uploaded in pieces that fit into one loopback packet.
const UPLOAD_PIECE_BYTES: usize = 32_000;

/// Long enough for the mesh thread to apply its next batch of commands, and much shorter than a router tick.
const MESH_BATCH_MS: u8 = 3;
/// Longer than a router tick, so that ticks run between the measured requests.
const PAUSE_MS: u8 = 25;
const STARTUP_PAUSES_MAX: usize = 400;
/// Real time after which a step counts as hung. CI runs this benchmark at the lowest priority, next to a build.
const TIMEOUT: Duration = Duration::from_secs(900);

/// Counts all cases with the `covey` binary in `build_directory`, and leaves one profile per case there.
pub(super) fn count_all(build_directory: &Path) -> anyhow::Result<Vec<(&'static str, u64)>> {
    let run_directory = build_directory.join("proxy-costs");
    run_cases(build_directory, &run_directory).map_err(|error| {
        let log = fs::read_to_string(run_directory.join("gateway.log")).unwrap_or_default();
        anyhow::anyhow!("cannot count proxied requests: {error}\n{log}")
    })
}

/// Starts a gateway in a clean `run_directory`, and returns each case's instructions per request.
fn run_cases(build_directory: &Path, run_directory: &Path) -> io::Result<Vec<(&'static str, u64)>> {
    if run_directory.exists() {
        fs::remove_dir_all(run_directory)?;
    }
    fs::create_dir(run_directory)?;

    let mut benchmark = Benchmark::start(&build_directory.join("covey"), run_directory)?;
    benchmark.wait_until_ready()?;

    let mut counts = Vec::new();
    for (case, messages) in CASES {
        let mut profiles = Vec::new();
        for _ in 0..SAMPLES {
            profiles.push(benchmark.profile_follow_up(messages)?);
        }
        profiles.sort_by_key(|profile| profile.instructions);

        // The median would be unstable: at this request rate, the gateway's rate-limited prompt sampling
        // (`telemetry/repeats.rs`) picks up to half of the requests.
        let quartile = &profiles[SAMPLES / 4];
        fs::copy(
            &quartile.path,
            build_directory.join(format!("{case}.callgrind")),
        )?;
        counts.push((case, quartile.instructions));
    }
    Ok(counts)
}

/// A gateway with one client and its stub workers.
struct Benchmark {
    gateway: GatewayProcess,
    client: Connection,
    /// Worker connections on which a chat request awaits its response.
    chat_requests: Receiver<Connection>,
    conversations: usize,
}

impl Benchmark {
    /// Starts the stub workers and the gateway, and connects the client.
    fn start(binary: &Path, directory: &Path) -> io::Result<Self> {
        let (sender, chat_requests) = mpsc::channel();
        let mut workers = Vec::new();
        for _ in 0..WORKERS {
            workers.push(worker::start(sender.clone())?);
        }
        write_config(directory, &workers)?;

        let mut gateway = GatewayProcess::start(binary, directory)?;
        let client = Connection::new(TcpStream::connect(gateway.wait_for_address()?)?)?;
        Ok(Self {
            gateway,
            client,
            chat_requests,
            conversations: 0,
        })
    }

    /// Advances the gateway's clock until its readiness check passes.
    fn wait_until_ready(&mut self) -> io::Result<()> {
        for _ in 0..STARTUP_PAUSES_MAX {
            self.gateway.advance_clock(PAUSE_MS)?;

            self.client
                .write(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\n\r\n")?;
            if self.client.read_message()?.starts_with("HTTP/1.1 200") {
                return Ok(());
            }
        }
        Err(io::Error::other("the gateway did not become ready"))
    }

    /// Starts a conversation and profiles its second turn, which finds a cached prefix and an open worker connection.
    fn profile_follow_up(&mut self, messages: usize) -> io::Result<Profile> {
        self.conversations += 1;
        let first_turn = Turn {
            conversation: self.conversations,
            messages: messages - 2,
            cached_messages: 0,
            output_tokens: 1,
        };
        let follow_up = Turn {
            conversation: self.conversations,
            messages,
            cached_messages: first_turn.messages,
            output_tokens: OUTPUT_TOKENS,
        };

        self.run_turn(&first_turn)?;
        self.gateway.advance_clock(PAUSE_MS)?;

        // Discard everything that was counted before the follow-up.
        self.gateway.take_profile()?;
        self.run_turn(&follow_up)?;
        self.gateway.take_profile()
    }

    /// Acts as both the client and the worker for one request. Then lets the gateway's mesh thread record the prompt in
    /// the index, so that this work is counted too.
    fn run_turn(&mut self, turn: &Turn) -> io::Result<()> {
        for piece in turn.request().as_bytes().chunks(UPLOAD_PIECE_BYTES) {
            self.gateway.wait_until_idle()?;
            self.client.write(piece)?;
        }

        let Ok(mut worker) = self.chat_requests.recv_timeout(TIMEOUT) else {
            return Err(io::Error::other("the request did not reach a worker"));
        };
        self.gateway.advance_clock(MESH_BATCH_MS)?;

        worker.write(
            b"HTTP/1.1 200 OK\r\n\
              content-type: text/event-stream; charset=utf-8\r\n\
              transfer-encoding: chunked\r\n\r\n",
        )?;
        for event in turn.response_events() {
            self.gateway.wait_until_idle()?;
            worker.write_chunk(&event)?;
        }
        self.gateway.wait_until_idle()?;
        worker.write_chunk("")?;

        self.check_response(turn)?;
        self.gateway.advance_clock(MESH_BATCH_MS)
    }

    /// Checks that the client received every event, so that a failed request cannot pass as a cheap one.
    fn check_response(&mut self, turn: &Turn) -> io::Result<()> {
        let head = self.client.read_message()?;
        if !head.starts_with("HTTP/1.1 200") {
            return Err(io::Error::other(format!("the request failed: {head}")));
        }

        let body = self.client.read_through("\r\n0\r\n\r\n")?;
        if body.matches("data: ").count() != turn.response_events().len() {
            return Err(io::Error::other(format!("unexpected events: {body}")));
        }
        Ok(())
    }
}

/// Writes a configuration with default settings and one API key, whose token quota is tracked but never reached.
fn write_config(directory: &Path, workers: &[SocketAddr]) -> io::Result<()> {
    let key_path = directory.join("client.key");
    fs::write(&key_path, API_KEY)?;
    fs::set_permissions(&key_path, Permissions::from_mode(0o600))?;

    let mut config = String::from(
        "listen = '127.0.0.1:0'\n\
         admin_listen = '127.0.0.1:0'\n\
         mesh.name = 'gateway'\n\
         keys = [{ name = 'client', file = 'client.key', tokens_per_minute = 1_000_000_000 }]\n",
    );
    for (index, address) in workers.iter().enumerate() {
        config += &format!("[[workers]]\nid = 'w{index}'\nurl = 'http://{address}'\n");
    }
    fs::write(directory.join("covey.toml"), config)
}
