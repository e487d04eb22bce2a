//! Runs the changelog's commands that convert the configuration of commit a3c09970, on files that its `covey init` wrote.
//!
//! The expected key IDs are those that gateways of that commit reported for the same files.

use std::fs;
use std::path::Path;
use std::process::Command;

use covey_mesh_net::SecretFile;

use crate::kit::*;

const CHANGELOG: &str = include_str!("../../../../CHANGELOG.md");
const OLD_CONFIG: &str = include_str!("../old-init/covey.toml");
const OLD_SECRET: &str = include_str!("../old-init/mesh.secret");
const OLD_HASH_KEY: &str = include_str!("../old-init/hash.key");
const OLD_KEY_ID: &str = "7d749706a1e1e24d";

/// Returns the commands of the changelog's step "Keep the hash key".
fn commands() -> &'static str {
    let (_, step) = CHANGELOG.split_once("\n### Keep the hash key\n").unwrap();
    let mut blocks = step.split("```sh\n").skip(1);
    blocks.next().unwrap().split_once("```").unwrap().0
}

/// Writes the old files, with the given contents of `hash.key`.
fn write_old_files(dir: &Path, hash_key: &[u8]) {
    fs::write(dir.join("covey.toml"), OLD_CONFIG).unwrap();
    write_private(&dir.join("mesh.secret"), OLD_SECRET).unwrap();
    fs::write(dir.join("hash.key"), hash_key).unwrap();
}

/// Converts the files in `dir`, and returns the ID of the resulting hash key.
fn convert(dir: &Path) -> String {
    let programs = binary().parent().unwrap().display().to_string();
    let mut shell = Command::new("/bin/sh");
    shell.args(["-ec", commands()]).current_dir(dir).env_clear();
    shell.env("PATH", format!("{programs}:/usr/bin:/bin"));
    let (code, _, error) = output_of(&mut shell);
    assert_eq!(code, Some(0), "{error}");

    let secret_file = SecretFile::read(&dir.join("mesh.secret")).unwrap();
    format!("{:016x}", secret_file.hash_key().id().0)
}

#[test]
fn every_form_of_the_old_hash_key_file_keeps_its_key_id() {
    let digits = OLD_HASH_KEY.trim();
    let raw: Vec<u8> = (0..32)
        .map(|index| u8::from_str_radix(&digits[2 * index..][..2], 16).unwrap())
        .collect();
    let edited = format!(" {}\r\n\r\n", digits.to_uppercase());

    for hash_key in [
        OLD_HASH_KEY.as_bytes(),
        digits.as_bytes(),
        edited.as_bytes(),
        &raw,
    ] {
        let dir = tempfile::tempdir().unwrap();
        write_old_files(dir.path(), hash_key);
        assert_eq!(convert(dir.path()), OLD_KEY_ID, "{hash_key:?}");
        assert_eq!(convert(dir.path()), OLD_KEY_ID, "a second run");
    }
}

#[test]
fn the_error_for_the_old_configuration_points_to_the_changelog() {
    let dir = tempfile::tempdir().unwrap();
    write_old_files(dir.path(), OLD_HASH_KEY.as_bytes());

    let mut check = covey(&["gateway", "--check", "covey.toml"]);
    let (code, _, error) = output_of(check.current_dir(dir.path()));
    assert_eq!(code, Some(2));
    assert!(
        error.contains("`hash_key_file`") && error.contains("CHANGELOG.md"),
        "{error}"
    );
}

#[test]
fn without_the_old_hash_key_file_the_commands_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    write_old_files(dir.path(), b"");
    fs::remove_file(dir.path().join("hash.key")).unwrap();

    // An interactive shell goes on after an error.
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", commands()]).current_dir(dir.path());
    output_of(shell.env_clear().env("PATH", "/usr/bin:/bin"));

    let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
    assert_eq!(read("mesh.secret"), OLD_SECRET);
    assert_eq!(read("covey.toml"), OLD_CONFIG);
}
