//! Command-line conventions shared by `covey` and `covey-sim`: exit codes, common flags and shell completions.
//!
//! Both programs parse their arguments with [`parse`], and their tests enforce the conventions with [`violations`].

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{Arg, ArgAction, Command, Parser, value_parser};
use clap_complete::Shell;
use covey_mesh::limits::{WIRE_VERSION, WIRE_VERSION_MIN};

/// The environment variable that sets `--admin`.
pub const ADMIN_VARIABLE: &str = "COVEY_ADMIN";
/// Default of `--admin`: a local gateway with the default settings.
pub const ADMIN_DEFAULT: &str = "127.0.0.1:9080";
/// Exit code of a command that could not run.
pub const COULD_NOT_RUN: u8 = 2;

/// The last line of every command's help.
const EXIT_CODES: &str =
    "Exit codes: 0 success, 1 the command ran and found a problem, 2 it could not run";

/// What `--version` prints after the program name.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let package = env!("CARGO_PKG_VERSION");
    let commit = env!("COVEY_BUILT_COMMIT");
    format!("{package} (commit {commit}, wire versions {WIRE_VERSION_MIN} to {WIRE_VERSION})")
});

/// Returns the exit code of a command that ran to completion: 0 if it found no problem, and 1 otherwise.
#[must_use]
pub const fn exit_code(is_success: bool) -> ExitCode {
    if is_success {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Builds a program's command tree, adding `--version`, `--completions`, and the exit codes to every help text.
#[must_use]
pub fn command<C: Parser>() -> Command {
    let completions = Arg::new("completions")
        .long("completions")
        .value_name("SHELL")
        .value_parser(value_parser!(Shell))
        .help("Print a completion script for the given shell");
    let program = C::command().arg(completions).subcommand_required(false);
    with_exit_codes(program.version(VERSION.as_str()))
}

/// Parses the process arguments. Exits the process after printing help, completions or a usage error.
#[must_use]
pub fn parse<C: Parser>() -> C {
    let mut program = command::<C>();
    let matches = program
        .try_get_matches_from_mut(std::env::args_os())
        .unwrap_or_else(|error| error.exit());

    if let Some(shell) = matches.get_one::<Shell>("completions") {
        // Generate into memory, because the generator panics if it writes to a closed pipe.
        let name = program.get_name().to_owned();
        let mut script = Vec::new();
        clap_complete::generate(*shell, &mut command::<C>(), name, &mut script);
        let _ = std::io::stdout().write_all(&script);
        std::process::exit(0);
    }

    C::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut program).exit())
}

fn with_exit_codes(command: Command) -> Command {
    let text = match command.get_after_help() {
        Some(text) => format!("{text}\n\n{EXIT_CODES}"),
        None => EXIT_CODES.to_owned(),
    };
    command.after_help(text).mut_subcommands(with_exit_codes)
}

/// Lists the places where a program breaks the conventions. `foreign_flags` are other programs' flags that the help is
/// allowed to mention.
#[must_use]
pub fn violations(program: &Command, foreign_flags: &[&str]) -> Vec<String> {
    let mut violations = Vec::new();

    for command in with_subcommands(program) {
        let mut problems: Vec<String> = command
            .get_arguments()
            .filter_map(argument_violation)
            .collect();

        let help = help(command);
        if help.to_lowercase().matches("exit code").count() != 1 {
            problems.push("the help must state the common exit codes, and no others".to_owned());
        }
        for fragment in help.split(['`', '\n']) {
            for flag in flags(fragment) {
                if !is_known_flag(program, fragment, flag, foreign_flags) {
                    problems.push(format!("the help mentions the unknown flag --{flag}"));
                }
            }
        }

        let name = command.get_name();
        violations.extend(problems.iter().map(|problem| format!("{name}: {problem}")));
    }
    violations
}

/// Returns whether a flag mentioned in a fragment of help text exists. If the fragment is a command line, the flag must
/// belong to that command.
fn is_known_flag(program: &Command, fragment: &str, flag: &str, foreign_flags: &[&str]) -> bool {
    if let Some(command) = named_command(program, fragment) {
        return has_flag(command, flag);
    }
    foreign_flags.contains(&flag)
        || with_subcommands(program)
            .iter()
            .any(|command| has_flag(command, flag))
}

/// Returns the convention that an argument breaks, if any. Common flags must mean the same thing in every command.
fn argument_violation(argument: &Arg) -> Option<String> {
    let has_value_name = |name: &str| {
        argument
            .get_value_names()
            .is_some_and(|names| names[0] == name)
    };
    let is_list = matches!(argument.get_action(), ArgAction::Append);
    let uses_admin_variable = argument
        .get_env()
        .is_some_and(|variable| variable == ADMIN_VARIABLE);
    let help = argument.get_help().map(ToString::to_string);

    let (is_valid, rule) = match argument.get_long() {
        Some("admin") => (
            uses_admin_variable && is_list && argument.get_default_values() == [ADMIN_DEFAULT],
            "--admin is expected to be a list with the common environment variable and default",
        ),
        Some("json") => (
            matches!(argument.get_action(), ArgAction::SetTrue),
            "--json is expected to take no value",
        ),
        Some("trace") => (
            has_value_name("FILE") && help.is_some_and(|help| help.contains("`covey trace`")),
            "--trace reads recordings, so it must take a FILE and its help must mention `covey trace`",
        ),
        Some(_) => (
            !uses_admin_variable,
            "only --admin may take a gateway's address",
        ),
        None => (
            !uses_admin_variable && (argument.is_hide_set() || !has_value_name("ADDR:PORT")),
            "only --admin may take a gateway's address",
        ),
    };
    (!is_valid).then(|| rule.to_owned())
}

/// Returns a command and all its descendants.
fn with_subcommands(command: &Command) -> Vec<&Command> {
    let descendants = command.get_subcommands().flat_map(with_subcommands);
    std::iter::once(command).chain(descendants).collect()
}

fn has_flag(command: &Command, flag: &str) -> bool {
    let mut arguments = command.get_arguments();
    flag == "help" || arguments.any(|argument| argument.get_long() == Some(flag))
}

/// Returns the help texts of a command and its arguments, one per line.
fn help(command: &Command) -> String {
    let arguments = command.get_arguments();
    let arguments =
        arguments.map(|argument| argument.get_long_help().or_else(|| argument.get_help()));
    let about = command.get_long_about().or_else(|| command.get_about());
    let texts = arguments.chain([about, command.get_after_help()]).flatten();
    let texts: Vec<String> = texts.map(ToString::to_string).collect();
    texts.join("\n")
}

/// Returns the subcommand that a command line such as "covey-sim run --seed 1" invokes.
fn named_command<'a>(program: &'a Command, text: &str) -> Option<&'a Command> {
    let mut words = text
        .strip_prefix(program.get_name())?
        .strip_prefix(' ')?
        .split(' ');
    let mut command = program;
    while let Some(next) = words.next().and_then(|word| command.find_subcommand(word)) {
        command = next;
    }
    Some(command)
}

/// Returns the long flags that `text` mentions, without their dashes.
fn flags(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    words.filter_map(|word| word.strip_prefix("--").filter(|name| !name.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_of_the_convention_is_checked() {
        let flag = |name: &'static str| Arg::new(name).long(name);
        let run = Command::new("run")
            .about("Needs --gone, or `tool run --fast`. Exit code 3: unknown")
            .args([flag("admin"), flag("json"), flag("trace")])
            .arg(Arg::new("gateway").value_name("ADDR:PORT"));
        let program = Command::new("tool").arg(flag("fast")).subcommand(run);
        let found = violations(&with_exit_codes(program), &[]);
        let rules = [
            "--admin is",
            "--json is",
            "--trace reads",
            "only --admin",
            "exit codes",
            "--gone",
            "--fast",
        ];
        assert_eq!(found.len(), rules.len(), "{found:?}");
        for (problem, rule) in found.iter().zip(rules) {
            assert!(problem.contains(rule), "{found:?}");
        }
    }
}
