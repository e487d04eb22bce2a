//! Fails if a documented name of the last release disappears without an entry in the changelog.
//!
//! `.ci/last-release-names.txt` has one line for each name, such as ``metric `covey_gateway_ready` ``. To remove a name,
//! copy its line into the changelog's table "Removed names". `make record-release` renews the file.
//!
//! Today's names come from the real [programs], and from the [files] that other tests compare with the code.

mod files;
mod programs;

use std::collections::BTreeSet;
use std::path::PathBuf;

use covey_testbed::launch::Wait;

use self::programs::LiveMesh;

const RELEASED_NAMES: &str = ".ci/last-release-names.txt";

/// Lines of the form ``KIND `NAME` ``.
type Names = BTreeSet<String>;

fn path(relative: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(relative)
}

fn read(relative: &str) -> String {
    std::fs::read_to_string(path(relative)).expect(relative)
}

/// Returns the names under "Removed names" in the versions after `released_version`. Each needs its upgrade step.
fn announced(changelog: &str, released_version: &str) -> Names {
    let (newer_versions, _) = changelog
        .split_once(&format!("\n## {released_version} "))
        .expect("the changelog has a section for the last release");

    let mut names = Names::new();
    let mut heading = "";
    for line in newer_versions.lines() {
        if line.starts_with('#') {
            heading = line;
        }

        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        if let ["", name, upgrade_step, ..] = cells[..]
            && heading == "### Removed names"
            && !upgrade_step.is_empty()
        {
            names.insert(name.to_owned());
        }
    }
    names
}

/// Returns whether `name` is a part of `whole`, as a flag is of its command, a key of its table, or a label of its metric.
fn is_part_of(name: &str, whole: &str) -> bool {
    let [(name_kind, name), (whole_kind, whole)] = [name, whole].map(|line| {
        let (kind, quoted) = line.split_once(" `").expect("a kind and a name");
        (kind, quoted.split('`').next().unwrap())
    });

    let can_contain = name_kind == whole_kind || whole_kind == "command";
    let rest = name.strip_prefix(whole).unwrap_or_default();
    can_contain && rest.starts_with([' ', '.', '[', '{'])
}

/// Returns the released names that are gone, although neither they nor a removed whole around them are announced.
fn unannounced(released: &Names, current: &Names, announced: &Names) -> Vec<String> {
    let (explained, mut unexplained): (Vec<String>, Vec<String>) = released
        .difference(current)
        .cloned()
        .partition(|name| announced.contains(name));

    unexplained.retain(|name| !explained.iter().any(|whole| is_part_of(name, whole)));
    unexplained
}

#[tokio::test(flavor = "multi_thread")]
async fn no_name_of_the_last_release_disappears_without_an_upgrade_step() {
    let mesh = LiveMesh::start().await;
    let mut current = files::names();
    current.extend(programs::offline_names());
    current.extend(mesh.names().await);

    let release = read(".ci/last-release");
    let header = format!(
        "# The documented names in {}. `make record-release` writes this file.",
        release.trim()
    );
    if std::env::var_os("COVEY_RECORD_RELEASE").is_some() {
        let lines = Vec::from_iter(current).join("\n");
        std::fs::write(path(RELEASED_NAMES), format!("{header}\n{lines}\n")).unwrap();
        return;
    }

    let recorded = read(RELEASED_NAMES);
    let (recorded_header, lines) = recorded.split_once('\n').unwrap();
    assert_eq!(recorded_header, header, "the list is from another release");
    let released: Names = lines.lines().map(str::to_owned).collect();
    let (version, _commit) = release.split_once(' ').unwrap();
    let announced = announced(&read("CHANGELOG.md"), version);

    // A live gateway omits some fields until it has measured them, so those get time to appear.
    let is_live = |name: &String| name.starts_with("JSON field `covey ");
    let mut missing = unannounced(&released, &current, &announced);
    let read_again = async || {
        if missing.iter().any(is_live) {
            current.extend(mesh.names().await);
            missing = unannounced(&released, &current, &announced);
        }
        missing.iter().any(is_live)
    };
    // The assertion below reports the fields that are still missing after a timeout.
    let _ = Wait::DEFAULT
        .until("the fields", read_again, |is_missing| !is_missing)
        .await;

    assert!(
        missing.is_empty(),
        "Restore these names of {version}, or list them under \"Removed names\" in CHANGELOG.md:\n{}",
        missing.join("\n")
    );
}

#[test]
fn only_a_whole_name_with_an_upgrade_step_in_a_newer_version_is_announced() {
    let changelog = "# Changelog
## 0.2.0 (in development)
### Removed names
| name | upgrade step |
|---|---|
| metric `a_total` | Use `a`, or metric `b`. |
| metric `c` | |
| Helm value `zone` | Use `region`. |
| command `covey diff` | Use `covey status`. |
| setting `mesh` | It still exists. |
### Fixed
| metric `d` | A fix. |
## 0.1.0 (2027-01-07)
### Removed names
| metric `e` | An earlier removal. |
";
    let announced = announced(changelog, "0.1.0");
    let current = Names::from(["setting `mesh`".to_owned()]);

    for (name, is_announced) in [
        ("metric `a_total`", true),
        ("metric `a_total{reason}`", true),
        ("metric `a`", false),
        ("metric `a_total_bytes`", false),
        ("metric `b`", false),
        ("metric `c`", false),
        ("metric `d`", false),
        ("metric `e`", false),
        ("setting `zone`", false),
        ("setting `mesh.name`", false),
        ("flag `covey diff --json`", true),
        ("flag `covey diff-all --json`", false),
    ] {
        let wholes = ["metric `a_total`", "command `covey diff`", "setting `mesh`"];
        let released = wholes.into_iter().chain([name]).map(str::to_owned);
        let missing = unannounced(&released.collect(), &current, &announced);
        assert_eq!(missing.is_empty(), is_announced, "{name}");
    }
}
