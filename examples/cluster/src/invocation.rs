//! The parsing of a command line, together with its configuration file.

use crate::{cli::Cli, config::Config, discovery, failure::Failure};
use clap::{ArgMatches, Command, CommandFactory, Error, FromArgMatches, error::ErrorKind};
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
}

impl Invocation {
    /// Parses the program's name and arguments. `--help` and `--version` are errors too.
    pub(crate) fn parse(mut words: Vec<OsString>) -> Result<Self, Error> {
        // The file may supply a required flag, so the first pass accepts an incomplete line.
        let mut root = Cli::command().ignore_errors(true);
        let matches = root.try_get_matches_from_mut(&words)?;
        let (mut command, mut given) = (&root, &matches);
        while let Some((name, inner)) = given.subcommand()
            && let Some(definition) = command.find_subcommand(name)
        {
            (command, given) = (definition, inner);
        }
        let invalid = |why: Failure| Error::raw(ErrorKind::InvalidValue, format!("{why}\n"));
        let config = Config::of(command, given).map_err(invalid)?;
        words.extend(config.flags(command, given).map_err(invalid)?);
        let strict = discovery::with_found_data_dir(Cli::command());
        let strict = strict
            .subcommand_required(false)
            .arg_required_else_help(false);
        let all = strict
            .try_get_matches_from(&words)
            .map_err(|e| with_origins(e, &config))?;
        if all.subcommand().is_none() {
            words.insert(words.len().min(1), "up".into());
            return Self::parse(words);
        }
        let cli = Cli::from_arg_matches(&all)?;
        cli.command.check().map_err(invalid)?;
        Ok(Self {
            cli,
            command: command.clone(),
            given: given.clone(),
            config,
        })
    }
}

fn with_origins(error: Error, config: &Config) -> Error {
    let text = error.to_string();
    let origins = config.origins_in(&text);
    if origins.is_empty() || !error.use_stderr() {
        return error;
    }
    let text = text.trim_start_matches("error: ");
    let cause = text.split("\n\n").next().unwrap_or(text);
    Error::raw(error.kind(), format!("{cause}\n{origins}"))
}
