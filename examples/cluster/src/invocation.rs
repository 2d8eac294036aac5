//! The parsing of a command line, together with its configuration file.

mod recorded;
mod settings;

use crate::{cli::Cli, config::Config, discovery, failure::Failure, help};
use clap::{ArgMatches, Command, CommandFactory, Error, FromArgMatches, error::ErrorKind};
use settings::Settings;
use std::ffi::OsString;

/// A command line whose flags agree with each other.
#[derive(Debug)]
pub(crate) struct Invocation {
    pub(crate) cli: Cli,
    /// The definition of the innermost subcommand.
    pub(crate) command: Command,
    /// Its flags, without those from `config`.
    pub(crate) given: ArgMatches,
    pub(crate) config: Config,
    /// The flags that follow from `config` and from the flags of k3s.
    pub(crate) implied: Vec<OsString>,
    /// The differences between the command line and what a start does.
    pub(crate) notes: Vec<String>,
}

impl Invocation {
    /// Parses the program's name and arguments. `--help` and `--version` are errors too.
    pub(crate) fn parse(mut words: Vec<OsString>) -> Result<Self, Error> {
        // The file may supply a required flag, so the first pass accepts an incomplete line.
        let mut root = Cli::command().ignore_errors(true);
        let matches = root.try_get_matches_from_mut(&words);
        let matches = matches.map_err(|e| with_help(e, &words))?;
        let (mut command, mut given) = (&root, &matches);
        while let Some((name, inner)) = given.subcommand()
            && let Some(definition) = command.find_subcommand(name)
        {
            (command, given) = (definition, inner);
        }
        let invalid = |why: Failure| Error::raw(ErrorKind::InvalidValue, format!("{why}\n"));
        let config = Config::of(command, given).map_err(invalid)?;
        let settings = Settings::resolve(command, given, &config);
        words.extend(settings.words());
        let strict = discovery::with_found_data_dir(Cli::command());
        let strict = strict
            .subcommand_required(false)
            .arg_required_else_help(false);
        let all = strict.try_get_matches_from(&words);

        // Without a command, the words are flags of `up`, which the root does not know.
        let is_flag_of_up = |error: &Error| error.kind() == ErrorKind::UnknownArgument;
        if matches.subcommand().is_none() && all.as_ref().err().is_none_or(is_flag_of_up) {
            words.insert(words.len().min(1), "up".into());
            return Self::parse(words);
        }

        let all = all.map_err(|e| with_origins(with_help(e, &words), &settings))?;
        let mut cli = Cli::from_arg_matches(&all)?;
        let mut notes = Vec::new();
        let completed = recorded::complete(&mut cli, command, words, all, &mut notes);
        if let Err(why) = completed.and_then(|()| cli.command.check()) {
            // The cause may be a flag that the user did not type.
            let why = why.to_string();
            notes.insert(0, settings.report(Some(&why)).unwrap_or(why));
            return Err(invalid(notes.join("\n").into()));
        }
        if let Some(faults) = settings.report(None) {
            return Err(invalid(faults.into()));
        }

        notes.extend(config.note.clone());
        notes.extend(settings.notes());
        let implied = settings.words();
        Ok(Self {
            cli,
            command: command.clone(),
            given: given.clone(),
            config,
            implied,
            notes,
        })
    }
}

/// Replaces clap's own help, if that is what `error` holds.
fn with_help(error: Error, words: &[OsString]) -> Error {
    let is_long = match error.kind() {
        ErrorKind::DisplayHelp => !words.iter().any(|word| word == "-h"),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => false,
        _ => return error,
    };
    let with_texts = if is_long { help::long } else { help::short };
    let root = with_texts(Cli::command(), "luthier");
    root.try_get_matches_from(words).err().unwrap_or(error)
}

/// Adds the faults of `settings` to an error of clap, and the places that set the flags in it.
fn with_origins(error: Error, settings: &Settings) -> Error {
    let text = error.to_string();
    let cause = text.trim_start_matches("error: ").split("\n\n").next();
    match settings.report(cause).filter(|_| error.use_stderr()) {
        Some(report) => Error::raw(error.kind(), format!("{report}\n")),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli;
    use std::path::Path;

    fn parse(line: &str) -> Result<cli::Command, String> {
        let parsed = Invocation::parse(line.split(' ').map(Into::into).collect());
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
