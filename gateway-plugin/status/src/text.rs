//! Parts of sentences for verdicts and incidents.

use covey_mesh::status::Phase;

/// Number of names that a list spells out.
const NAMES_MAX: usize = 4;

/// Lists the first names of `count` things, and the number of the others.
pub(super) fn list_of(names: &[impl AsRef<str>], count: usize) -> String {
    let shown: Vec<&str> = names.iter().take(NAMES_MAX).map(AsRef::as_ref).collect();
    match count.saturating_sub(shown.len()) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

/// Lists the first names, and the number of the others.
pub fn list(names: &[impl AsRef<str>]) -> String {
    list_of(names, names.len())
}

/// Returns the words for one thing, or those for several.
pub const fn plural<'a>(count: usize, one: &'a str, several: &'a str) -> &'a str {
    if count == 1 { one } else { several }
}

/// Returns a model as part of a sentence. Workers that report no model serve any, which is written as `*`.
pub(super) fn model(name: &str) -> String {
    match name {
        "" | "*" => "any model".to_owned(),
        name => format!("model {name}"),
    }
}

/// Formats a duration.
pub fn duration(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..10_000 => format!("{:.1} s", ms as f64 / 1e3),
        10_000..120_000 => format!("{} s", ms / 1_000),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        _ => format!("{} h", ms / 3_600_000),
    }
}

/// Returns the name of a phase.
pub const fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Joining => "joining",
        Phase::Clean => "clean",
        Phase::Dirty => "dirty",
    }
}

/// Describes a replica's phase to users, who need not know the protocol terms "clean" and "dirty".
pub const fn sync_state(phase: Phase) -> &'static str {
    match phase {
        Phase::Joining => "joining",
        Phase::Clean => "in sync",
        Phase::Dirty => "syncing",
    }
}
