//! Runs the commands in the documents at the top level, in `gateway-plugin/docs` and in `mesh/PROTOCOL.md`, and checks
//! their configurations and links.
//!
//! - Blocks marked `sh` are commands. All blocks of a page run once, in one shell and in an empty directory.
//! - A block marked `text` directly after commands is their output: they must print each of its lines. A line
//!   `<!-- varies: REGEX -->` before it excludes values such as times. Examples from other runs follow a sentence.
//! - Other blocks are files if their first line is a comment with a file name, for example `# covey.toml`.
//! - Blocks marked `toml` must be valid configurations, or become valid after [`BASE`]. The file [`SCENARIO`] must be a
//!   valid scenario.
//! - Wildcard addresses and `10.0.0.*` become loopback addresses. Numbers from 5000 to 9999 are ports, which are
//!   replaced by free ones.
//! - After a command that starts an engine in the background, the script waits until the engine responds.
//! - Blocks in HTML comments, and lines `<!-- test: COMMAND -->`, are for the test only. They wait where a reader
//!   would.
//! - A line `<!-- run by: make check-NAME, FILE -->` leaves the following blocks to that check, whose FILE reads them
//!   from the page. `<!-- run by: make check -->` ends this.
//!
//! `docs.sh` has the functions for waiting, and replaces programs that are missing on test machines.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use covey_simulator::scenario::file::{Overrides, Scenario};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::kit::*;

const START: &str = include_str!("docs.sh");
/// Time after which a page counts as stuck. The simulations of `make check-guides` take minutes.
const TIMEOUT: Duration = Duration::from_secs(900);
/// Settings that every configuration needs.
const BASE: &str = "models = ['Qwen/Qwen3-8B']\n";
const BASE_WORKERS: &str = "workers = [{ id = 'w0', url = 'http://10.0.0.10:8000' }]\n";
/// Name of the scenario file of a page.
const SCENARIO: &str = "fleet.toml";
/// Languages of blocks. Commands in any other one, such as `bash`, would not be run.
const LANGUAGES: [&str; 9] = [
    "python", "sh", "toml", "text", "yaml", "json", "ini", "nginx", "rust",
];
/// Commands that start an engine.
const ENGINES: [&str; 5] = [
    "covey-sim worker ",
    "llama-server ",
    "vllm serve ",
    "sglang.launch_server ",
    "trtllm-serve ",
];

/// A fenced block of a page.
#[derive(Debug, Default)]
struct Block {
    language: String,
    text: String,
    /// The other check that runs it, as `TARGET, FILE`.
    check: Option<String>,
    /// The output that the page shows for these commands.
    output: Option<String>,
    /// Matches the parts of the output that differ between runs.
    varies: String,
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
    pages.push(repository().join("mesh/PROTOCOL.md"));
    pages.sort();
    pages
}

fn name_of(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

/// Splits a page into its blocks, also the indented ones in lists, and its other lines.
fn parse(page: &str) -> (Vec<Block>, Vec<&str>) {
    let (mut blocks, mut prose) = (Vec::<Block>::new(), Vec::new());
    let (mut check, mut follows_commands) = (None, false);
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let comment = |start| line.trim().strip_prefix(start)?.strip_suffix(" -->");
        let (language, text) = if let Some(command) = comment("<!-- test: ") {
            ("sh", command.to_owned())
        } else if let Some(language) = line.trim().strip_prefix("```") {
            let indent = &line[..line.len() - line.trim_start().len()];
            let text: Vec<_> = lines
                .by_ref()
                .take_while(|line| line.trim() != "```")
                .map(|line| line.strip_prefix(indent).unwrap_or(line))
                .collect();
            (language, text.join("\n"))
        } else {
            if let Some(target) = comment("<!-- run by: make ") {
                check = (target != "check").then_some(target);
            } else if let Some(pattern) = comment("<!-- varies: ") {
                blocks.last_mut().unwrap().varies = pattern.to_owned();
            } else if !line.is_empty() {
                follows_commands = false;
                prose.push(line);
            }
            continue;
        };
        if language == "text" && follows_commands {
            blocks.last_mut().unwrap().output = Some(text);
        } else {
            blocks.push(Block {
                language: language.to_owned(),
                text,
                check: check.map(str::to_owned),
                ..Block::default()
            });
        }
        follows_commands = language == "sh";
    }
    (blocks, prose)
}

/// Adds a wait after each start of an engine. A gateway is ready with one of its workers, so `/readyz` does not show
/// that all of them have started.
fn with_waits(commands: &str) -> String {
    let (mut lines, mut is_engine) = (Vec::new(), false);
    for line in commands.lines() {
        lines.push(line);
        is_engine |= !line.starts_with('#') && ENGINES.iter().any(|it| line.contains(it));
        if !line.ends_with('\\') && std::mem::take(&mut is_engine) && line.contains(" &") {
            lines.push("await_engine");
        }
    }
    lines.join("\n")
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
            ("sh", _) => match &block.output {
                None => writeln!(script, "{}", with_waits(text)),
                Some(shown) => writeln!(
                    script,
                    "{{\n{}\n}} > printed.txt\ncompare '{}' <<'EOF'\n{shown}\nEOF",
                    with_waits(text),
                    block.varies
                ),
            },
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
    /// Ports of the other pages, which run at the same time.
    static TAKEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let port = |word: &str| {
        word.parse::<u16>()
            .ok()
            .filter(|port| (5_000..10_000).contains(port))
    };
    // The second rank of an engine uses the next port.
    let ports: BTreeSet<u16> = script
        .split(is_separator)
        .filter_map(port)
        .flat_map(|port| [port, port + 1])
        .collect();
    let mut taken = TAKEN.lock();
    let is_free = |port: u16| {
        !taken.contains(&port)
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
            && UdpSocket::bind(("127.0.0.1", port)).is_ok()
    };
    // Below the ports that the system selects for port 0.
    let mut shifts = (0..5_000).map(|step| 5_000 + ((std::process::id() + step) % 5_000) as u16);
    let shift = shifts
        .find(|shift| ports.iter().all(|port| is_free(port + shift)))
        .expect("free ports");
    taken.extend(ports.iter().map(|port| port + shift));
    let shifted = |part: &str| {
        let word = part.trim_end_matches(is_separator);
        port(word).map_or_else(
            || part.to_owned(),
            |port| part.replacen(word, &(port + shift).to_string(), 1),
        )
    };
    script.split_inclusive(is_separator).map(shifted).collect()
}

/// Runs the text of a page. Returns its output if a command failed.
fn run(page: &str) -> Result<(), String> {
    let folder = tempfile::tempdir().unwrap();
    let [file, output, work] =
        ["page.sh", "output.txt", "work"].map(|name| folder.path().join(name));
    fs::create_dir(&work).unwrap();
    let script = with_free_ports(&script(page))
        .replace("10.0.0.", "127.0.0.")
        .replace("0.0.0.0", "127.0.0.1")
        .replace("tcp://*", "tcp://127.0.0.1");
    fs::write(&file, script).unwrap();
    let log = File::create(&output).unwrap();
    let path = format!(
        "{}:{}",
        binary().parent().unwrap().display(),
        std::env::var("PATH").unwrap_or_default()
    );
    let mut shell = Command::new("bash")
        .arg(&file)
        .current_dir(&work)
        .env("PATH", path)
        .env("REPOSITORY", repository())
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap();
    let (group, (sender, ended)) = (Pid::from_child(&shell), mpsc::channel());
    thread::spawn(move || sender.send(shell.wait().unwrap()));
    let status = ended.recv_timeout(TIMEOUT);
    // Processes in the background belong to the same group.
    let _ = kill_process_group(group, Signal::KILL);
    if status.is_ok_and(|status| status.success()) {
        return Ok(());
    }
    Err(format!(
        "{status:?}\n{}",
        String::from_utf8_lossy(&fs::read(output).unwrap())
    ))
}

/// Runs the pages whose names, in snake case and without `.md`, are selected.
fn run_pages(is_selected: impl Fn(&str) -> bool) {
    let mut pages = pages();
    pages.retain(|path| {
        let name = name_of(path).trim_end_matches(".md");
        is_selected(&name.to_lowercase().replace('-', "_"))
    });
    assert!(!pages.is_empty(), "there is no such page");
    for path in pages {
        if let Err(output) = run(&fs::read_to_string(&path).unwrap()) {
            panic!("{}: {output}", path.display());
        }
    }
}

/// Defines a test for each page that starts processes, so that they run at the same time, and one for all other pages.
macro_rules! pages {
    ($($page:ident)*) => {
        $(#[test]
        fn $page() {
            run_pages(|name| name == stringify!($page));
        })*

        #[test]
        fn other_pages() {
            run_pages(|name| ![$(stringify!($page)),*].contains(&name));
        }
    };
}

pages!(
    readme aiperf embedding engines envoy gateways mesh_mode models operations protocol restart runbook simulator size_a_fleet
    simulate_the_network gateway_resources start_llama_cpp start_vllm teams update_engines upgrade
);

#[test]
fn a_command_that_fails_is_not_repeated() {
    let output = run("```sh\ncovey status\n```").unwrap_err();
    assert_eq!(output.matches("covey status: ").count(), 1, "{output}");
}

#[test]
fn the_next_command_waits_for_an_engine_that_starts_late() {
    for engine in [
        "covey-sim worker --listen 127.0.0.1:8001",
        "vllm serve m \\\n --port 8001",
    ] {
        let page = format!("```sh\n(sleep 1; {engine}) &\ncurl http://127.0.0.1:8001/health\n```");
        assert_eq!(run(&page), Ok(()));
    }
}

#[test]
fn the_output_on_a_page_is_compared() {
    let page = "```sh\necho 960 tokens in 3 ms\n```\n\n<!-- varies: [0-9]+ ms -->\n```text\n";
    assert_eq!(run(&format!("{page}960 tokens in 12 ms\n```")), Ok(()));
    assert!(run(&format!("{page}961 tokens in 3 ms\n```")).is_err());
}

/// Checks that the check starts the file, or another one in its directory, and that the file names the page.
fn verify(check: &str, page: &str) -> Result<(), String> {
    let (target, file) = check.split_once(", ").ok_or("write `make TARGET, FILE`")?;
    let checks = fs::read_to_string(repository().join(".ci/check")).unwrap();
    let (_, rest) = checks
        .split_once(&format!("\n{}()", target.replace('-', "_")))
        .ok_or("there is no such check")?;
    let function = rest.split("\n}").next().unwrap();
    if !function.contains(Path::new(file).parent().unwrap().to_str().unwrap()) {
        return Err(format!("the check does not run {file}"));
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
                <!-- run by: make check -->\n```sh\nthree\n```\n";
    assert_eq!(script(page), format!("{START}one\nthree\nfinish\n"));
    assert!(verify("check-x, gateway-plugin/e2e/sidecars/page.py", "sidecar.md").is_err());
    assert!(
        verify(
            "check-dist, gateway-plugin/e2e/sidecars/page.py",
            "sidecar.md"
        )
        .is_err()
    );
    assert!(
        verify(
            "check-sidecars, gateway-plugin/e2e/sidecars/page.py",
            "README.md"
        )
        .is_err()
    );
    assert_eq!(
        verify(
            "check-sidecars, gateway-plugin/e2e/sidecars/page.py",
            "sidecar.md"
        ),
        Ok(())
    );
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
