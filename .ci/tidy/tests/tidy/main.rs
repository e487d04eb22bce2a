//! Checks of the code base: headers, import cycles, layers, scattered types, disabled lints, unsafe code, checkers of
//! the invariants, paths.

mod impls;
mod imports;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Files that can contain unsafe code. Each needs a benchmark, and a `SAFETY` comment for each block.
const UNSAFE_ALLOWED: [&str; 0] = [];
/// Invariants that must have a checker in the simulator.
const INVARIANTS: [u32; 9] = [1, 2, 3, 4, 5, 6, 9, 10, 20];
const FOLDERS: [&str; 6] = ["crdt", "mesh", "gateway-plugin", "sim", "benches", ".ci"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("the package lies in the workspace")
        .to_owned()
}

/// Adds the path and the text of all files below `folder`, except hidden files and build output.
fn files_below(folder: &Path, found: &mut Vec<(String, String)>) {
    let mut entries: Vec<_> = fs::read_dir(folder)
        .expect("a folder can be read")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    entries.sort();
    for path in entries {
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if name.starts_with('.')
            || ["target", "node_modules", "dist", "upstream", "Cargo.lock"].contains(&name)
        {
            continue;
        }
        if path.is_dir() {
            files_below(&path, found);
        } else if let Ok(text) = fs::read_to_string(&path) {
            let relative = path
                .strip_prefix(root())
                .expect("below the root")
                .to_string_lossy()
                .into_owned();
            found.push((relative, text));
        }
    }
}

/// Returns the path and the text of all text files of the workspace.
fn texts() -> Vec<(String, String)> {
    let mut found = Vec::new();
    FOLDERS
        .iter()
        .for_each(|package| files_below(&root().join(package), &mut found));
    let at_the_top = [
        "README.md",
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "Makefile",
        "Cargo.toml",
        "deny.toml",
    ];
    for name in at_the_top {
        if let Ok(text) = fs::read_to_string(root().join(name)) {
            found.push((name.into(), text));
        }
    }
    assert!(found.len() > 50, "the workspace was found");
    found
}

fn sources() -> Vec<(String, String)> {
    texts()
        .into_iter()
        .filter(|(path, _)| path.ends_with(".rs"))
        .collect()
}

/// Returns the lines outside comments for which `is_wrong` returns `true`, with path and number.
fn lines_where(sources: &[(String, String)], is_wrong: impl Fn(&str) -> bool) -> Vec<String> {
    let mut wrong = Vec::new();
    for (path, text) in sources {
        for (line, number) in text.lines().zip(1..) {
            if !line.trim_start().starts_with("//") && is_wrong(line) {
                wrong.push(format!("{path}:{number}: {}", line.trim()));
            }
        }
    }
    wrong
}

fn assert_none(wrong: &[String], rule: &str) {
    assert!(wrong.is_empty(), "{rule}:\n  {}", wrong.join("\n  "));
}

#[test]
fn every_file_has_a_header() {
    let without: Vec<_> = sources()
        .into_iter()
        .filter(|(_, text)| !text.starts_with("//! "))
        .map(|(path, _)| path)
        .collect();
    assert_none(&without, "files that do not start with `//!`");
}

#[test]
fn no_files_import_each_other() {
    assert_none(
        &imports::cycles(&sources()),
        "import cycles; pass the parts that a function needs, or move the shared type",
    );
}

#[test]
fn no_type_is_spread_over_more_than_three_files() {
    assert_none(
        &impls::scattered(&sources(), 3),
        "types with `impl` blocks in more than three files; give a part its own type, or merge the files",
    );
}

/// Checks the imports of the package in `folder` against the diagram under "Layers" in its README.
fn assert_layered(folder: &str) {
    assert_follows_diagram(&[folder], "## Layers");
}

/// Checks the imports in a package, or in one of its modules, against the diagram under `heading` in the package's README.
fn assert_follows_diagram(parent: &[&str], heading: &str) {
    let readme = root().join(parent[0]).join("README.md");
    let page = fs::read_to_string(readme).expect("the package has a README");
    let (_, section) = page.split_once(heading).expect("the section exists");
    let diagram = section
        .split("```")
        .nth(1)
        .expect("the section has a diagram");

    // A line has the modules of one layer, and after two spaces their description.
    let layers: Vec<Vec<&str>> = diagram
        .lines()
        .skip(1)
        .filter_map(|line| line.split("  ").next())
        .map(|names| names.split(", ").collect())
        .collect();
    assert_none(
        &imports::upward(&sources(), parent, &layers),
        "imports against the layers in the package's README; pass the parts that a function needs, or move the shared type down",
    );
}

#[test]
fn the_router_imports_only_downwards() {
    assert_layered("gateway-plugin/router");
}

#[test]
fn the_protocol_imports_only_downwards() {
    assert_layered("mesh");
}

#[test]
fn the_driver_imports_only_downwards() {
    assert_layered("mesh/net");
}

#[test]
fn the_simulator_imports_only_downwards() {
    assert_layered("sim");
    assert_follows_diagram(&["sim", "world"], "## Inside `world`");
}

fn sources_in(folders: &[&str]) -> Vec<(String, String)> {
    let mut found = sources();
    found.retain(|(path, _)| folders.iter().any(|folder| path.starts_with(folder)));
    assert!(!found.is_empty(), "{folders:?} should exist");
    found
}

/// A method call needs no import, so a type in several files could hide a cycle of calls between them.
#[test]
fn each_type_of_the_simulated_world_is_in_one_file() {
    let scattered = impls::scattered(&sources_in(&["sim/src/world/"]), 1);
    assert_none(&scattered, "types of `world` with methods in several files");
}

#[test]
fn checkers_and_meters_cannot_change_the_simulated_world() {
    let parts = [
        "World", "Timeline", "Plan", "Mesh", "Host", "Node", "Router", "Links", "Network", "Fleet",
        "Engines", "Feeds", "Service", "Clients", "InFlight",
    ];
    let observers = sources_in(&["sim/src/world/checkers/", "sim/src/world/meters/"]);

    let wrong = lines_where(&observers, |line| {
        line.split("mut ").skip(1).any(|borrowed| {
            let mut words = borrowed.split(|c: char| !c.is_alphanumeric());
            words
                .find(|word| !word.is_empty())
                .is_some_and(|name| parts.contains(&name))
        })
    });
    assert_none(
        &wrong,
        "observers that can change what they observe; return findings instead",
    );
}

#[test]
fn no_lint_and_no_test_is_disabled() {
    let attributes = [
        concat!("#[", "allow("),
        concat!("#![", "allow("),
        concat!("#[", "ignore"),
    ];
    let wrong = lines_where(&sources(), |line| {
        attributes.iter().any(|attribute| line.contains(attribute))
    });
    assert_none(
        &wrong,
        "disabled lints and tests; use `expect` with a reason for lints",
    );
}

#[test]
fn no_code_is_unsafe() {
    let word = concat!("un", "safe");
    let forms =
        [" {", " fn", " impl", " extern", " trait", "_code"].map(|form| format!("{word}{form}"));
    let checked: Vec<_> = sources()
        .into_iter()
        .filter(|(path, _)| !UNSAFE_ALLOWED.contains(&path.as_str()))
        .collect();
    let wrong = lines_where(&checked, |line| {
        forms.iter().any(|form| line.contains(form))
    });
    assert_none(&wrong, "unsafe code outside the list in this test");
}

#[test]
fn every_package_uses_the_lints_of_the_workspace() {
    let heading = "[lints]\nworkspace = true";
    let without: Vec<_> = texts()
        .into_iter()
        .filter(|(path, text)| {
            path.ends_with("Cargo.toml") && !text.contains("[workspace]") && !text.contains(heading)
        })
        .map(|(path, _)| path)
        .collect();
    assert_none(&without, "packages without the lints of the workspace");
}

#[test]
fn every_invariant_is_cited_by_its_checker() {
    let mut cited = BTreeSet::new();
    let mut wrong = Vec::new();
    for (path, text) in sources()
        .iter()
        .filter(|(path, _)| path.starts_with("sim/src/check/invariants/"))
    {
        // `fixture` is test support for the checkers.
        let Some(name) = path
            .rsplit('/')
            .next()
            .filter(|name| !["mod.rs", "fixture.rs"].contains(name))
        else {
            continue;
        };
        let number = name
            .trim_start_matches('i')
            .split('_')
            .next()
            .and_then(|digits| digits.parse::<u32>().ok());
        let header: String = text
            .lines()
            .take_while(|line| line.starts_with("//!"))
            .collect();
        match number {
            Some(number) if header.contains(&format!("I{number}")) => {
                cited.insert(number);
            }
            _ => wrong.push(path.clone()),
        }
    }
    // Convergence is a property of a whole run, not of one moment. The simulated world reports it.
    let reports = |number: &u32| {
        let report = format!("Violation::new(\"I{number}\"");
        sources()
            .iter()
            .any(|(path, text)| path.starts_with("sim/src/world/") && text.contains(&report))
    };
    cited.extend(INVARIANTS.iter().filter(|number| reports(number)));
    assert_none(
        &wrong,
        "checkers are named `i<number>_….rs` and cite their invariant in the header",
    );
    let missing: Vec<_> = INVARIANTS
        .iter()
        .filter(|number| !cited.contains(number))
        .map(|n| format!("I{n}"))
        .collect();
    assert_none(&missing, "invariants without a checker in the simulator");
}

#[test]
fn no_file_contains_an_absolute_path_of_a_machine() {
    let homes = [
        concat!("/ro", "ot/"),
        concat!("/ho", "me/"),
        concat!("/wo", "rk/"),
        concat!("/tmp/", "wt"),
    ];
    let starts_a_path =
        |line: &str, at: usize| !line[..at].ends_with(|before: char| before.is_alphanumeric());
    let is_named = |line: &str| {
        homes
            .iter()
            .any(|home| line.find(home).is_some_and(|at| starts_a_path(line, at)))
    };
    let mut wrong = Vec::new();
    for (path, text) in texts() {
        for (line, number) in text.lines().zip(1..) {
            if is_named(line) {
                wrong.push(format!("{path}:{number}: {}", line.trim()));
            }
        }
    }
    assert_none(&wrong, "absolute paths of a machine");
}
