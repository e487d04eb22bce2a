//! Embeds the dashboard (`dashboard/dist`, built by `make dashboard`) in release builds, and determines the commit that
//! `--version` prints. The build also succeeds if the dashboard has not been built.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// `git archive` replaces this with the commit (`export-subst` in `.gitattributes`).
const ARCHIVED_COMMIT: &str = "$Format:%H$";

fn main() -> io::Result<()> {
    let commit = commit().unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=COVEY_BUILT_COMMIT={commit}");
    embed_dashboard()
}

/// Returns the commit of a release build, taken from `COVEY_COMMIT`, the source archive or the Git checkout, in that
/// order.
fn commit() -> Option<String> {
    // Debug builds omit the commit, because every new commit would rebuild the tests.
    if env::var("PROFILE").ok()? != "release" {
        return None;
    }

    println!("cargo::rerun-if-env-changed=COVEY_COMMIT");
    if let Ok(commit) = env::var("COVEY_COMMIT")
        && !commit.is_empty()
    {
        return Some(commit);
    }

    let hash = if ARCHIVED_COMMIT.starts_with('$') {
        checked_out_commit()?
    } else {
        ARCHIVED_COMMIT.to_owned()
    };
    hash.get(..12).map(str::to_owned)
}

/// Returns the hash of `HEAD`, and tells Cargo to rerun this script when it changes.
fn checked_out_commit() -> Option<String> {
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    // A packed branch has no file, but a commit also changes the reflog.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo would rerun the script on every build if a watched path were missing.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }

    git(&["rev-parse", "--verify", "HEAD"])
}

/// Runs Git in this project's repository and returns its trimmed output, or `None` if it fails.
fn git(arguments: &[&str]) -> Option<String> {
    // Without `--git-dir`, git would find any repository that contains a copy of the sources.
    let mut git = Command::new("git");
    let output = git.arg("--git-dir=../../.git").args(arguments).output();
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

/// Generates `dashboard_assets.rs`, a slice with the name and contents of each dashboard file.
fn embed_dashboard() -> io::Result<()> {
    let root =
        PathBuf::from(env::var("CARGO_MANIFEST_DIR").expect("cargo sets it")).join("../dashboard");
    let dist = root.join("dist");

    let mut files = Vec::new();
    if env::var("PROFILE").is_ok_and(|profile| profile != "release") {
        // Debug builds read the files at run time, so that rebuilding the dashboard does not rebuild the tests.
        println!("cargo::rustc-env=BUILT_DASHBOARD_DIR={}", dist.display());
        println!("cargo::rerun-if-changed=build.rs");
    } else if dist.join("index.html").is_file() {
        collect(&dist, &dist, &mut files)?;
        println!("cargo::rerun-if-changed=../dashboard/dist");
    } else {
        // Watching the missing `dist` would rerun the script on every build, so watch its parent instead.
        println!("cargo::rerun-if-changed=../dashboard");
    }
    files.sort();

    let mut code = String::from("&[\n");
    for (name, path) in files {
        writeln!(code, "    ({name:?}, include_bytes!({path:?})),")
            .expect("writing to a string cannot fail");
    }
    code.push_str("]\n");

    let out = PathBuf::from(env::var("OUT_DIR").expect("cargo sets it"));
    fs::write(out.join("dashboard_assets.rs"), code)
}

/// Adds all files below `dir`, with their paths relative to `base`.
fn collect(base: &Path, dir: &Path, files: &mut Vec<(String, PathBuf)>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(base, &path, files)?;
        } else if let Ok(name) = path.strip_prefix(base) {
            files.push((name.to_string_lossy().replace('\\', "/"), path));
        }
    }
    Ok(())
}
