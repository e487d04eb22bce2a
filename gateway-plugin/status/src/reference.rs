//! Generates the dashboard's TypeScript types from the snapshot structs, and checks that the committed file is current.

use std::collections::BTreeMap;
use std::fs;

use covey_mesh::status::Phase;
use covey_mesh::subscriber::FeedHealth;
use covey_router::Slo;
use serde::Serialize;
use serde_json::{Value, json};
use ts_rs::{Config, TS, TypeVisitor};

use crate::snapshot::{CoverageRow, LinkRow};
use crate::{FoundWorkers, MeshSnapshot, SCHEMA, VERSION};

const PATH: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../dashboard/src/snapshot.generated.ts"
);
const HEADER: &str = "// Generated from the Rust types in gateway-plugin/status, which also document the fields. Do not edit.
// To update: COVEY_WRITE_GOLDEN=1 cargo test -p covey-status --lib reference::";

/// Collects the definitions of a type and of every type that it refers to.
struct Definitions {
    config: Config,
    by_name: BTreeMap<String, String>,
}

impl TypeVisitor for Definitions {
    fn visit<T: TS + 'static + ?Sized>(&mut self) {
        // Primitives and containers have no output path, and need no definition.
        if T::output_path().is_none() {
            return;
        }
        let definition = reformat(&T::inline(&self.config));
        if self
            .by_name
            .insert(T::ident(&self.config), definition)
            .is_none()
        {
            T::visit_dependencies(self);
        }
    }
}

/// Indents the fields of a definition and strips their doc comments, so that editing a comment leaves the file current.
fn reformat(definition: &str) -> String {
    let lines: Vec<_> = definition
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['/', '*']))
        .collect();
    lines.join("\n  ").replace(", }", ",\n}")
}

/// Infers the TypeScript type of a struct of numbers and booleans from its JSON.
fn flat_struct<T: Default + Serialize>() -> String {
    let fields: BTreeMap<String, Value> = serde_json::from_value(json!(T::default()))
        .expect("the type should serialize as a JSON object");
    let mut definition = "{\n".to_owned();
    for (name, value) in fields {
        assert!(value.is_boolean() || value.is_number(), "{name}: {value}");
        let field_type = if value.is_boolean() {
            "boolean"
        } else {
            "number"
        };
        definition += &format!("  {name}: {field_type},\n");
    }
    definition + "}"
}

/// Returns the union of the variants' JSON strings.
fn union(variants: &[impl Serialize]) -> String {
    let names: Vec<_> = variants
        .iter()
        .map(|variant| json!(variant).to_string())
        .collect();
    names.join(" | ")
}

/// Returns the contents of the generated file.
pub(crate) fn typescript() -> String {
    use FeedHealth::{Bootstrapping, Exact, Gap, Stale};

    // `JSON.parse` returns 64-bit integers as numbers, not as bigints.
    let config = Config::new().with_large_int("number");
    let not_derived = [
        // These structs are serialized as tuples.
        ("CoverageView", CoverageRow::name(&config)),
        ("LinkView", LinkRow::name(&config)),
        // These types belong to other crates, which do not depend on ts-rs.
        ("FeedHealth", union(&[Stale, Bootstrapping, Gap, Exact])),
        (
            "Phase",
            union(&[Phase::Joining, Phase::Clean, Phase::Dirty]),
        ),
        ("Slo", flat_struct::<Slo>()),
    ];
    let mut definitions = Definitions {
        config,
        by_name: not_derived
            .map(|(name, definition)| (name.to_owned(), definition))
            .into(),
    };
    definitions.visit::<MeshSnapshot>();
    definitions.visit::<FoundWorkers>();

    let mut file = format!(
        "{HEADER}\n\nexport const SCHEMA = {SCHEMA:?};\nexport const VERSION = {VERSION};\n"
    );
    for (name, definition) in definitions.by_name {
        file += &format!("\nexport type {name} = {definition};\n");
    }
    file
}

#[test]
fn the_dashboard_types_are_up_to_date() {
    let expected = typescript();
    if std::env::var_os("COVEY_WRITE_GOLDEN").is_some() {
        fs::write(PATH, &expected).expect("the generated file should be writable");
    }

    let committed = fs::read_to_string(PATH).expect("the generated file should exist");
    assert!(
        committed == expected,
        "{PATH} is stale: run this test with COVEY_WRITE_GOLDEN=1"
    );
}
