//! The two forms of help. `-h` has the usual flags and fits two screens; `--help` has all of them.
//!
//! The texts are the doc comments in `args`. `tables` adds the groups and the examples.

mod tables;
#[cfg(test)]
mod tests;

use crate::output::wrap;
use clap::{Arg, Command, builder::Styles};
use tables::{COMMAND_GROUPS, EXAMPLES, FLAG_GROUPS};

const MAX_COLUMNS: usize = 100;
/// A name that is longer has its description on the next line.
const MAX_NAME_COLUMNS: usize = 36;
/// The width of a description in `--help`, where clap indents it by up to 20 columns.
const LONG_TEXT_COLUMNS: usize = 80;
/// In a command with more flags, `-h` shows only those that [`FLAG_GROUPS`] calls usual.
const MAX_FLAGS_WITHOUT_GROUPS: usize = 12;

/// A name and its description.
type Row = (String, String);

/// Gives `command`, whose full name is `path`, and its subcommands the help of `--help`.
pub(crate) fn long(command: Command, path: &str) -> Command {
    let has_groups = has_flag_groups(&command);
    let about = command.get_about().map(ToString::to_string);
    let about = wrap(&about.unwrap_or_default(), LONG_TEXT_COLUMNS).join("\n");
    let footer = [examples(&command, path), footer(&command)].concat();

    let command = command.mut_args(|arg| {
        let arg = with_long_text(arg);
        let is_member = |group: &&tables::FlagGroup| group.has(arg.get_long().unwrap_or_default());
        match FLAG_GROUPS.iter().find(is_member).filter(|_| has_groups) {
            Some(group) => arg.help_heading(group.heading),
            None => arg,
        }
    });
    command
        .about(about)
        .after_long_help(footer.trim().to_owned())
        .mut_subcommands(|inner| {
            let path = format!("{path} {}", inner.get_name());
            long(inner, &path)
        })
}

/// Wraps the description of a flag and those of its values, which clap would leave on one line.
fn with_long_text(arg: Arg) -> Arg {
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let mut lines = wrap(&help, LONG_TEXT_COLUMNS);

    let mut has_values = false;
    for value in arg.get_possible_values() {
        if let Some(help) = value.get_help() {
            let item = format!("- {}: {help}", value.get_name());
            lines.push(wrap(&item, LONG_TEXT_COLUMNS).join("\n  "));
            has_values = true;
        }
    }
    let arg = arg.long_help(lines.join("\n"));
    if has_values {
        arg.hide_possible_values(true)
    } else {
        arg
    }
}

/// Gives `command`, whose full name is `path`, and its subcommands the help of `-h`.
pub(crate) fn short(command: Command, path: &str) -> Command {
    // Only a command that is built knows its usage and the number of values of each flag.
    let mut built = command.clone().bin_name(path);
    built.build();
    attach_short(command, &mut built, path)
}

fn attach_short(command: Command, built: &mut Command, path: &str) -> Command {
    let text = render_short(built, path);
    command.override_help(text).mut_subcommands(|inner| {
        let path = format!("{path} {}", inner.get_name());
        match built.find_subcommand_mut(inner.get_name()) {
            Some(built) => attach_short(inner, built, &path),
            None => inner,
        }
    })
}

fn render_short(command: &mut Command, path: &str) -> String {
    let about = command.get_about().map(ToString::to_string);
    let mut text = wrap(&about.unwrap_or_default(), MAX_COLUMNS).join("\n");
    text += &format!("\n\n{}\n", command.render_usage().ansi());

    let mut sections = command_sections(command, path);
    sections.extend(flag_sections(command));
    sections.retain(|(_, rows)| !rows.is_empty());
    let names = sections.iter().flat_map(|(_, rows)| rows);
    let widths = names.map(|(name, _)| name.len());
    let width = widths.filter(|width| *width <= MAX_NAME_COLUMNS).max();
    for (title, rows) in &sections {
        text += &heading(title);
        text.extend(rows.iter().map(|row| render_row(row, width.unwrap_or(0))));
    }

    text += &examples(command, path);
    text += &footer(command);
    text + &format!("\n`{path} --help` describes every flag in full.")
}

/// Returns the subcommands by heading. Only those of the root have several headings.
fn command_sections(command: &Command, path: &str) -> Vec<(&'static str, Vec<Row>)> {
    let groups = if path.contains(' ') {
        &[]
    } else {
        COMMAND_GROUPS
    };
    let row = |inner: &Command| {
        let about = inner
            .get_about()
            .map(ToString::to_string)
            .unwrap_or_default();
        (
            inner.get_name().to_owned(),
            first_sentence(&about).to_owned(),
        )
    };

    let mut sections = Vec::new();
    for (title, names) in groups {
        let members = names
            .iter()
            .filter_map(|name| command.find_subcommand(name));
        sections.push((*title, members.map(row).collect()));
    }

    let is_grouped = |name: &str| groups.iter().any(|(_, names)| names.contains(&name));
    let rest = subcommands(command).filter(|inner| !is_grouped(inner.get_name()));
    let title = if groups.is_empty() {
        "Commands"
    } else {
        "Other commands"
    };
    sections.push((title, rest.map(row).collect()));
    sections
}

fn flag_sections(command: &Command) -> Vec<(&'static str, Vec<Row>)> {
    let positionals = command.get_positionals().map(flag_row);
    let mut sections = vec![("Arguments", positionals.collect())];
    if !has_flag_groups(command) {
        sections.push(("Options", flags(command).map(flag_row).collect()));
        return sections;
    }

    for group in FLAG_GROUPS {
        let find = |name: &&str| flags(command).find(|arg| arg.get_long() == Some(*name));
        let rows = group.usual.iter().filter_map(find).map(flag_row);
        sections.push((group.heading, rows.collect()));
    }
    sections
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let all = command.get_subcommands();
    all.filter(|inner| inner.get_name() != "help" && !inner.is_hide_set())
}

/// Returns the flags of a command, without those for help and logging that all commands have.
fn flags(command: &Command) -> impl Iterator<Item = &Arg> {
    let is_common = |arg: &Arg| arg.get_id() == "help" || arg.get_help_heading() == Some("Logging");
    let all = command.get_arguments();
    all.filter(move |arg| !arg.is_positional() && !arg.is_hide_set() && !is_common(arg))
}

fn has_flag_groups(command: &Command) -> bool {
    flags(command).count() > MAX_FLAGS_WITHOUT_GROUPS
}

/// Describes a flag by its first sentence, its values and its default.
fn flag_row(arg: &Arg) -> Row {
    let name = match arg.get_short() {
        _ if arg.is_positional() => arg.to_string(),
        Some(short) => format!("-{short}, {arg}"),
        None => format!("    {arg}"),
    };

    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    // A default that is computed at run time is described at the end of the help text.
    let (help, computed) = help.split_at(help.find(" [default").unwrap_or(help.len()));
    let mut text = first_sentence(help).to_owned();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let described = values.iter().filter(|value| value.get_help().is_some());
        let names = Vec::from_iter(described.map(|value| value.get_name()));
        if !names.is_empty() {
            text += &format!(" [{}]", names.join(", "));
        }
        for value in arg.get_default_values().iter().filter(|v| !v.is_empty()) {
            text += &format!(" [default: {}]", value.display());
        }
    }
    (name, text + computed)
}

fn first_sentence(text: &str) -> &str {
    text.split(". ").next().unwrap_or(text)
}

fn render_row((name, description): &Row, width: usize) -> String {
    let indent = " ".repeat(width + 4);
    let lines = wrap(description, MAX_COLUMNS - indent.len()).join(&format!("\n{indent}"));
    let gap = match width.checked_sub(name.len()) {
        Some(spare) => " ".repeat(spare + 2),
        None => format!("\n{indent}"),
    };
    let bold = *Styles::default().get_literal();
    format!("  {bold}{name}{bold:#}{gap}{lines}\n")
}

fn heading(title: &str) -> String {
    let style = *Styles::default().get_header();
    format!("\n{style}{title}:{style:#}\n")
}

/// Formats the examples of a command. One without any shows the first of each subcommand.
fn examples(command: &Command, path: &str) -> String {
    let of = |path: &str| {
        let name = path.strip_prefix("luthier").unwrap_or(path).trim_start();
        Vec::from_iter(EXAMPLES.iter().filter(|(own, ..)| *own == name))
    };
    let mut chosen = of(path);
    if chosen.is_empty() {
        let first = |inner: &Command| of(&format!("{path} {}", inner.get_name())).first().copied();
        chosen.extend(subcommands(command).filter_map(first));
    }

    let mut text = heading("Examples");
    for (_, purpose, line) in chosen {
        text += &format!("  # {purpose}\n  {line}\n");
    }
    text
}

fn footer(command: &Command) -> String {
    let text = command.get_after_help().map(ToString::to_string);
    let lines = |text: String| format!("\n{}\n", wrap(&text, MAX_COLUMNS).join("\n"));
    text.map(lines).unwrap_or_default()
}
