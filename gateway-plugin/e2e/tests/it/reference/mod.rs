//! Generates the reference of settings, commands, scenario keys and engines. `make reference` writes the pages.

mod engines;
mod page;

use std::collections::BTreeMap;

use clap::{Arg, Command};
use covey_command_line::command;
use covey_gateway::config::{Settings, flag_for_setting};

use self::page::{check, escaped, table};

/// Commands for testing and demonstrating Covey. The page says what they do, and leaves their many flags to `--help`.
const TEST_COMMANDS: [&str; 6] = [
    "covey-sim demo",
    "covey-sim worker",
    "covey-sim live",
    "covey-sim swarm",
    "covey-sim shrink",
    "covey-sim scenarios",
];

/// The help of each duration flag has this remark. The page's introduction says it once.
const DURATION_UNITS: &str = " (seconds, or with a unit: ms, s, m, h)";

/// Maps the table row of each argument to the first command that has it.
type FirstUses = BTreeMap<[String; 2], String>;

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// Returns the default and the meaning of each key and table in `covey.toml`. A unit test checks its values.
fn described_settings() -> BTreeMap<String, [String; 2]> {
    let (mut all, mut header) = (BTreeMap::<String, [String; 2]>::new(), "");
    let file = read("gateway-plugin/docs/covey.toml");
    for line in file.lines() {
        let text = line.trim_start_matches("# ");
        let (code, comment) = text.split_once(" # ").unwrap_or((text, ""));
        let (code, comment) = (code.trim(), comment.trim());
        let (meaning, default) = comment
            .split_once("; default: ")
            .unwrap_or((comment, "none"));
        if code.starts_with('[') {
            header = code.trim_matches(['[', ']']);
            all.insert(header.to_owned(), [default, meaning].map(str::to_owned));
        } else if code.starts_with('"') {
            all.get_mut(header).unwrap()[1] += &format!(". Example: `{code}`");
        } else if let Some((key, value)) = code.split_once(" = ") {
            assert_ne!(meaning, "", "{key} needs a comment in covey.toml");
            let entry = match meaning.strip_suffix("; required") {
                Some(meaning) => [
                    "required".to_owned(),
                    format!("{meaning}. Example: `{value}`"),
                ],
                None if text == line || default == value => {
                    [format!("`{value}`"), meaning.to_owned()]
                }
                None => [default.to_owned(), format!("{meaning}. Example: `{value}`")],
            };
            all.insert(
                format!("{header}.{key}").trim_start_matches('.').to_owned(),
                entry,
            );
        }
    }
    all
}

/// Returns the keys that the parser accepts below a header. Its error for an unknown key lists them.
fn keys_below(header: &str) -> Option<Vec<String>> {
    let error = Settings::parse(&format!("{header}\n'?' = 0"))
        .err()?
        .to_string();
    let (_, keys) = error.split_once("valid keys are: ")?;
    Some(keys.split(", ").map(str::to_owned).collect())
}

/// Returns the table of the settings below a header, and the sections of its inner tables.
fn settings_below(
    header: &str,
    prefix: &str,
    described: &mut BTreeMap<String, [String; 2]>,
) -> String {
    let covey = command::<covey_gateway::cli::args::Cli>();
    // A picker has all flags of a gateway.
    let flags = || covey.find_subcommand("picker").unwrap().get_arguments();
    let (mut rows, mut sections) = (Vec::new(), String::new());
    for key in keys_below(header).unwrap() {
        let key = format!("{prefix}{key}");
        let [default, mut meaning] = described
            .remove(&key)
            .unwrap_or_else(|| panic!("covey.toml lacks {key}"));
        meaning[..1].make_ascii_uppercase();
        meaning.push('.');
        if let Some(flag) = flags().find(|it| it.get_long() == Some(&flag_for_setting(&key))) {
            meaning += &format!(" Flag: `--{}`.{}", flag_for_setting(&key), variable(flag));
        }
        match [format!("[{key}]"), format!("[[{key}]]")]
            .iter()
            .find(|it| keys_below(it).is_some())
        {
            Some(header) => {
                sections += &format!(
                    "\n## `{header}`\n\n{meaning}\n{}",
                    settings_below(header, &format!("{key}."), described)
                )
            }
            None => rows.push([format!("`{key}`"), default, meaning]),
        }
    }
    table(["key", "default", "meaning"], rows) + &sections
}

#[test]
fn settings() {
    let mut described = described_settings();
    check("settings.md", |_| settings_below("", "", &mut described));
    assert!(described.is_empty(), "not on the page: {described:?}");
}

fn variable(flag: &Arg) -> String {
    flag.get_env()
        .map(|name| format!(" Variable: `{}`.", name.display()))
        .unwrap_or_default()
}

fn arguments(command: &Command) -> Vec<[String; 2]> {
    let row = |arg: &Arg| {
        let help = arg
            .get_long_help()
            .or(arg.get_help())
            .unwrap_or_else(|| panic!("{arg} has no help"));
        let help = help.to_string().replace(DURATION_UNITS, "");
        let mut meaning = format!("{}.", help.trim_end_matches('.'));
        let values = Vec::from_iter(
            arg.get_possible_values()
                .iter()
                .map(|it| it.get_name().to_owned()),
        );
        let defaults = Vec::from_iter(
            arg.get_default_values()
                .iter()
                .map(|it| it.display().to_string()),
        );
        for (name, list) in [("Values", values), ("Default", defaults)] {
            if arg.get_action().takes_values() && !list.concat().is_empty() {
                meaning += &format!(" {name}: `{}`.", list.join("`, `"));
            }
        }
        // GitHub and MkDocs have no common escape for a bar within code.
        let name = format!("`{arg}`").replace('|', " or ");
        [name, meaning + &variable(arg)]
    };
    command
        .get_arguments()
        .filter(|it| !it.is_hide_set() && it.get_id() != "help")
        .map(row)
        .collect()
}

/// Returns the table of a command's arguments. Those that an earlier command has too only get a link to that command.
fn argument_table(command: &Command, name: &str, first_uses: &mut FirstUses) -> String {
    let mut rows = Vec::new();
    let mut shared_flags = BTreeMap::<String, Vec<String>>::new();
    for row in arguments(command) {
        let first_use = first_uses
            .entry(row.clone())
            .or_insert_with(|| name.to_owned());
        if first_use == name {
            rows.push(row);
        } else {
            let flag = row[0].trim_matches('`').split(' ').next().unwrap();
            let flags = shared_flags.entry(first_use.clone()).or_default();
            flags.push(format!("`{flag}`"));
        }
    }

    let mut text = table(["argument", "meaning"], rows);
    if !shared_flags.is_empty() {
        let links = Vec::from_iter(shared_flags.iter().map(|(other, flags)| {
            let anchor = other.replace(' ', "-");
            format!("{} as in [`{other}`](#{anchor})", flags.join(", "))
        }));
        text += &format!("\nIt takes {}.\n", links.join(", and "));
    }
    text
}

/// Returns the sections of a command and its subcommands.
fn sections(command: &Command, level: &str, first_uses: &mut FirstUses) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let about = command.get_long_about().or(command.get_about()).unwrap();
    let about = escaped(about.to_string().trim_end_matches('.'));
    let mut text = format!("\n{level} {name}\n\n{about}.\n");
    if TEST_COMMANDS.contains(&name) {
        return text + "See its `--help` for details.\n";
    }

    let usage = command.clone().render_usage();
    text += &format!("\n```text\n{usage}\n```\n");
    text += &argument_table(command, name, first_uses);

    for subcommand in command.get_subcommands() {
        if subcommand.get_name() != "help" {
            text += &sections(subcommand, "###", first_uses);
        }
    }
    text
}

#[test]
fn commands() {
    let mut programs = [
        command::<covey_gateway::cli::args::Cli>(),
        command::<covey_simulator_cli::commands::Cli>(),
    ];
    programs.iter_mut().for_each(Command::build);
    check("commands.md", |_| {
        let mut first_uses = FirstUses::new();
        programs
            .iter()
            .map(|program| sections(program, "##", &mut first_uses))
            .collect()
    });
}

/// Returns the keys of a struct with their doc comments.
fn fields<'a>(source: &'a str, name: &str) -> Vec<(&'a str, String)> {
    let (_, body) = source.split_once(&format!("struct {name} {{\n")).unwrap();
    let (mut all, mut doc, mut renamed) = (Vec::new(), Vec::new(), None);
    for line in body.lines().take_while(|line| *line != "}").map(str::trim) {
        if let Some(text) = line.strip_prefix("/// ") {
            doc.push(text);
        } else if line.starts_with("#[serde(rename") {
            renamed = line.split('"').nth(1);
        } else if let Some((field, _)) = line.split_once(": ") {
            let key = renamed.take().or(field.rsplit(' ').next()).unwrap();
            all.push((key, std::mem::take(&mut doc).join(" ")));
        }
    }
    all
}

/// A unit test of the simulator compares the keys and defaults on the page with those of its parser.
#[test]
fn scenario_keys() {
    let files = [
        "sim/src/scenario/file/keys.rs",
        "sim/src/scenario/file/expect.rs",
    ];
    let source = files.map(read).concat();
    check("scenario-keys.md", |part| {
        let (name, prefix) = part.split_once(' ').unwrap_or((part, ""));
        let rows = fields(&source, name).into_iter().map(|(key, doc)| {
            assert_ne!(doc, "", "{prefix}{key} needs a doc comment");
            let (meaning, default) = doc.split_once(" Default: ").unwrap_or((&doc, "none"));
            let default = default.trim_end_matches('.').to_owned();
            [format!("`{prefix}{key}`"), default, meaning.to_owned()]
        });
        table(["key", "default", "meaning"], rows)
    });
}
