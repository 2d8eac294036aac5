//! Generates `docs/reference/cli.md` from the clap definitions and checks that the page is up to date.

use super::scope::{Keeper, Scope, TABLE, Trace};
use crate::{cli::Root, logging::DEFAULT_LOG_FILTER};
use clap::{Arg, Command, CommandFactory, builder::StyledStr};
use std::{collections::BTreeMap, env, fs, path::Path};

const UPDATE_COMMAND: &str =
    "LUTHIER_UPDATE_DOCS=1 cargo test -p luthier-commands --lib cli_page_matches_the_flags";
const TABLE_HEAD: &str = "\n| Argument | Default | Variable | Description |\n|---|---|---|---|\n";

#[test]
fn cli_page_matches_the_flags() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/cli.md");
    let page = render_page();
    if env::var_os("LUTHIER_UPDATE_DOCS").is_some_and(|value| value == "1") {
        fs::write(&path, &page).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == page,
        "docs/reference/cli.md is out of date: run `{UPDATE_COMMAND}`"
    );
}

/// Renders the page from the definitions. Clap's own help output is not used, because it includes
/// the current values of environment variables.
fn render_page() -> String {
    let mut root = Root::command();
    root.build();
    let commands = leaf_commands(&root, "luthier");
    let mut page = format!(
        "# Command-line reference

<!-- Generated from the flag definitions. To update: {UPDATE_COMMAND} -->

Without a command, `luthier` runs `luthier up` with the given flags. For every command, `-h` shows the
usual flags with examples, and `--help` shows all. `luthier --version` prints the version.
A `TIME` is a duration such as `500ms`, `90s`, `1h30m` or
`7d`; a number without a unit is in seconds. [Operations](../operate/operations.md) describes `config.yaml`, and
where a command looks for a cluster if `./luthier-data` does not exist.

| Command | Description |
|---|---|
"
    );
    for (name, command) in &commands {
        let (anchor, about) = (name.replace(' ', "-"), markdown(command.get_about()));
        page += &format!("| [`{name}`](#{anchor}) | {about} |\n");
    }
    page += &format!(
        "
## Environment variables

A variable that sets a flag is listed with that flag, and the flag takes precedence. These have no
flag of their own:

| Variable | Description |
|---|---|
| `LUTHIER_LOG` | Log filter in the syntax of `tracing-subscriber`, such as `info` or \
`luthier_kube=debug`. Logs go to standard error. Default: `{DEFAULT_LOG_FILTER}` |
| `NO_COLOR` | Disables colors in logs if it is set and not empty |
| `KUBECONFIG` | Kubeconfig files, separated by colons, for commands that accept `--kubeconfig` |
| `XDG_RUNTIME_DIR` | Where a non-root user's sockets are kept, under `luthier`. If it is unset, \
they are in `luthier-UID` under `TMPDIR` or `/tmp`. Root uses `/run/luthier` |

[Images](../features/images.md) describes the variables for registry proxies, credentials and CA certificates.
"
    );
    let common = rows(&root);
    page += &format!(
        "\n## Flags of every command\n{TABLE_HEAD}{}",
        common.concat()
    );
    page += &render_scopes();
    let mut described = BTreeMap::new();
    for (name, command) in commands {
        page += &render_command(&root, &name, command, &mut described);
    }
    page
}

/// Renders the table of scopes.
fn render_scopes() -> String {
    let mut text = "
## Scopes of settings

Each flag of `luthier up`, `luthier server` and `luthier agent` has one of
[three scopes](../operate/defaults.md#scopes). A flag of k3s has the scope of its counterpart. On an
agent, a flag of the cluster has the scope start. Labels and taints
[stay on the Node](../operate/defaults.md#scopes).

| Scope | If it is omitted | If it differs | Flags |
|---|---|---|---|
"
    .to_owned();
    for (scope, names) in TABLE {
        let rule = match scope {
            Scope::Cluster => {
                "cluster | The recorded value applies | Refused without `--change-setting`"
            }
            Scope::Node(Keeper::Agent) => {
                "node | Kept until `--forget-flags` names it | Applied and named"
            }
            Scope::Node(Keeper::ApiServer) => {
                "node | Kept, also with `--disable-agent` | Applied and named"
            }
            Scope::Node(Keeper::Library) => {
                "node | The recorded value applies | Named, and refused if state depends on the old value"
            }
            Scope::Start(Trace::Value) => {
                "start | The default applies, and the flag is named | Applied and named"
            }
            Scope::Start(Trace::Name) => "start | Named, without its secret value | Applied",
            Scope::Start(Trace::Nothing) => "start | Nothing is recorded or named | Applied",
        };
        let mut flags = Vec::from_iter(names.iter().map(|name| format!("`--{name}`")));
        flags.sort();
        text += &format!("| {rule} | {} |\n", flags.join(", "));
    }
    text
}

/// Returns the commands that have no subcommands, with their full names.
fn leaf_commands<'a>(command: &'a Command, name: &str) -> Vec<(String, &'a Command)> {
    if !command.has_subcommands() {
        return vec![(name.to_owned(), command)];
    }
    command
        .get_subcommands()
        .filter(|sub| sub.get_name() != "help" && !sub.is_hide_set())
        .flat_map(|sub| leaf_commands(sub, &format!("{name} {}", sub.get_name())))
        .collect()
}

/// Renders a command's section. `described` maps each row so far to the command that has it, so
/// that a shared flag is described once.
fn render_command(
    root: &Command,
    name: &str,
    command: &Command,
    described: &mut BTreeMap<String, String>,
) -> String {
    let mut text = format!("\n## {name}\n\n{}.\n", markdown(command.get_about()));
    for alias in command.get_visible_aliases() {
        text += &format!("Alias: `{alias}`.\n");
    }
    let mut inherited = rows(root);
    let base = match name {
        "luthier up" | "luthier doctor" => Some("server"),
        _ => name.strip_prefix("luthier install "),
    };
    if let Some(base) = base {
        text += &format!("It takes the flags of [`luthier {base}`](#luthier-{base}) too.\n");
        inherited.extend(rows(root.find_subcommand(base).unwrap()));
    }
    let mut own = rows(command);
    own.retain(|row| !inherited.contains(row));

    let mut shared = BTreeMap::<String, Vec<String>>::new();
    own.retain(|row| {
        let first = described.entry(row.clone()).or_insert(name.to_owned());
        if first != name {
            shared.entry(first.clone()).or_default().push(flag_of(row));
        }
        first == name
    });
    for (first, flags) in shared {
        let anchor = first.replace(' ', "-");
        text += &format!("As for [`{first}`](#{anchor}): {}.\n", flags.join(", "));
    }

    if own.is_empty() {
        text
    } else {
        text + TABLE_HEAD + &own.concat()
    }
}

/// Returns the long flag that a row describes, or else its positional argument, as a code span.
fn flag_of(row: &str) -> String {
    let usage = row.split('`').nth(1).unwrap();
    let long = usage.split(' ').find(|word| word.starts_with("--"));
    format!("`{}`", long.unwrap_or(usage))
}

fn rows(command: &Command) -> Vec<String> {
    let is_shown =
        |arg: &&Arg| !matches!(arg.get_id().as_str(), "help" | "version") && !arg.is_hide_set();
    command
        .get_arguments()
        .filter(is_shown)
        .map(render_row)
        .collect()
}

fn render_row(arg: &Arg) -> String {
    let takes_value = arg.get_action().takes_values();
    let mut usage = Vec::from_iter(arg.get_short().map(|short| format!("-{short},")));
    usage.extend(arg.get_long().map(|long| format!("--{long}")));
    let mut description = markdown(arg.get_help());
    let mut default = if arg.is_required_set() {
        "required"
    } else {
        ""
    }
    .to_owned();
    if takes_value {
        let name = arg.get_value_names().and_then(|names| names.first());
        usage.push(name.map_or_else(|| arg.get_id().as_str().to_uppercase(), ToString::to_string));
        let values = arg
            .get_default_values()
            .iter()
            .map(|value| value.to_string_lossy());
        default.extend(
            values
                .filter(|value| !value.is_empty())
                .map(|value| format!("`{value}`")),
        );
        // A default that is computed at run time is described at the end of the help text.
        if let Some((help, computed)) = description.split_once(" [default") {
            default = match computed.trim_end_matches(']').split_once(": ") {
                Some(("", value)) => value.to_owned(),
                Some((condition, value)) => format!("{value}{condition}"),
                None => panic!("expected `[default: VALUE]` in the help of {arg}"),
            };
            description = help.to_owned();
        }
        for value in arg.get_possible_values() {
            if value.get_help().is_some() {
                description +=
                    &format!("<br>`{}`: {}", value.get_name(), markdown(value.get_help()));
            }
        }
    }
    let mut usage = usage.join(" ");
    if arg.is_require_equals_set() {
        usage = usage.replace(" BOOL", "[=BOOL]");
    }
    let variable = arg.get_env().map(|name| format!("`{}`", name.display()));
    let variable = variable.unwrap_or_default();
    format!("| `{usage}` | {default} | {variable} | {description} |\n")
}

/// Returns a help text in a form that fits in a table cell.
fn markdown(help: Option<&StyledStr>) -> String {
    let help = help.expect("every command and argument has a help text");
    help.to_string().replace('|', "\\|").replace('\n', " ")
}
