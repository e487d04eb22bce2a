//! `covey init`: creates the files of a new mesh, either all or none. It never overwrites a file.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use clap::Args;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::json;

use crate::admin::printable::json_line;
use crate::config::{Found, Settings, WorkerList, WorkerSettings, is_remote, split_seed};

/// Default address of vLLM.
const WORKER: &str = "http://127.0.0.1:8000";
/// Stands for an IP address in a printed command.
const PLACEHOLDER: &str = "HOST_IP";

/// Flags of `covey init`.
#[derive(Clone, Debug, Args)]
pub struct InitArgs {
    /// Directory for covey.toml, mesh.secret and hash.key. It is created if it is missing.
    #[arg(value_name = "DIR", default_value = ".")]
    dir: String,
    /// Inference worker (repeatable or comma-separated). Default: vLLM at port 8000 of this machine.
    #[arg(long, value_delimiter = ',', value_name = "[ID=]URL")]
    worker: Vec<String>,
    /// Mesh address of a gateway (repeatable or comma-separated). The default is for a mesh on this machine.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT", default_value = "127.0.0.1:7080", value_parser = Seed::parse)]
    seed: Vec<Seed>,
    /// Print the files and the commands as JSON.
    #[arg(long)]
    pub json: bool,
}

/// Creates the files. Returns the text to print.
///
/// # Errors
/// If an argument is invalid, or a file exists or cannot be written. No new file remains then.
pub fn init(args: &InitArgs) -> Result<String, String> {
    let local = args.local_address()?;
    let config = args.config(local);
    Settings::parse(&config)
        .and_then(|settings| WorkerList::new(&settings, local.is_none())?.with(&Found::new()))
        .map_err(|error| error.to_string())?;
    let paths = ["covey.toml", "mesh.secret", "hash.key"].map(|name| args.path(name));
    let contents = [
        (config, 0o644),
        (random_key()?, 0o600),
        (random_key()?, 0o600),
    ];
    create_all(Path::new(&args.dir), &paths, &contents)?;

    let [config, secret, key] = paths.each_ref().map(quoted);
    let start = format!("covey gateway --config {config}");
    let (commands, advice) = match local {
        Some(first) => on_this_machine(&start, first, &args.seed),
        None => on_hosts(&start, &args.seed),
    };
    if args.json {
        return Ok(json_line(
            &json!({"files": paths, "workers": args.workers(), "commands": commands}),
        ));
    }
    let mut text = format!("Created {config}, {secret} and {key}.\n");
    if args.worker.is_empty() {
        text +=
            &format!("The worker is {WORKER}, the default of vLLM. For others, edit {config}.\n");
    }
    Ok(text + &advice)
}

impl InitArgs {
    /// Returns the mesh address of the first gateway, or `None` if the mesh has several hosts.
    fn local_address(&self) -> Result<Option<SocketAddr>, &'static str> {
        match self
            .seed
            .iter()
            .filter(|seed| is_remote(&seed.text))
            .count()
        {
            0 => Ok(self.seed[0].address),
            remote if remote < self.seed.len() => Err(
                "--seed: other hosts cannot reach a loopback address; name each host by its address in the network",
            ),
            _ if self.worker.is_empty() => {
                Err("a mesh on several hosts has no default worker; add --worker http://HOST:PORT")
            }
            _ => Ok(None),
        }
    }

    fn workers(&self) -> Vec<&str> {
        match &self.worker[..] {
            [] => vec![WORKER],
            given => given.iter().map(|text| text.trim()).collect(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        match self.dir.as_str() {
            "." => name.into(),
            // In the printed command, it would be a flag.
            dir if dir.starts_with('-') => Path::new(".").join(dir).join(name),
            dir => Path::new(dir).join(name),
        }
    }

    /// Returns the text of `covey.toml`. TOML has the escapes of JSON.
    fn config(&self, local: Option<SocketAddr>) -> String {
        let Settings {
            listen,
            admin_listen,
            ..
        } = Settings::default();
        let mut workers = String::new();
        for worker in self.workers().into_iter().map(WorkerSettings::parse) {
            let id = worker.id.map(|id| format!("id = {}\n", json!(id)));
            workers += &format!(
                "\n[[workers]]\n{}url = {}\n",
                id.unwrap_or_default(),
                json!(worker.url)
            );
        }
        let seeds =
            Vec::from_iter(self.seed.iter().map(|seed| json!(seed.text).to_string())).join(", ");
        let mesh_listen = match local {
            Some(address) => {
                format!("listen = \"{address}\"         # UDP, for the other gateways")
            }
            None => "# Start each gateway with the address of its host: --mesh-listen IP:PORT"
                .to_owned(),
        };
        format!(
            r#"# All gateways of the mesh use this file. Its paths are relative to its directory.
listen = "{listen}"         # clients; without [[keys]], all who reach it have access
admin_listen = "{admin_listen}"   # dashboard and metrics; keep it private
{workers}
[mesh]
secret_file = "mesh.secret"       # authenticates the gateways
hash_key_file = "hash.key"        # key of block hashes; it stays if the secret is rotated
seeds = [{seeds}]
{mesh_listen}
"#
        )
    }
}

#[derive(Clone, Debug)]
struct Seed {
    text: String,
    port: u16,
    /// `None` for a name in DNS, which can stand for several hosts.
    address: Option<SocketAddr>,
}

impl Seed {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let text = text.trim();
        let (host, port) = split_seed(text).ok_or("write HOST:PORT, such as 10.0.0.1:7080")?;
        let localhost = (!is_remote(text)).then_some(Ipv4Addr::LOCALHOST.into());
        let address = host
            .parse()
            .ok()
            .or(localhost)
            .map(|ip| SocketAddr::new(ip, port));
        if address.is_some_and(|it| it.ip().is_unspecified()) {
            return Err("gateways cannot connect to it; write the address of a host");
        }
        Ok(Self {
            text: text.to_owned(),
            port,
            address,
        })
    }
}

/// Returns the commands that start two gateways, and the text that explains them.
fn on_this_machine(start: &str, first: SocketAddr, seeds: &[Seed]) -> (Vec<String>, String) {
    let seed = seeds
        .iter()
        .filter_map(|seed| seed.address)
        .find(|it| *it != first);
    let address = seed.unwrap_or(SocketAddr::new(first.ip(), first.port().wrapping_add(1)));
    let second = format!(
        "{start} --mesh-name second --listen 127.0.0.1:8081 --admin-listen 127.0.0.1:9081 --mesh-listen {}",
        quoted(address.to_string())
    );
    let text =
        format!("Start a gateway:\n  {start}\nStart a second one on this machine:\n  {second}\n");
    (vec![start.to_owned(), second], text)
}

/// Returns the commands for the seeds and for any other host, and the text that explains them.
fn on_hosts(start: &str, seeds: &[Seed]) -> (Vec<String>, String) {
    let any_host = |seed: &Seed| format!("{PLACEHOLDER}:{}", seed.port);
    let addresses = seeds.iter().map(|seed| {
        seed.address
            .map_or_else(|| any_host(seed), |it| it.to_string())
    });
    let mut commands: Vec<_> = addresses
        .chain([any_host(&seeds[0])])
        .map(|address| format!("{start} --mesh-listen {}", quoted(address)))
        .collect();
    commands.dedup();
    let text = format!(
        "Copy them to each host, with their permissions (scp -p). Start one gateway there, with the IP address of that host:\n  {}\n\
         Allow UDP between these addresses. If host names are not unique, add --mesh-name NAME.\n\
         Only clients on the same host can connect. For others, add --listen {PLACEHOLDER}:8080.\n",
        commands.join("\n  ")
    );
    (commands, text)
}

/// Returns a line with 256 bits from the operating system.
fn random_key() -> Result<String, &'static str> {
    let mut bytes = [0_u8; 32];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| "the operating system provides no random numbers")?;
    Ok(bytes.map(|byte| format!("{byte:02x}")).concat() + "\n")
}

/// Creates files with these texts and modes. After an error, it removes those that it has created.
fn create_all(dir: &Path, paths: &[PathBuf], contents: &[(String, u32)]) -> Result<(), String> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(dir)
        .map_err(|error| format!("cannot create the directory {}: {error}", quoted(dir)))?;
    let mut created = Vec::new();
    for (path, (text, mode)) in paths.iter().zip(contents) {
        let mut create = || -> io::Result<()> {
            // This is atomic, and does not follow a symbolic link.
            let mut file = File::options()
                .write(true)
                .create_new(true)
                .mode(*mode)
                .open(path)?;
            created.push(path);
            // The umask can have removed permissions.
            file.set_permissions(Permissions::from_mode(*mode))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        };
        if let Err(error) = create() {
            for path in created.iter().rev() {
                let _ = fs::remove_file(path);
            }
            return Err(if error.kind() == ErrorKind::AlreadyExists {
                format!(
                    "{} exists, so nothing was written; for a new mesh, name another directory: covey init DIR",
                    quoted(path)
                )
            } else {
                format!(
                    "cannot write {}: {error}; nothing was written",
                    quoted(path)
                )
            });
        }
    }
    Ok(())
}

/// Returns one word of a POSIX shell.
fn quoted(word: impl AsRef<std::ffi::OsStr>) -> String {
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
