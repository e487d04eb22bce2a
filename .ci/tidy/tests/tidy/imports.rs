//! Finds import cycles between the files of a package, and imports that point to a higher layer.
//!
//! A file imports another one if it names one of its items, also through a re-export. Test code does not count.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The folder of a package, followed by the names of modules and possibly of an item.
type ItemPath<'a> = Vec<&'a str>;
/// The files that each file imports.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

#[derive(Default)]
struct Module<'a> {
    file: &'a str,
    /// The paths that it uses, as they are written.
    used: Vec<ItemPath<'a>>,
    /// The paths of its `use` declarations, including re-exports.
    declared: Vec<ItemPath<'a>>,
}

/// Splits code into words and punctuation. Leaves out comments, and the unit tests at its end.
fn tokens(text: &str) -> Vec<&str> {
    let is_mark = |c: char| !c.is_alphanumeric() && c != '_';
    let code = text
        .lines()
        .take_while(|line| !line.ends_with("mod tests {"));
    code.filter_map(|line| line.split("//").next())
        .flat_map(|line| line.split_inclusive(is_mark))
        .flat_map(|part| <[&str; 2]>::from(part.split_at(part.trim_end_matches(is_mark).len())))
        .filter(|token| !token.trim().is_empty())
        .collect()
}

/// Adds the paths of a tree such as `a::{b, c::d}`. Returns the tokens after it.
fn read_tree<'a, 't>(
    tokens: &'t [&'a str],
    prefix: &[&'a str],
    paths: &mut Vec<ItemPath<'a>>,
) -> &'t [&'a str] {
    match tokens {
        [] | ["}", ..] => tokens,
        ["{", ..] => {
            let mut rest = tokens;
            while let ["{" | ",", next @ ..] = rest {
                rest = read_tree(next, prefix, paths);
            }
            &rest[1..]
        }
        [name, ":", ":", rest @ ..] => read_tree(rest, &[prefix, &[name]].concat(), paths),
        [name, "as", _, rest @ ..] | [name, rest @ ..] => {
            paths.push([prefix, &[name]].concat());
            rest
        }
    }
}

fn read_module<'a>(file: &'a str, text: &'a str) -> Module<'a> {
    let (tokens, mut module) = (
        tokens(text),
        Module {
            file,
            ..Module::default()
        },
    );
    let mut rest = &tokens[..];
    loop {
        rest = match rest {
            [] => return module,
            ["pub" | ")", "use", tree @ ..] => read_tree(tree, &[], &mut module.declared),
            ["use", tree @ ..] => {
                read_tree(tree, &[], &mut module.declared);
                read_tree(tree, &[], &mut module.used)
            }
            ["crate" | "super", ":", ":", ..] => read_tree(rest, &[], &mut module.used),
            [_, next @ ..] => next,
        };
    }
}

/// Returns the module that defines the item of a path; `from` itself if the item is in another package.
fn resolve<'a>(
    modules: &BTreeMap<ItemPath<'a>, Module<'a>>,
    from: &[&'a str],
    path: &[&'a str],
) -> ItemPath<'a> {
    let mut at = from.to_vec();
    for &name in path {
        match name {
            "crate" => at.truncate(1),
            "super" => _ = at.pop(),
            "self" => {}
            _ if modules.contains_key(&[&at[..], &[name]].concat()) => at.push(name),
            _ if at == from => break,
            _ => {
                let mut declared = modules.get(&at).into_iter().flat_map(|it| &it.declared);
                return match declared.find(|path| path.last() == Some(&name)) {
                    Some(path) => resolve(modules, &at, path),
                    None => at,
                };
            }
        }
    }
    at
}

fn shortest_cycle<'a>(graph: &Graph<'a>, start: &'a str) -> Option<Vec<&'a str>> {
    let (mut seen, mut walks) = (BTreeSet::new(), VecDeque::from([vec![start]]));
    loop {
        let walk = walks.pop_front()?;
        let imported = &graph[walk.last()?];
        if imported.contains(start) {
            return Some(walk);
        }
        let new = imported.iter().filter(|file| seen.insert(**file));
        walks.extend(new.map(|file| [&walk[..], &[file]].concat()));
    }
}

fn read_modules(sources: &[(String, String)]) -> BTreeMap<ItemPath<'_>, Module<'_>> {
    let mut modules = BTreeMap::new();
    for (file, text) in sources.iter().filter(|(file, _)| !file.contains("tests")) {
        if let Some((package, rest)) = file.trim_end_matches(".rs").split_once("/src/") {
            let names = rest
                .split('/')
                .filter(|name| !["lib", "mod"].contains(name));
            let path: ItemPath = [package].into_iter().chain(names).collect();
            modules.insert(path, read_module(file, text));
        }
    }
    modules
}

/// Returns the imports between the modules in `parent` that do not point to a lower layer, and the modules without a layer.
/// `parent` is a package, which may be followed by one of its modules. `layers` lists the modules, from the highest layer down.
pub(crate) fn upward(
    sources: &[(String, String)],
    parent: &[&str],
    layers: &[Vec<&str>],
) -> Vec<String> {
    let depth = |name: &str| layers.iter().position(|layer| layer.contains(&name));
    let modules = read_modules(sources);

    let mut wrong = BTreeSet::new();
    for (from, module) in &modules {
        let Some(&[importer, ..]) = from.strip_prefix(parent) else {
            continue;
        };
        if depth(importer).is_none() {
            wrong.insert(format!("{importer} has no layer"));
        }

        // A re-export is a dependency too.
        for path in module.used.iter().chain(&module.declared) {
            let to = resolve(&modules, from, path);
            let Some(inside) = to.strip_prefix(parent) else {
                continue;
            };
            let imported = inside.first().copied().unwrap_or("the crate root");
            if imported != importer && depth(imported) <= depth(importer) {
                wrong.insert(format!("{} imports {imported}", module.file));
            }
        }
    }
    wrong.into_iter().collect()
}

/// Returns the shortest cycles that have no file in common. A module can use the modules that contain it.
pub(crate) fn cycles(sources: &[(String, String)]) -> Vec<String> {
    let modules = read_modules(sources);
    let mut graph = Graph::new();
    for (from, module) in &modules {
        let imported = module.used.iter().map(|path| resolve(&modules, from, path));
        let files = imported
            .filter(|to| !from.starts_with(to))
            .map(|to| modules[&to].file);
        graph.insert(module.file, files.collect());
    }
    let mut cycles: Vec<_> = graph
        .keys()
        .filter_map(|file| shortest_cycle(&graph, file))
        .collect();
    cycles.sort_by_key(Vec::len);
    let mut listed = BTreeSet::new();
    cycles.retain(|cycle| cycle.iter().all(|file| listed.insert(*file)));
    cycles.iter().map(|cycle| cycle.join(" → ")).collect()
}

#[test]
fn a_cycle_through_a_re_export_is_found_and_one_with_a_child_is_not() {
    let sources = [
        ("p/src/lib.rs", "pub use a::A;"),
        ("p/src/a.rs", "use crate::{b::{B as C,}, c}; use child::D;"),
        ("p/src/a/child.rs", "use super::A;"),
        ("p/src/b.rs", "fn f(_: crate::A) {}"),
        ("p/src/c.rs", "// crate::A\nmod tests {\nuse crate::A;"),
    ];
    let sources = sources.map(|(file, text)| (file.to_owned(), text.to_owned()));
    assert_eq!(cycles(&sources), ["p/src/a.rs → p/src/b.rs"]);
}

#[test]
fn an_upward_import_is_found_even_through_the_crate_root() {
    let sources = [
        ("p/src/lib.rs", "pub use top::Top;"),
        ("p/src/top.rs", "use crate::{left::A, right::B};"),
        ("p/src/left/mod.rs", "pub use crate::right::B;"),
        ("p/src/right.rs", "fn f(_: crate::Top) {}"),
        ("p/src/stray.rs", ""),
    ];
    let sources = sources.map(|(file, text)| (file.to_owned(), text.to_owned()));
    assert_eq!(
        upward(&sources, &["p"], &[vec!["top"], vec!["left", "right"]]),
        [
            "p/src/left/mod.rs imports right",
            "p/src/right.rs imports top",
            "stray has no layer"
        ]
    );
}
