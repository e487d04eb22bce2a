//! Keeps renamed `demo` and `live` arguments working, by rewriting them before the command line is parsed.

use std::ffi::OsString;

/// Where a name appears on the command line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    LiveCommand,
    Flag,
    /// An element of the comma-separated value of `--methods`.
    Method,
}

/// The renamed arguments, as `(kind, old name, new name)`.
const RENAMES: [(Kind, &str, &str); 3] = [
    (Kind::LiveCommand, "race", "benchmark"),
    (Kind::Flag, "--arms", "--methods"),
    (Kind::Method, "mesh", "covey"),
];

/// Replaces deprecated names in `arguments`, which start with the program name. Returns one warning per replacement.
pub(super) fn replace_old_names(arguments: &mut [OsString]) -> Vec<String> {
    let mut warnings = Vec::new();
    let [_program, command, rest @ ..] = arguments else {
        return warnings;
    };
    if command != "demo" && command != "live" {
        return warnings;
    }

    let mut follows_methods_flag = false;
    for (index, argument) in rest.iter_mut().enumerate() {
        let Some(text) = argument.to_str() else {
            continue;
        };

        let replacement = if index == 0 && command == "live" {
            current_name(Kind::LiveCommand, text, &mut warnings).to_owned()
        } else if follows_methods_flag {
            current_methods(text, &mut warnings)
        } else if let Some((flag, value)) = text.split_once('=') {
            match current_name(Kind::Flag, flag, &mut warnings) {
                "--methods" => format!("--methods={}", current_methods(value, &mut warnings)),
                flag => format!("{flag}={value}"),
            }
        } else {
            current_name(Kind::Flag, text, &mut warnings).to_owned()
        };

        follows_methods_flag = replacement == "--methods";
        *argument = replacement.into();
    }
    warnings
}

/// Replaces deprecated names in a comma-separated list of methods.
fn current_methods(list: &str, warnings: &mut Vec<String>) -> String {
    let methods: Vec<_> = list
        .split(',')
        .map(|method| current_name(Kind::Method, method, warnings))
        .collect();
    methods.join(",")
}

/// Returns the current spelling of `name`, and adds a warning if `name` is deprecated.
fn current_name<'a>(kind: Kind, name: &'a str, warnings: &mut Vec<String>) -> &'a str {
    for (renamed_kind, old, new) in RENAMES {
        if renamed_kind == kind && old == name {
            warnings.push(format!("`{old}` is deprecated; use `{new}` instead"));
            return new;
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_names_are_replaced_with_a_warning_and_other_values_are_kept() {
        for (given, expected, warnings) in [
            (
                "sim live race --arms off,mesh",
                "sim live benchmark --methods off,covey",
                3,
            ),
            (
                "sim demo --arms=mesh,off",
                "sim demo --methods=covey,off",
                2,
            ),
            (
                "sim demo --methods mesh --record mesh",
                "sim demo --methods covey --record mesh",
                1,
            ),
            (
                "sim live send --model=mesh",
                "sim live send --model=mesh",
                0,
            ),
            ("sim run race", "sim run race", 0),
            ("sim", "sim", 0),
        ] {
            let mut arguments: Vec<_> = given.split(' ').map(OsString::from).collect();
            assert_eq!(replace_old_names(&mut arguments).len(), warnings, "{given}");
            assert_eq!(arguments, expected.split(' ').collect::<Vec<_>>());
        }
    }
}
