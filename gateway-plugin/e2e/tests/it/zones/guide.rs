//! The setup in the zones guide works as written.

use std::fs;

use crate::kit::*;

const GUIDE: &str = include_str!("../../../../docs/zones.md");

/// Returns the arguments of the guide's first command line that starts with `start`.
fn arguments(start: &str) -> Vec<&'static str> {
    let line = GUIDE.lines().find(|line| line.starts_with(start));
    line.expect(start).split(' ').skip(1).collect()
}

#[test]
fn the_guide_extends_the_file_from_init_and_causes_no_warning() {
    let dir = tempfile::tempdir().unwrap();
    let run = |start| output_of(covey(&arguments(start)).current_dir(dir.path()));
    assert_eq!(run("covey init").0, Some(0));

    let (_, block) = GUIDE.split_once("```toml\n").unwrap();
    let (documented, _) = block.split_once("```").unwrap();
    let path = dir.path().join("covey.toml");
    let mut remaining = documented.lines();
    for written in fs::read_to_string(&path).unwrap().lines() {
        assert!(
            remaining.any(|line| line == written),
            "the guide lacks {written:?}"
        );
    }

    fs::write(&path, documented).unwrap();
    let (code, output, errors) = run("covey gateway --check");
    let text = output + &errors;
    assert!(code == Some(0) && !text.contains("warning"), "{text}");
    assert!(
        text.contains("in zone eu, and lists workers in eu, us"),
        "{text}"
    );
}
