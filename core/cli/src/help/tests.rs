//! Tests of the help of every command, through the parser of the command line.

use super::{FLAG_GROUPS, MAX_COLUMNS, flags, subcommands};
use crate::{cli::Root, invocation::Invocation};
use clap::{Command, CommandFactory, error::ErrorKind};

const MAX_SHORT_HELP_LINES: usize = 100;

/// Returns every command with its full name.
fn all_commands(command: &Command, path: &str) -> Vec<(String, Command)> {
    let mut all = vec![(path.to_owned(), command.clone())];
    for inner in subcommands(command) {
        all.extend(all_commands(inner, &format!("{path} {}", inner.get_name())));
    }
    all
}

fn parse(line: &str) -> Result<Invocation, clap::Error> {
    Invocation::parse(
        line.split_whitespace().map(Into::into).collect(),
        &Default::default(),
    )
}

fn help(line: &str) -> String {
    let error = parse(line).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{line}: {error}");
    error.to_string()
}

/// Returns the `luthier` command of each example in a help text.
fn examples_in(help: &str) -> Vec<&str> {
    let (_, section) = help.split_once("\nExamples:\n").unwrap_or_default();
    let lines = section.lines().take_while(|line| !line.is_empty());
    let lines = lines.filter(|line| !line.starts_with("  #"));
    let commands = lines.map(|line| &line[line.find("luthier").expect(line)..]);
    commands
        .filter_map(|command| command.split(" > ").next())
        .collect()
}

/// Gives an empty configuration file to a command that would read the machine's.
fn with_empty_config(line: &str) -> String {
    let command = line.split_whitespace().nth(1);
    if matches!(command, Some("agent" | "doctor" | "install" | "server")) {
        format!("{line} --config /dev/null")
    } else {
        line.to_owned()
    }
}

#[test]
fn short_help_of_every_command_fits_two_screens() {
    for (path, _) in all_commands(&Root::command(), "luthier") {
        let text = help(&format!("{path} -h"));

        assert!(text.contains(&format!("Usage: {path}")), "{text}");
        assert!(text.lines().count() <= MAX_SHORT_HELP_LINES, "{text}");
        for line in text.lines() {
            assert!(line.chars().count() <= MAX_COLUMNS, "{path}: {line}");
        }
    }
}

#[test]
fn every_command_has_examples_of_itself_that_parse() {
    for (path, _) in all_commands(&Root::command(), "luthier") {
        let short = help(&format!("{path} -h"));
        let examples = examples_in(&short);

        assert!(
            !examples.is_empty(),
            "help/tables.rs has no example of `{path}`"
        );
        assert_eq!(examples_in(&help(&format!("{path} --help"))), examples);
        for example in examples {
            assert!(example.starts_with(&path), "{path}: {example}");
            if let Err(error) = parse(&with_empty_config(example)) {
                panic!("{example}: {error}");
            }
        }
    }
}

#[test]
fn long_help_has_every_flag_and_subcommand() {
    for (path, command) in all_commands(&Root::command(), "luthier") {
        let text = help(&format!("{path} --help"));

        for flag in flags(&command).filter_map(clap::Arg::get_long) {
            assert!(text.contains(&format!("--{flag}")), "{path}: --{flag}");
        }
        for inner in subcommands(&command) {
            assert!(
                text.contains(&format!("\n  {} ", inner.get_name())),
                "{text}"
            );
        }
    }
}

#[test]
fn short_help_of_a_large_command_groups_its_usual_flags_and_leaves_out_the_rest() {
    let text = help("luthier up -h");

    assert!(
        text.contains("\nNetwork:\n      --cluster-cidr <CIDR> "),
        "{text}"
    );
    assert!(!text.contains("--oidc-issuer-url"), "{text}");
    assert!(text.contains("`luthier up --help`"), "{text}");
}

#[test]
fn usual_flags_exist() {
    let commands = all_commands(&Root::command(), "luthier");
    let all = commands.iter().flat_map(|(_, command)| flags(command));
    let all = Vec::from_iter(all.filter_map(clap::Arg::get_long));

    for flag in FLAG_GROUPS.iter().flat_map(|group| group.usual) {
        assert!(all.contains(flag), "--{flag}");
    }
}
