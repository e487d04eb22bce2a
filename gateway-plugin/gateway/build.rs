//! Embeds the files of the dashboard (`dashboard/dist`, built by `make dashboard`) in an optimized build. Without them,
//! the gateway serves the plain page. Also finds the commit that `--version` shows.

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

/// Returns the commit of an optimized build: that of `COVEY_COMMIT`, of the source archive, or of the checkout.
fn commit() -> Option<String> {
    // Otherwise, each commit would rebuild the tests.
    if env::var("PROFILE").ok()? != "release" {
        return None;
    }
    println!("cargo::rerun-if-env-changed=COVEY_COMMIT");
    if let Some(given) = env::var("COVEY_COMMIT").ok().filter(|it| !it.is_empty()) {
        return Some(given);
    }
    let hash = if ARCHIVED_COMMIT.starts_with('$') {
        checked_out_commit()?
    } else {
        ARCHIVED_COMMIT.to_owned()
    };
    hash.get(..12).map(str::to_owned)
}

fn checked_out_commit() -> Option<String> {
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    // A packed branch has no file, but a commit also changes the reflog.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // A missing path would cause a rebuild each time.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--verify", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    // Without `--git-dir`, git would find any repository that contains a copy of the sources.
    let mut git = Command::new("git");
    let output = git.arg("--git-dir=../../.git").args(arguments).output();
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn embed_dashboard() -> io::Result<()> {
    let root =
        PathBuf::from(env::var("CARGO_MANIFEST_DIR").expect("cargo sets it")).join("../dashboard");
    let dist = root.join("dist");
    let mut files = Vec::new();
    if env::var("PROFILE").is_ok_and(|profile| profile != "release") {
        // A debug build reads the files at run time. Otherwise, each build of the page would rebuild the tests.
        println!("cargo::rustc-env=BUILT_DASHBOARD_DIR={}", dist.display());
        println!("cargo::rerun-if-changed=build.rs");
    } else if dist.join("index.html").is_file() {
        collect(&dist, &dist, &mut files)?;
        println!("cargo::rerun-if-changed=../dashboard/dist");
    } else {
        // A missing path would cause a rebuild each time. The parent folder changes when `dist` is created.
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
