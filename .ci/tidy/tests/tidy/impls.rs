//! Finds types whose inherent `impl` blocks are spread over too many files.
//!
//! Splitting an `impl` hides coupling and removes none, because each file can still change every field. The code is read
//! line by line, as rustfmt lays it out. Test code counts too.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the name of the struct or enum that a line defines.
fn defined_type(line: &str) -> Option<&str> {
    let mut words = line
        .split_whitespace()
        .skip_while(|word| word.starts_with("pub"));
    if !matches!(words.next()?, "struct" | "enum") {
        return None;
    }
    words.next()?.split(|c| !is_name_char(c)).next()
}

/// Returns the name of the type if `code` starts with an inherent `impl` block.
fn implemented_type(code: &str) -> Option<String> {
    let rest = code.trim_start_matches(' ').strip_prefix("impl")?;
    if !rest.starts_with([' ', '<']) {
        return None;
    }

    // Leave out everything in angle brackets. The arrow of a closure type closes none.
    let (header, _) = rest.split_once('{')?;
    let mut depth = 0;
    let mut outline = String::new();
    for c in header.replace("->", "").chars() {
        match c {
            '<' => depth += 1,
            '>' => depth -= 1,
            _ if depth == 0 => outline.push(c),
            _ => {}
        }
    }

    let words: Vec<_> = outline
        .split_whitespace()
        .take_while(|word| *word != "where")
        .collect();
    match words[..] {
        [path] => path.rsplit("::").next().map(str::to_owned),
        _ => None,
    }
}

/// Returns the one of `definitions` that is closest to `file` in the folder tree. This tells apart types of the same
/// name, without resolving imports. Between equally close namesakes, the choice is arbitrary.
fn closest<'a>(definitions: &[&'a str], file: &str) -> Option<&'a str> {
    let modules = |path: &str| -> Vec<String> {
        let names = path.trim_end_matches(".rs").split('/');
        names
            .filter(|name| *name != "mod")
            .map(str::to_owned)
            .collect()
    };

    let from = modules(file);
    definitions.iter().copied().max_by_key(|definition| {
        let to = modules(definition);
        let shared = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
        (shared, Reverse(to.len()))
    })
}

/// Returns each type that has inherent `impl` blocks in more than `files_max` files, with those files.
pub(crate) fn scattered(sources: &[(String, String)], files_max: usize) -> Vec<String> {
    let mut definitions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (file, text) in sources {
        for name in text.lines().filter_map(defined_type) {
            definitions.entry(name).or_default().push(file);
        }
    }

    let mut files_by_type: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for (file, text) in sources {
        let line_starts = text.match_indices('\n').map(|(at, _)| at + 1).chain([0]);
        for name in line_starts.filter_map(|at| implemented_type(&text[at..])) {
            // A type that a macro defines has no known file.
            let defined_in = definitions
                .get(name.as_str())
                .and_then(|files| closest(files, file));
            files_by_type
                .entry((name, defined_in))
                .or_default()
                .insert(file);
        }
    }

    files_by_type
        .into_iter()
        .filter(|(_, files)| files.len() > files_max)
        .map(|((name, _), files)| format!("{name}: {}", Vec::from_iter(files).join(", ")))
        .collect()
}

#[test]
fn a_fourth_file_is_found_but_traits_and_namesakes_do_not_count() {
    let sources = [
        (
            "p/src/a.rs",
            "pub(crate) struct A<T>(T);\nimpl A<u8> {}\nimpl A<u16> {}",
        ),
        ("p/src/a/b.rs", "impl<T: Fn() -> u8> A<T> {}"),
        ("p/src/c.rs", "impl<T> crate::A<T>\nwhere\n    T: Copy,\n{}"),
        (
            "p/src/traits.rs",
            "impl<T> From<T>\n    for A<T> {}\n// impl A {}",
        ),
        ("p/src/x/y/mod.rs", "enum A {}\nimpl A {}"),
        ("p/src/x/y/child.rs", "impl A {}"),
        ("p/src/d.rs", "mod inner {\n    impl A<u32> {}\n}"),
    ];
    let sources = sources.map(|(file, text)| (file.to_owned(), text.to_owned()));

    assert_eq!(scattered(&sources[..6], 3), [""; 0]);
    assert_eq!(
        scattered(&sources, 3),
        ["A: p/src/a.rs, p/src/a/b.rs, p/src/c.rs, p/src/d.rs"]
    );
}
