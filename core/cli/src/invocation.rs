//! The parsing of a command line, together with its configuration file.

mod faults;
mod line;
mod resolver;
mod settings;

use crate::{
    cli::{self, Root},
    config::{self, Config},
    discovery, help,
    own_parts::OwnParts,
};
use clap::{ArgMatches, Command, CommandFactory, Error, FromArgMatches, error::ErrorKind};
use faults::{Accepted, Search};
use line::Line;
use settings::Settings;
use std::ffi::OsString;

/// A command line whose flags agree with each other.
#[derive(Debug)]
pub(crate) struct Invocation {
    pub(crate) cli: Root,
    /// The name of the outermost subcommand.
    pub(crate) name: String,
    /// The definition of the innermost subcommand.
    pub(crate) command: Command,
    /// Its flags, without those from `config`.
    pub(crate) given: ArgMatches,
    pub(crate) config: Config,
    /// The flags that follow from `config` and from the flags of k3s.
    pub(crate) implied: Vec<OsString>,
    /// The differences between the command line and what a start does.
    pub(crate) notes: Vec<String>,
    /// The faults of `config` that would stop a start, each with its file and line.
    pub(crate) start_faults: Vec<String>,
}

impl Invocation {
    /// Parses the program's name and arguments. `--help` and `--version` are errors too.
    pub(crate) fn parse(words: Vec<OsString>, parts: &OwnParts) -> Result<Self, Error> {
        let parsed = Self::parse_with_faults(words, parts)?;
        // `doctor` lists them beside the problems of the machine.
        if parsed.start_faults.is_empty() || matches!(parsed.cli.command, cli::Command::Doctor(_)) {
            return Ok(parsed);
        }
        Err(faults::report(&parsed.start_faults))
    }

    /// As [`parse`](Self::parse), but `start_faults` are no error.
    pub(crate) fn parse_with_faults(
        mut words: Vec<OsString>,
        parts: &OwnParts,
    ) -> Result<Self, Error> {
        // The file may supply a required flag, so the first pass accepts an incomplete line.
        let mut root = Root::command().ignore_errors(true);
        let matches = root.try_get_matches_from_mut(&words);
        let matches = matches.map_err(|e| with_help(e, &words))?;
        let (command, given) = innermost(&root, &matches);
        if config::is_read_by(command) {
            let parsed = Self::with_config(command.clone(), root, &words, parts);
            return parsed.map_err(|e| with_help(e, &words));
        }
        let all = strict_parser().try_get_matches_from(&words);

        // Without a command, the words are flags of `up`, which the root does not know.
        let is_flag_of_up = |error: &Error| error.kind() == ErrorKind::UnknownArgument;
        if matches.subcommand().is_none() && all.as_ref().err().is_none_or(is_flag_of_up) {
            words.insert(words.len().min(1), "up".into());
            return Self::parse_with_faults(words, parts);
        }

        Ok(Self {
            cli: Root::from_arg_matches(&all.map_err(|e| with_help(e, &words))?)?,
            name: outermost(&matches),
            command: command.clone(),
            given: given.clone(),
            config: Config::default(),
            implied: Vec::new(),
            notes: Vec::new(),
            start_faults: Vec::new(),
        })
    }

    /// Parses the `words` of a `command` that takes a file. `root` accepts an incomplete line.
    fn with_config(
        command: Command,
        mut root: Command,
        words: &[OsString],
        parts: &OwnParts,
    ) -> Result<Self, Error> {
        let mut line = Line::split(&command, words);
        let mut search = Search::new(&command, parts);
        search.remove_unreadable(&mut line);

        let matches = root.try_get_matches_from_mut(line.words())?;
        let (_, given) = innermost(&root, &matches);
        let config = Config::of(&command, given);
        let settings = Settings::resolve(&command, given, &config);
        let Accepted {
            cli,
            mut notes,
            start_faults,
        } = search.finish(line, &settings)?;

        notes.extend(config.note.clone());
        notes.extend(settings.notes());
        let implied = settings.words();
        Ok(Self {
            cli,
            name: outermost(&matches),
            command,
            given: given.clone(),
            config,
            implied,
            notes,
            start_faults,
        })
    }
}

fn outermost(given: &ArgMatches) -> String {
    given.subcommand_name().unwrap_or_default().to_owned()
}

fn innermost<'a>(
    mut command: &'a Command,
    mut given: &'a ArgMatches,
) -> (&'a Command, &'a ArgMatches) {
    while let Some((name, inner)) = given.subcommand()
        && let Some(definition) = command.find_subcommand(name)
    {
        (command, given) = (definition, inner);
    }
    (command, given)
}

fn strict_parser() -> Command {
    discovery::with_found_data_dir(Root::command())
        .subcommand_required(false)
        .arg_required_else_help(false)
}

/// Replaces clap's own help, if that is what `error` holds.
fn with_help(error: Error, words: &[OsString]) -> Error {
    let is_long = match error.kind() {
        ErrorKind::DisplayHelp => !words.iter().any(|word| word == "-h"),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => false,
        _ => return error,
    };
    let with_texts = if is_long { help::long } else { help::short };
    let root = with_texts(Root::command(), "luthier");
    root.try_get_matches_from(words).err().unwrap_or(error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn parse(line: &str) -> Result<cli::Command, String> {
        let parsed = Invocation::parse(
            line.split(' ').map(Into::into).collect(),
            &OwnParts::default(),
        );
        parsed.map(|all| all.cli.command).map_err(|e| e.to_string())
    }

    #[test]
    fn flags_without_a_command_are_those_of_up() {
        for line in [
            "luthier --data-dir x",
            "luthier --debug -d x --keep",
            "luthier -d x --log-format json",
        ] {
            let Ok(cli::Command::Up(up)) = parse(line) else {
                panic!("{line}: {:?}", parse(line));
            };
            assert_eq!(up.server.data.data_dir, Path::new("x"));
        }
    }

    #[test]
    fn mistyped_or_misplaced_command_does_not_run_up() {
        for (line, expected) in [
            ("luthier donw", "'down'"),
            ("luthier --data-dir x down", "unexpected argument 'down'"),
            ("luthier --data-dri x", "'--data-dir'"),
            ("luthier down --keep", "Usage: luthier down"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
