//! `covey init` creates the files for a new mesh and prints the commands that start its gateways.
//!
//! The files are the configuration, and the secret file with which gateways authenticate each other and hash prompts.
//! A mesh on several hosts also gets a Prometheus configuration and the alert rules. Either all files are created or none
//! is, and existing files are never overwritten. The configuration names a state
//! directory, which the first gateway creates, so that it belongs to the user who runs the gateways.
//!
//! A *seed* is an address that a gateway contacts to join the mesh. Loopback seeds select a single-machine setup, and
//! other seeds select a multi-host setup.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use clap::Args;
use covey_mesh::net_config::Seed;
use covey_mesh_net::SecretFile;
use serde_json::json;

use super::gateway::DEFAULT_FILE;
use crate::admin::printable::json_line;
use crate::config::{Found, Settings, WorkerList, WorkerSettings, is_remote, wildcard};

/// vLLM's default address.
const DEFAULT_WORKER: &str = "http://127.0.0.1:8000";
/// The port on which Prometheus scrapes the gateways of a mesh on several hosts.
const METRICS_PORT: u16 = 9180;
/// The names of the files for Prometheus.
const PROMETHEUS_FILE: &str = "covey.prometheus.yml";
const RULES_FILE: &str = "covey.rules.yml";
/// File mode of the configuration.
const WORLD_READABLE: u32 = 0o644;
/// File mode of the secret file.
const OWNER_ONLY: u32 = 0o600;

/// Flags of `covey init`.
#[derive(Clone, Debug, Args)]
pub struct InitArgs {
    /// Directory for covey.toml, mesh.secret and, for a mesh on several hosts, the files for Prometheus. Created if it does not exist.
    #[arg(value_name = "DIR", default_value = ".")]
    dir: String,
    /// Inference worker (repeatable or comma-separated). Default: a local vLLM on port 8000.
    #[arg(long, value_delimiter = ',', value_name = "[ID=]URL")]
    worker: Vec<String>,
    /// A DNS name that lists the gateways, or the addresses of several of them (repeatable or comma-separated). The port
    /// defaults to 7080. Without this flag, the mesh stays on one machine.
    #[arg(long, value_name = "HOST[:PORT]", default_value = "127.0.0.1:7080")]
    seed: Vec<String>,
    /// Print the created files and the start commands as JSON.
    #[arg(long)]
    pub json: bool,
}

/// Creates the mesh's files and returns the text to print.
///
/// # Errors
/// Fails if an argument is invalid, or if a file already exists or cannot be written. No new files are left behind.
pub fn init(args: &InitArgs) -> Result<String, String> {
    let seeds = Seed::parse_list(&args.seed).map_err(|error| format!("--seed: {error}"))?;
    let local_address = args.local_address(&seeds)?;
    let config = args.config(&seeds, local_address);

    // Validate the settings and the worker list before writing anything.
    let is_multi_host = local_address.is_none();
    Settings::parse(&config)
        .and_then(|settings| {
            WorkerList::new(&settings, is_multi_host)?.with_discovered(&Found::new())
        })
        .map_err(|error| error.to_string())?;

    let mut paths = vec![args.path(DEFAULT_FILE), args.path("mesh.secret")];
    let mut contents = vec![
        (config, WORLD_READABLE),
        (SecretFile::generate().to_text(), OWNER_ONLY),
    ];
    if is_multi_host {
        paths.extend([PROMETHEUS_FILE, RULES_FILE].map(|name| args.path(name)));
        contents.push((prometheus_config(&seeds), WORLD_READABLE));
        contents.push((include_str!("covey.rules.yml").to_owned(), WORLD_READABLE));
    }
    create_all(Path::new(&args.dir), &paths, &contents)?;

    let config = shell_quote(&paths[0]);
    let secret = shell_quote(&paths[1]);
    let start = format!("covey gateway --config {config}");
    let instructions = match local_address {
        Some(first) => single_machine_instructions(&start, first, &seeds),
        None => multi_host_instructions(&start, &seeds),
    };
    if args.json {
        return Ok(json_line(
            &json!({"files": paths, "workers": args.workers(), "commands": instructions.commands}),
        ));
    }

    let mut text = format!("Created {config} and {secret}.\n");
    if args.worker.is_empty() {
        text += &format!(
            "Using vLLM's default address, {DEFAULT_WORKER}, as the worker. Edit {config} to change this.\n"
        );
    }
    text += &instructions.text;
    if let [_, _, prometheus, rules] = &paths[..] {
        let prometheus = shell_quote(prometheus);
        text += &format!(
            "Also created {prometheus} and {}, which scrape the seeds on TCP port {METRICS_PORT} and raise alerts. \
             Add any other gateways there, and run:\n  prometheus --config.file {prometheus}\n",
            shell_quote(rules)
        );
    }
    Ok(text)
}

impl InitArgs {
    /// Returns the first gateway's mesh address in a single-machine setup, or `None` in a multi-host setup. Fails if
    /// loopback and remote seeds are mixed, or if a multi-host setup lacks `--worker`.
    fn local_address(&self, seeds: &[Seed]) -> Result<Option<SocketAddr>, &'static str> {
        let first = seeds
            .first()
            .ok_or("--seed: expected at least one HOST or HOST:PORT")?;
        let remote_seeds = seeds.iter().filter(|seed| is_remote(seed.host())).count();
        if remote_seeds == 0 {
            return Ok(Some(loopback_address(first)));
        }

        if remote_seeds < seeds.len() {
            return Err(
                "--seed: other hosts cannot reach a loopback address; use each host's network address",
            );
        }
        if self.worker.is_empty() {
            return Err(
                "a mesh on several hosts has no default worker; add --worker http://HOST:PORT",
            );
        }
        Ok(None)
    }

    /// Returns the `--worker` values, or the default worker if there are none.
    fn workers(&self) -> Vec<&str> {
        match &self.worker[..] {
            [] => vec![DEFAULT_WORKER],
            given => given.iter().map(|text| text.trim()).collect(),
        }
    }

    /// Returns the path of a file in the target directory.
    fn path(&self, name: &str) -> PathBuf {
        match self.dir.as_str() {
            "." => name.into(),
            // A leading dash would look like a flag in the printed commands.
            dir if dir.starts_with('-') => Path::new(".").join(dir).join(name),
            dir => Path::new(dir).join(name),
        }
    }

    /// Generates `covey.toml`. In a multi-host setup, `local_address` is `None` and the mesh listens on a wildcard.
    fn config(&self, seeds: &[Seed], local_address: Option<SocketAddr>) -> String {
        let Settings {
            listen,
            admin_listen,
            ..
        } = Settings::default();

        // TOML accepts JSON's string escapes, so `json!` can quote the values.
        let mut workers = String::new();
        for worker in self.workers().into_iter().map(WorkerSettings::parse) {
            let id = worker.id.map(|id| format!("id = {}\n", json!(id)));
            workers += &format!(
                "\n[[workers]]\n{}url = {}\n",
                id.unwrap_or_default(),
                json!(worker.url)
            );
        }

        let any_host = wildcard(seeds);
        let mesh_listen = local_address.unwrap_or(SocketAddr::new(any_host, seeds[0].port()));
        let seeds = Vec::from_iter(seeds.iter().map(|seed| format!("\"{seed}\""))).join(", ");
        let mesh_listen = format!("listen = \"{mesh_listen}\"");

        let metrics = match local_address {
            Some(_) => String::new(),
            None => {
                let setting = format!(
                    "metrics_listen = \"{}\"",
                    SocketAddr::new(any_host, METRICS_PORT)
                );
                format!("{setting:<33} # only metrics and health checks, for Prometheus\n")
            }
        };

        format!(
            r#"# Shared by all gateways in the mesh. Paths are relative to this file.
listen = "{listen}"         # client API; unauthenticated unless you add [[keys]]
admin_listen = "{admin_listen}"   # dashboard and commands; keep it private
{metrics}state_dir = "state"               # drains, added workers and coverage are saved here
{workers}
[mesh]
secret_file = "mesh.secret"       # authenticates the gateways
cluster = "covey"                 # change this if you copy these files for another mesh
seeds = [{seeds}]
{mesh_listen:<33} # UDP, for the other gateways
"#
        )
    }
}

/// Generates a Prometheus configuration that scrapes every host that the seeds list, and loads the alert rules.
fn prometheus_config(seeds: &[Seed]) -> String {
    let mut addresses = BTreeSet::new();
    let mut names = BTreeSet::new();
    for seed in seeds {
        match seed.ip() {
            Some(ip) => addresses.insert(SocketAddr::new(ip, METRICS_PORT).to_string()),
            None => names.insert(seed.host()),
        };
    }

    // YAML accepts JSON's lists and strings.
    let mut text = format!(
        "# Scrapes a Covey mesh. To use an existing Prometheus, copy the job and the rule file into its configuration.\n\
         global:\n  evaluation_interval: 10s\n\
         rule_files: [{RULES_FILE}]\n\
         scrape_configs:\n  - job_name: covey\n    scrape_interval: 10s\n    \
         static_configs:\n      - targets: {}  # add the gateways that no seed lists\n",
        json!(addresses)
    );
    if !names.is_empty() {
        text += &format!(
            "    dns_sd_configs:\n      - {{names: {}, type: A, port: {METRICS_PORT}}}  # type AAAA for IPv6\n",
            json!(names)
        );
    }
    text
}

/// Returns the address of a seed on this machine, whose host may be a name such as `localhost`.
fn loopback_address(seed: &Seed) -> SocketAddr {
    SocketAddr::new(seed.ip().unwrap_or(Ipv4Addr::LOCALHOST.into()), seed.port())
}

/// How to start the new mesh.
struct Instructions {
    /// The bare shell commands, for `--json`.
    commands: Vec<String>,
    /// The commands with explanations.
    text: String,
}

/// Explains how to start two local gateways. `start` is the first gateway's command, and `first` is its mesh address.
fn single_machine_instructions(start: &str, first: SocketAddr, seeds: &[Seed]) -> Instructions {
    // The second gateway listens on another seed address if there is one, and otherwise on the next port.
    let other_seed = seeds
        .iter()
        .map(loopback_address)
        .find(|address| *address != first);
    let address = other_seed.unwrap_or(SocketAddr::new(first.ip(), first.port().wrapping_add(1)));
    let second = format!(
        "{start} --mesh-name second --listen 127.0.0.1:8081 --admin-listen 127.0.0.1:9081 --mesh-listen {}",
        shell_quote(address.to_string())
    );

    let text = format!(
        "Start a gateway:\n  {start}\nStart a second gateway on this machine:\n  {second}\n\
         For a mesh on several hosts, pass --seed a DNS name that lists all gateways, or the addresses of several.\n"
    );
    Instructions {
        commands: vec![start.to_owned(), second],
        text,
    }
}

/// Explains how to start a gateway on each host with the command `start`.
fn multi_host_instructions(start: &str, seeds: &[Seed]) -> Instructions {
    let port = seeds[0].port();
    let mut commands = vec![start.to_owned()];
    let mut text = format!(
        "Copy covey.toml and mesh.secret to each host, preserving permissions (scp -p). Then run this on every host:\n  {start}\n"
    );

    for seed in seeds.iter().filter(|seed| seed.port() != port) {
        let listen = SocketAddr::new(wildcard(seeds), seed.port());
        let command = format!("{start} --mesh-listen {}", shell_quote(listen.to_string()));
        text += &format!("The seed {seed} has another port, so it needs:\n  {command}\n");
        commands.push(command);
    }

    text += &format!(
        "Allow UDP port {port} between the hosts. If host names are not unique, add --mesh-name NAME.\n\
         Only clients on the same host can connect. For others, add --listen 0.0.0.0:8080.\n"
    );
    if let [seed] = seeds
        && seed.ip().is_some()
    {
        text += &format!(
            "While the only seed, {seed}, is down, no gateway can join or rejoin. \
             Add more gateways to `seeds` in covey.toml, or use a DNS name that lists them all.\n"
        );
    }
    Instructions { commands, text }
}

/// Creates `dir` and the files at `paths`. `contents` holds each file's text and Unix mode. On failure, removes the
/// files created so far.
fn create_all(dir: &Path, paths: &[PathBuf], contents: &[(String, u32)]) -> Result<(), String> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(dir)
        .map_err(|error| format!("cannot create the directory {}: {error}", shell_quote(dir)))?;

    let mut created = Vec::new();
    for (path, (text, mode)) in paths.iter().zip(contents) {
        if let Err(error) = create_file(path, text, *mode, &mut created) {
            for created_path in created.iter().rev() {
                let _ = fs::remove_file(created_path);
            }
            return Err(describe_write_error(path, &error));
        }
    }
    Ok(())
}

/// Writes a new file. Adds its path to `created` as soon as it exists, so that a partial write can be rolled back.
fn create_file<'a>(
    path: &'a Path,
    text: &str,
    mode: u32,
    created: &mut Vec<&'a Path>,
) -> io::Result<()> {
    // `create_new` checks for an existing file atomically and does not follow symbolic links.
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    created.push(path);

    // Restore any permission bits that the umask removed.
    file.set_permissions(Permissions::from_mode(mode))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

fn describe_write_error(path: &Path, error: &io::Error) -> String {
    let path = shell_quote(path);
    if error.kind() == ErrorKind::AlreadyExists {
        format!(
            "{path} exists, so nothing was written; for a new mesh, choose another directory: covey init DIR"
        )
    } else {
        format!("cannot write {path}: {error}; nothing was written")
    }
}

/// Quotes a word for a POSIX shell, unless it contains only safe characters.
fn shell_quote(word: impl AsRef<std::ffi::OsStr>) -> String {
    let word = word.as_ref().to_string_lossy();
    if word
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/._-:".contains(c))
    {
        word.into_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
