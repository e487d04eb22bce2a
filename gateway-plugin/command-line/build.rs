//! Determines the commit that `--version` prints.

use std::env;
use std::path::Path;
use std::process::Command;

/// `git archive` replaces this with the commit (`export-subst` in `.gitattributes`).
const ARCHIVED_COMMIT: &str = "$Format:%H$";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    let commit = commit().unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=COVEY_BUILT_COMMIT={commit}");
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
