//! Embeds the dashboard's page, which `make dashboard` builds into `dist`.
//!
//! In the repository, `dist` is a symbolic link, and the page is optional, so that building Covey does not need npm.
//! `cargo package` replaces the link with the files. A package must contain the page, and fails to build without it.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    let dist = PathBuf::from(env::var("CARGO_MANIFEST_DIR").expect("cargo sets it")).join("dist");
    let is_in_repository = dist.is_symlink();
    let is_debug_build = env::var("PROFILE").is_ok_and(|profile| profile != "release");

    let mut files = Vec::new();
    if is_in_repository && is_debug_build {
        // The files are read at run time, so that rebuilding the dashboard does not rebuild the tests.
        println!("cargo::rustc-env=BUILT_DASHBOARD_DIR={}", dist.display());
        println!("cargo::rerun-if-changed=build.rs");
    } else if dist.join("index.html").is_file() {
        collect(&dist, &dist, &mut files)?;
        println!("cargo::rerun-if-changed=dist");
    } else if is_in_repository {
        // Watching the missing `dist` would rerun the script on every build, so watch the folder where it will appear.
        println!("cargo::rerun-if-changed=..");
    } else {
        println!("cargo::error=this package has no page: run `make dashboard` before packaging");
    }
    files.sort();

    write_asset_list(&files)
}

/// Generates `dashboard_assets.rs`, a slice with the name and contents of each file.
fn write_asset_list(files: &[(String, PathBuf)]) -> io::Result<()> {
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
