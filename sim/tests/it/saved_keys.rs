//! Checks that no key in a saved scenario would change with the Rust name of its field or variant.
//!
//! The check reads the source code. It relies on rustfmt's layout, which has one field or variant per line.

use walkdir::WalkDir;

/// The folders and files that define the parts of a plan, relative to this package.
const PLAN_SOURCES: &[&str] = &[
    "src",
    "engine/src",
    "../gateway-plugin/router/src/slo.rs",
    "../gateway-plugin/router/src/tuning.rs",
    "../mesh/src/limits.rs",
];

#[test]
fn every_member_of_a_plan_states_its_key() {
    let mut wrong = Vec::new();
    for entry in PLAN_SOURCES.iter().flat_map(WalkDir::new) {
        let path = entry.unwrap().into_path();
        if path.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }

        let text = std::fs::read_to_string(&path).unwrap();
        let items = text.split("\n#[derive(").skip(1);
        for member in items.flat_map(members_without_key) {
            wrong.push(format!("{}: {member}", path.display()));
        }
    }

    assert!(
        wrong.is_empty(),
        "add `#[serde(rename = \"KEY\")]` to {wrong:#?}"
    );
}

/// Returns the members without `serde(rename)`, if a type is both written and read. `item` starts with the type's
/// derived traits.
fn members_without_key(item: &str) -> Vec<&str> {
    let Some((head, rest)) = item.split_once(" {\n") else {
        return Vec::new();
    };
    let is_stored = head.contains("Serialize") && head.contains("Deserialize");
    // A type that is converted, or that ends without a block, has no keys of its own.
    if !is_stored || head.contains("try_from") || head.contains(";\n") {
        return Vec::new();
    }

    let mut members = Vec::new();
    let mut has_key = false;
    let mut is_in_attribute = false;
    for line in rest.lines().take_while(|line| *line != "}").map(str::trim) {
        if is_in_attribute || line.starts_with("#[") {
            has_key |= line.contains("rename = ");
            is_in_attribute = !line.ends_with(']');
        } else if line.starts_with(char::is_alphabetic) {
            let is_untagged_variant =
                head.contains("untagged") && line.starts_with(char::is_uppercase);
            let has_inline_fields = line.contains("{ ");
            if has_inline_fields || !(has_key || is_untagged_variant) {
                members.push(line);
            }
            has_key = false;
        }
    }
    members
}

#[test]
fn members_without_a_key_are_found() {
    let item = r#"Serialize, Deserialize)]
enum Fault {
    #[serde(rename = "pause")]
    Pause {
        /// The gateway.
        #[serde(
            rename = "node",
            default
        )]
        gateway: usize,
        #[serde(default)]
        for_ms: u64,
    },
    Heal,
}
"#;
    assert_eq!(members_without_key(item), ["for_ms: u64,", "Heal,"]);
}
