//! The search for all faults of a start's flags.
//!
//! clap and the builders stop at their first fault. So the flag that a fault is about is taken out,
//! and the rest is checked again, until it passes. A fault that names a flag which was taken out
//! may be only a consequence of that, and is not listed.

use super::{line::Line, recorded, settings::Settings, strict_parser};
use crate::{
    cli::Cli,
    config::{Origin, Remark, Setting, find, has_value_name},
    usage_error::cause,
};
use clap::{
    Command, Error, FromArgMatches,
    error::{ContextKind, ContextValue, ErrorKind},
};
use nix::{
    errno::Errno,
    unistd::{AccessFlags, access},
};
use std::{collections::BTreeSet, fs, os::unix::fs::FileTypeExt};

pub(super) struct Search<'a> {
    /// The definition of the innermost subcommand.
    command: &'a Command,
    parser: Command,
    /// Whether the checks of the builders run too. Without a file, a start reports their faults.
    rehearses: bool,
    faults: BTreeSet<Remark>,
    /// The names of the flags that were taken out.
    removed: BTreeSet<String>,
    /// clap's error for the command line alone, which has its usage.
    usage: Option<Error>,
}

/// A command whose flags agree with each other.
pub(super) struct Accepted {
    pub(super) cli: Cli,
    pub(super) notes: Vec<String>,
    /// The faults that only the builders find.
    pub(super) start_faults: Vec<String>,
}

enum Rejection {
    Usage(Error),
    Values(Vec<String>),
}

impl<'a> Search<'a> {
    pub(super) fn new(command: &'a Command) -> Self {
        Self {
            command,
            parser: strict_parser(),
            rehearses: false,
            faults: BTreeSet::new(),
            removed: BTreeSet::new(),
            usage: None,
        }
    }

    /// Takes out the flags at which clap would stop reading, possibly before `--config`.
    pub(super) fn remove_unreadable(&mut self, line: &mut Line) {
        self.usage = self.reading_error(line);
        if self.usage.is_none() {
            return;
        }

        let entries = std::mem::take(&mut line.entries);
        // A variable with an invalid value is no fault of a flag.
        let of_variables = self.reading_error(line).map(|error| cause(&error));
        for entry in entries {
            let name = entry.setting.name.clone();
            line.entries.push(entry);
            if let Some(error) = self.reading_error(line)
                && Some(cause(&error)) != of_variables
            {
                line.entries.pop();
                self.removed.insert(name);
                if error.use_stderr() {
                    self.faults.insert(without_place(&cause(&error)));
                }
            }
        }
    }

    /// Returns the command of `line` and `settings`, or else all their faults.
    pub(super) fn finish(mut self, mut line: Line, settings: &Settings) -> Result<Accepted, Error> {
        let typed = line.entries.len();
        line.entries.extend(settings.entries());
        self.faults.extend(settings.faults.iter().cloned());
        self.removed.extend(settings.refused.iter().cloned());

        let mut notes = Vec::new();
        let parsed = self.attempt(&line, &mut notes);
        let is_whole = self.faults.is_empty() && self.usage.is_none();
        self.rehearses = line.entries.len() > typed || !settings.faults.is_empty();
        if self.rehearses || parsed.is_err() {
            self.record_all(line);
        }

        let mut faults = Vec::from_iter(self.faults.iter().map(Remark::to_string));
        match (parsed, self.usage) {
            (Ok(cli), _) if is_whole => {
                return Ok(Accepted {
                    cli,
                    notes,
                    start_faults: faults,
                });
            }
            (_, Some(usage)) if faults.len() <= 1 || !usage.use_stderr() => return Err(usage),
            // The notes explain a fault whose cause is a flag of the last start.
            (Err(_), _) => faults.extend(notes),
            (Ok(_), _) => {}
        }
        Err(report(&faults))
    }

    fn record_all(&mut self, mut line: Line) {
        while let Err(rejection) = self.attempt(&line, &mut Vec::new()) {
            let before = line.entries.len();
            self.record(rejection, &mut line);
            if line.entries.len() == before {
                return;
            }
        }
    }

    fn reading_error(&mut self, line: &Line) -> Option<Error> {
        let error = self.parser.try_get_matches_from_mut(line.words()).err();
        // The file may supply a required flag.
        error.filter(|error| error.kind() != ErrorKind::MissingRequiredArgument)
    }

    fn attempt(&mut self, line: &Line, notes: &mut Vec<String>) -> Result<Cli, Rejection> {
        let words = line.words();
        let matches = self.parser.try_get_matches_from_mut(&words);
        let matches = matches.map_err(Rejection::Usage)?;
        let mut cli = Cli::from_arg_matches(&matches).map_err(Rejection::Usage)?;

        let completed = recorded::complete(&mut cli, self.command, words, matches, notes);
        let mut faults = Vec::from_iter(completed.err());
        faults.extend(cli.command.conflicts());
        if self.rehearses {
            faults.extend(cli.command.rehearse(self.can_read_files(line)));
        }
        if faults.is_empty() {
            return Ok(cli);
        }
        Err(Rejection::Values(
            faults.iter().map(ToString::to_string).collect(),
        ))
    }

    /// Returns whether the files that `line` names read now as they will for the start. A pipe can
    /// be read only once, and `doctor` may lack the rights of the server's user.
    fn can_read_files(&self, line: &Line) -> bool {
        let is_doctor = self.command.get_name() == "doctor";
        let mut files = line.settings().filter(|setting| {
            let arg = find(self.command, &setting.name);
            arg.is_some_and(|arg| has_value_name(arg, &["FILE"]))
        });
        !files.any(|Setting { value: path, .. }| {
            let is_pipe = fs::metadata(path).is_ok_and(|file| file.file_type().is_fifo());
            is_pipe || (is_doctor && access(path.as_str(), AccessFlags::R_OK) == Err(Errno::EACCES))
        })
    }

    /// Lists the faults of `rejection`, and takes the flags that they are about out of `line`.
    fn record(&mut self, rejection: Rejection, line: &mut Line) {
        let mut subjects = Vec::new();
        match rejection {
            Rejection::Usage(error) => {
                subjects = self.record_missing_partners(&error, line);
                if subjects.is_empty() {
                    subjects = self.record_message(&cause(&error), line);
                }
                if !self.rehearses {
                    self.usage.get_or_insert(error);
                }
            }
            Rejection::Values(messages) => {
                for message in &messages {
                    subjects.extend(self.record_message(message, line));
                }
            }
        }

        for Setting { name, value, .. } in subjects {
            line.entries
                .retain(|one| one.setting.name != name || one.setting.value != value);
            self.removed.insert(name);
        }
    }

    /// Returns the settings that require a flag which `error` lacks. clap names only the latter.
    fn record_missing_partners(&mut self, error: &Error, line: &Line) -> Vec<Setting> {
        let missing = missing_flags(error);
        let mut subjects = Vec::new();
        for entry in &line.entries {
            let words = line.start.iter().chain(&entry.words);
            let Err(alone) = self.parser.try_get_matches_from_mut(words) else {
                continue;
            };
            for partner in missing_flags(&alone).intersection(&missing) {
                if !self.removed.contains(partner) {
                    self.faults
                        .insert(entry.setting.remark(format!("requires --{partner}")));
                }
                subjects.push(entry.setting.clone());
            }
        }
        subjects
    }

    /// Lists `message` at the first setting that it is about, and returns those to take out.
    fn record_message(&mut self, message: &str, line: &Line) -> Vec<Setting> {
        let mut names = Vec::from_iter(named_flags(message).filter(|name| line.has(name)));
        if names.is_empty() {
            names.extend(self.flag_behind(message, line));
        }
        let subjects = names
            .first()
            .map(|name| values_in(message, name, line))
            .unwrap_or_default();

        let mut absent = self.removed.iter().filter(|name| !line.has(name));
        if absent.any(|name| depends_on(message, name)) {
            return subjects;
        }

        let mut fault = match subjects.first() {
            Some(first) if first.origin != Origin::CommandLine || first.written != first.name => {
                first.remark(format!("is refused: {message}"))
            }
            _ => without_place(message),
        };
        for name in BTreeSet::from_iter(names.iter().filter(|name| **name != names[0])) {
            if let Some(place) = values_in(message, name, line)
                .first()
                .and_then(Setting::place)
            {
                fault.text += &format!(" (see {place})");
            }
        }
        self.faults.insert(fault);
        subjects
    }

    /// Finds the flag without which a `message` that names none goes away.
    fn flag_behind<'l>(&mut self, message: &str, line: &'l Line) -> Option<&'l str> {
        let (quoted, others): (Vec<_>, Vec<_>) =
            line.settings().partition(|one| quotes(message, &one.value));
        // A flag that another requires cannot be tried alone.
        let mut untried = None;
        for setting in quoted {
            match self.is_cause(&setting.name, message, line) {
                Some(true) => return Some(&setting.name),
                Some(false) => {}
                None => untried = untried.or(Some(setting.name.as_str())),
            }
        }
        let mut names = others.into_iter().map(|one| one.name.as_str());
        untried.or_else(|| names.find(|name| self.is_cause(name, message, line) == Some(true)))
    }

    fn is_cause(&mut self, flag: &str, message: &str, line: &Line) -> Option<bool> {
        // Without this one, the records of another directory would be read.
        if flag == "data-dir" {
            return Some(false);
        }

        let mut rest = line.clone();
        rest.remove(flag);
        match self.attempt(&rest, &mut Vec::new()) {
            Ok(_) => Some(true),
            Err(Rejection::Usage(_)) => None,
            Err(Rejection::Values(left)) => Some(left.iter().all(|one| one != message)),
        }
    }
}

pub(super) fn report(faults: &[String]) -> Error {
    Error::raw(ErrorKind::InvalidValue, faults.join("\n") + "\n")
}

fn without_place(message: &str) -> Remark {
    Remark {
        origin: Origin::CommandLine,
        text: message.to_owned(),
    }
}

fn missing_flags(error: &Error) -> BTreeSet<String> {
    match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::MissingRequiredArgument, Some(ContextValue::Strings(flags))) => {
            named_flags(&flags.join(" ")).map(str::to_owned).collect()
        }
        _ => BTreeSet::new(),
    }
}

/// Returns the words of a message that may be flags. The kubelet's errors leave out the dashes.
fn named_flags(message: &str) -> impl Iterator<Item = &str> {
    let words = message.split(|c: char| !c.is_ascii_alphanumeric() && !"-/".contains(c));
    let names = words.filter(|word| word.contains('-'));
    names
        .map(|word| word.trim_start_matches('-'))
        .filter(|name| !name.is_empty())
}

fn depends_on(message: &str, flag: &str) -> bool {
    // The library names the runtime, which a handler can select too.
    (flag == "docker" && message.contains("only to Docker"))
        || named_flags(message).any(|name| name == flag)
}

/// Returns the settings of the flag `name` that `message` quotes, or else all of them.
fn values_in(message: &str, name: &str, line: &Line) -> Vec<Setting> {
    let all = line.settings().filter(|one| one.name == name).cloned();
    let (quoted, others): (Vec<_>, Vec<_>) = all.partition(|one| quotes(message, &one.value));
    if quoted.is_empty() { others } else { quoted }
}

fn quotes(message: &str, value: &str) -> bool {
    !value.is_empty()
        && message.match_indices(value).any(|(at, _)| {
            !message[..at].ends_with(char::is_alphanumeric)
                && !message[at + value.len()..].starts_with(char::is_alphanumeric)
        })
}
