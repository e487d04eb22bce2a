//! Runs the commands in `README.md` and `gateway-plugin/docs`, and checks the configurations.
//!
//! - Blocks marked `sh` are commands. All blocks of a page run in one shell, in an empty directory.
//! - Other blocks are files if their first line is a comment with a file name, for example `# covey.toml`.
//! - Blocks marked `toml` must be valid configurations, or become valid after [`BASE`]. The file [`SCENARIO`] must be a valid scenario.
//! - Addresses `10.0.0.*` become loopback addresses. Numbers from 5000 to 9999 are ports, which are replaced by free ones.
//! - Blocks in HTML comments are for the test only.
//!
//! `docs.sh` replaces programs that are missing on test machines. Needs the `covey` binary, as `demo` does.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use covey_sim::scenario::file::{Overrides, Scenario};

use crate::demo::covey;

const START: &str = include_str!("docs.sh");
/// Settings that every configuration needs.
const BASE: &str = "models = ['Qwen/Qwen3-8B']\n";
const BASE_WORKERS: &str = "workers = [{ id = 'w0', url = 'http://10.0.0.10:8000' }]\n";
/// Name of the scenario file of a page.
const SCENARIO: &str = "fleet.toml";
/// Time limit of a page.
const SECONDS_MAX: &str = "180";

/// Returns the paths of all pages.
fn pages() -> Vec<PathBuf> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let docs = fs::read_dir(repository.join("gateway-plugin/docs"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut pages: Vec<_> = docs
        .filter(|path| path.extension().is_some_and(|kind| kind == "md"))
        .collect();
    pages.sort();
    pages.insert(0, repository.join("README.md"));
    pages
}

/// Returns the script that runs the blocks of a page.
fn script(page: &str) -> String {
    let mut script = START.to_owned();
    let blocks = page.split("\n```").skip(1).step_by(2);
    for (number, (language, text)) in blocks
        .filter_map(|block| block.split_once('\n'))
        .enumerate()
    {
        let comment = text.lines().next().and_then(|line| line.strip_prefix("# "));
        let name = comment.filter(|name| name.contains('.') && !name.contains(' '));
        let result = match (language, name) {
            ("sh", _) => writeln!(script, "{text}"),
            ("toml", None) => {
                let workers = if text.contains("[[workers]]") {
                    ""
                } else {
                    BASE_WORKERS
                };
                let file = format!("block-{number}.toml");
                writeln!(
                    script,
                    "cat > {file} <<'EOF'\n{BASE}{workers}{text}\nEOF\ncovey gateway --check {file}"
                )
            }
            (_, Some(name)) => writeln!(script, "cat > {name} <<'EOF'\n{text}\nEOF"),
            (_, None) => Ok(()),
        };
        result.unwrap();
        if name == Some(SCENARIO) {
            Scenario::parse(text, Path::new(SCENARIO), Overrides::default()).unwrap();
        } else if let ("toml", Some(name)) = (language, name) {
            writeln!(script, "covey gateway --check {name}").unwrap();
        }
    }
    script + "finish\n"
}

/// Replaces the ports by free ones. All of them change by the same number, so that consecutive ports stay consecutive.
fn with_free_ports(script: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let port = |word: &str| {
        word.parse::<u16>()
            .ok()
            .filter(|port| (5_000..10_000).contains(port))
    };
    let ports: Vec<u16> = script.split(is_separator).filter_map(port).collect();
    let is_free = |port: u16| {
        TcpListener::bind(("0.0.0.0", port)).is_ok() && UdpSocket::bind(("0.0.0.0", port)).is_ok()
    };
    // Below the ports that the system selects for port 0.
    let mut shifts =
        (0..130).map(|step| 10_000 + (step + std::process::id() as u16 % 130) % 130 * 100);
    let shift = shifts
        .find(|shift| ports.iter().all(|port| is_free(port + shift)))
        .expect("free ports");
    let shifted = |part: &str| {
        let word = part.trim_end_matches(is_separator);
        port(word).map_or_else(
            || part.to_owned(),
            |port| part.replacen(word, &(port + shift).to_string(), 1),
        )
    };
    script.split_inclusive(is_separator).map(shifted).collect()
}

/// Runs a page. Returns its output if a command failed.
fn run(page: &str, covey: &Path) -> Result<(), String> {
    let folder = tempfile::tempdir().unwrap();
    let [file, output, work] =
        ["page.sh", "output.txt", "work"].map(|name| folder.path().join(name));
    fs::create_dir(&work).unwrap();
    fs::write(
        &file,
        with_free_ports(&script(page)).replace("10.0.0.", "127.0.0."),
    )
    .unwrap();
    let log = File::create(&output).unwrap();
    let path = format!(
        "{}:{}",
        covey.parent().unwrap().display(),
        std::env::var("PATH").unwrap_or_default()
    );
    let mut shell = Command::new("timeout");
    shell
        .args([SECONDS_MAX, "bash", "-euo", "pipefail"])
        .arg(&file)
        .current_dir(&work)
        .process_group(0);
    shell.env("PATH", path).env(
        "REPOSITORY",
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap(),
    );
    let mut shell = shell
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap();
    let status = shell.wait().unwrap();
    // Processes in the background belong to the same group.
    let _ = Command::new("kill")
        .args(["-KILL", "--", &format!("-{}", shell.id())])
        .stderr(Stdio::null())
        .status();
    let output = String::from_utf8_lossy(&fs::read(output).unwrap()).into_owned();
    if status.success() {
        Ok(())
    } else {
        Err(format!("{status}\n{output}"))
    }
}

#[test]
fn every_command_and_configuration_in_the_documentation_works() {
    let Some(covey) = covey() else { return };
    let failed: Vec<String> = pages()
        .iter()
        .filter_map(|path| {
            let error = run(&fs::read_to_string(path).unwrap(), &covey).err()?;
            Some(format!("{}: {error}", path.display()))
        })
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
}

#[test]
fn every_link_in_the_documentation_has_a_target() {
    for path in pages() {
        let page = fs::read_to_string(&path).unwrap();
        let targets = page
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split([')', '#']).next());
        for target in targets.filter(|target| !target.is_empty() && !target.contains("://")) {
            assert!(
                path.with_file_name(target).exists(),
                "{} links to {target}",
                path.display()
            );
        }
    }
}
