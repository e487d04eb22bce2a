//! Runs the commands in the documents at the top level and in `gateway-plugin/docs`, and checks their configurations and links.
//!
//! - Blocks marked `sh` are commands. All blocks of a page run in one shell, in an empty directory.
//! - Other blocks are files if their first line is a comment with a file name, for example `# covey.toml`.
//! - Blocks marked `toml` must be valid configurations, or become valid after [`BASE`]. The file [`SCENARIO`] must be a valid scenario.
//! - Addresses `10.0.0.*` become loopback addresses. Numbers from 5000 to 9999 are ports, which are replaced by free ones.
//! - Blocks in HTML comments are for the test only.
//! - A line `<!-- run by: make TARGET, FILE -->` leaves the following blocks to another check, whose FILE reads them from the page.
//!   `<!-- run by: make test -->` ends this.
//!
//! `docs.sh` replaces programs that are missing on test machines. Needs the `covey` binary, as `demo` does.
//! `COVEY_PAGES=sizing.md,README.md` runs only these pages.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use covey_sim::scenario::file::{Overrides, Scenario};

use crate::process::binary;

const START: &str = include_str!("docs.sh");
/// Settings that every configuration needs.
const BASE: &str = "models = ['Qwen/Qwen3-8B']\n";
const BASE_WORKERS: &str = "workers = [{ id = 'w0', url = 'http://10.0.0.10:8000' }]\n";
/// Name of the scenario file of a page.
const SCENARIO: &str = "fleet.toml";
/// Languages of blocks. Commands in any other one, such as `bash`, would not be run.
const LANGUAGES: [&str; 8] = ["sh", "toml", "text", "yaml", "json", "ini", "nginx", "rust"];

/// A fenced block of a page.
#[derive(Debug, PartialEq)]
struct Block {
    language: String,
    text: String,
    /// The other check that runs it, as `TARGET, FILE`.
    check: Option<String>,
}

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .unwrap()
}

/// Returns the paths of all pages.
fn pages() -> Vec<PathBuf> {
    let folders = ["", "gateway-plugin/docs"].map(|name| repository().join(name));
    let mut pages: Vec<_> = folders
        .iter()
        .flat_map(|folder| fs::read_dir(folder).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|kind| kind == "md"))
        .collect();
    pages.sort();
    pages
}

fn name_of(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

/// Splits a page into its blocks, also the indented ones in lists, and its other lines.
fn parse(page: &str) -> (Vec<Block>, Vec<&str>) {
    let (mut blocks, mut prose, mut check) = (Vec::new(), Vec::new(), None);
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        if let Some(rest) = line.trim().strip_prefix("<!-- run by: make ") {
            check = Some(rest.trim_end_matches(" -->")).filter(|check| *check != "test");
        }
        let Some(language) = line.trim().strip_prefix("```") else {
            prose.push(line);
            continue;
        };
        let indent = &line[..line.len() - line.trim_start().len()];
        let text: Vec<_> = lines
            .by_ref()
            .take_while(|line| line.trim() != "```")
            .map(|line| line.strip_prefix(indent).unwrap_or(line))
            .collect();
        blocks.push(Block {
            language: language.to_owned(),
            text: text.join("\n"),
            check: check.map(str::to_owned),
        });
    }
    (blocks, prose)
}

/// Returns the script that runs the blocks of a page.
fn script(page: &str) -> String {
    let mut script = START.to_owned();
    let (blocks, _) = parse(page);
    let own = blocks.iter().filter(|block| block.check.is_none());
    for (number, block) in own.enumerate() {
        let (language, text) = (block.language.as_str(), block.text.as_str());
        let comment = text.lines().next().and_then(|line| line.strip_prefix("# "));
        let name = comment.filter(|name| name.contains('.') && !name.contains([' ', '/']));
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
fn run(page: &Path, covey: &Path) -> Result<(), String> {
    let folder = tempfile::tempdir().unwrap();
    let [file, output, work] =
        ["page.sh", "output.txt", "work"].map(|name| folder.path().join(name));
    fs::create_dir(&work).unwrap();
    fs::write(
        &file,
        with_free_ports(&script(&fs::read_to_string(page).unwrap())).replace("10.0.0.", "127.0.0."),
    )
    .unwrap();
    let log = File::create(&output).unwrap();
    let path = format!(
        "{}:{}",
        covey.parent().unwrap().display(),
        std::env::var("PATH").unwrap_or_default()
    );
    // `make check-guides` runs the simulations, which take minutes.
    let is_long = std::env::var_os("COVEY_SIMULATOR").is_some();
    let seconds_max = if is_long { "3600" } else { "180" };
    let mut shell = Command::new("timeout");
    shell
        .args([seconds_max, "bash", "-euo", "pipefail"])
        .arg(&file)
        .current_dir(&work)
        .process_group(0);
    shell
        .env("PATH", path)
        .env("COVEY_BINARY", binary())
        .env("REPOSITORY", repository())
        .env("PAGE", page);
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
    let covey = binary();
    let mut pages = pages();
    if let Ok(names) = std::env::var("COVEY_PAGES") {
        let names: Vec<_> = names.split(',').collect();
        pages.retain(|path| names.contains(&name_of(path)));
        assert_eq!(pages.len(), names.len(), "{names:?} are not all pages");
    }
    let failed: Vec<String> = pages
        .iter()
        .filter_map(|path| {
            let error = run(path, &covey).err()?;
            Some(format!("{}: {error}", path.display()))
        })
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
}

/// Checks that the recipe of the target starts the file, or another one in its directory, and that the file names the page.
fn verify(check: &str, page: &str) -> Result<(), String> {
    let (target, file) = check.split_once(", ").ok_or("write `make TARGET, FILE`")?;
    let makefile = fs::read_to_string(repository().join("Makefile")).unwrap();
    let (_, rule) = makefile
        .split_once(&format!("\n{target}:"))
        .ok_or("the Makefile has no such target")?;
    let recipe = rule.split("\n\n").next().unwrap();
    let folder = Path::new(file).parent().unwrap();
    let test = format!("--test {}", name_of(folder));
    if !recipe.contains(folder.to_str().unwrap()) && !recipe.contains(&test) {
        return Err(format!("the target does not run {file}"));
    }
    match fs::read_to_string(repository().join(file)) {
        Ok(text) if text.contains(page) => Ok(()),
        _ => Err(format!("{file} does not read this page")),
    }
}

#[test]
fn no_block_of_commands_escapes_the_checks() {
    for path in pages() {
        let (page, text) = (name_of(&path), fs::read_to_string(&path).unwrap());
        for block in parse(&text).0 {
            let is_known = LANGUAGES.contains(&block.language.as_str());
            assert!(is_known, "{page}: use one of {LANGUAGES:?}: {block:?}");
            if let Some(check) = &block.check {
                assert_eq!(verify(check, page), Ok(()), "{page}: make {check}");
            }
        }
    }
}

#[test]
fn blocks_in_lists_are_run_and_those_of_other_checks_are_not() {
    let page = "- a\n  ```sh\n  one\n  ```\n<!-- run by: make check-x, x/y -->\n```sh\ntwo\n```\n\
                <!-- run by: make test -->\n```sh\nthree\n```\n";
    assert_eq!(script(page), format!("{START}one\nthree\nfinish\n"));
    assert!(verify("check-x, sim/fuzz/run.sh", "cargo").is_err());
    assert!(verify("lint, sim/fuzz/run.sh", "cargo").is_err());
    assert!(verify("fuzz, sim/fuzz/run.sh", "README.md").is_err());
    assert_eq!(verify("fuzz, sim/fuzz/run.sh", "cargo"), Ok(()));
}

/// Returns the anchors of the headings, by GitHub's rule.
fn anchors(page: &str) -> Vec<String> {
    let is_kept = |c: &char| c.is_alphanumeric() || ['-', '_'].contains(c);
    let (_, prose) = parse(page);
    let headings = prose.into_iter().filter(|line| line.starts_with('#'));
    headings
        .map(|line| line.trim_start_matches(['#', ' ']).to_lowercase())
        .map(|title| title.replace(' ', "-").chars().filter(is_kept).collect())
        .collect()
}

#[test]
fn every_link_in_the_documentation_has_a_target() {
    let mut broken = Vec::new();
    for path in pages() {
        let page = fs::read_to_string(&path).unwrap();
        let links = page.split("](").skip(1);
        let links = links.filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => path.clone(),
                _ => path.with_file_name(file),
            };
            let has_anchor = |text: String| anchors(&text).iter().any(|it| it == anchor);
            let exists = match anchor {
                "" => target.exists(),
                _ => fs::read_to_string(target).is_ok_and(has_anchor),
            };
            if !exists {
                broken.push(format!("{} links to {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}
