//! The search for all faults of a start's flags.
//!
//! Each fault carries its subjects, by which it gets the file and line of its setting. clap and the
//! builders stop at their first fault, so that setting is taken out and the rest is checked again.
//! A fault with a subject that was taken out may be only a consequence of that, and is not listed.

use super::{line::Line, resolver, settings::Settings, strict_parser};
use crate::{
    Failure,
    cli::Root,
    config::{Origin, Remark, Setting, find, has_value_name},
    failure::Subject,
    own_parts::OwnParts,
    usage_error::cause,
};
use clap::{
    Arg, Command, Error, FromArgMatches,
    error::{ContextKind, ContextValue, ErrorKind},
};
use nix::{
    errno::Errno,
    unistd::{AccessFlags, access},
};
use std::{collections::BTreeSet, fs, os::unix::fs::FileTypeExt};

/// Each flag whose check also reads a second one, which its error has no term for.
const PARTNERS: [(&str, &str); 8] = [
    ("eviction-soft", "eviction-soft-grace-period"),
    (
        "image-credential-provider-bin-dir",
        "image-credential-provider-config",
    ),
    (
        "image-credential-provider-config",
        "image-credential-provider-bin-dir",
    ),
    ("image-gc-low-threshold", "image-gc-high-threshold"),
    ("image-maximum-gc-age", "minimum-image-ttl-duration"),
    ("pause-image", "docker"),
    (
        "shutdown-grace-period-by-pod-priority",
        "shutdown-grace-period",
    ),
    (
        "shutdown-grace-period-critical-pods",
        "shutdown-grace-period",
    ),
];

pub(super) struct Search<'a> {
    /// The definition of the innermost subcommand.
    command: &'a Command,
    parts: &'a OwnParts,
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
    pub(super) cli: Root,
    pub(super) notes: Vec<String>,
    /// The faults that only the builders find.
    pub(super) start_faults: Vec<String>,
}

enum Rejection {
    Usage(Error),
    Values(Vec<Failure>),
}

impl<'a> Search<'a> {
    pub(super) fn new(command: &'a Command, parts: &'a OwnParts) -> Self {
        Self {
            command,
            parts,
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

    fn attempt(&mut self, line: &Line, notes: &mut Vec<String>) -> Result<Root, Rejection> {
        let words = line.words();
        let matches = self.parser.try_get_matches_from_mut(&words);
        let matches = matches.map_err(Rejection::Usage)?;
        let mut cli = Root::from_arg_matches(&matches).map_err(Rejection::Usage)?;

        let program = self.parts.program_name();
        let completed = resolver::complete(&mut cli, self.command, words, matches, notes, program);
        let mut faults = Vec::from_iter(completed.err());
        faults.extend(cli.command.conflicts());
        faults.extend(cli.command.conflicts_with(self.parts));
        if self.rehearses {
            faults.extend(cli.command.rehearse(self.can_read_files(line), self.parts));
        }
        if faults.is_empty() {
            return Ok(cli);
        }
        Err(Rejection::Values(faults))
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
                    let flags = self.flags_in(&error, ContextKind::InvalidArg);
                    let rivals = self.flags_in(&error, ContextKind::PriorArg);
                    let failure = Failure::of(&[flags, rivals].concat(), cause(&error));
                    subjects = self.record_failure(&failure, line);
                }
                if !self.rehearses {
                    self.usage.get_or_insert(error);
                }
            }
            Rejection::Values(failures) => {
                for failure in &failures {
                    subjects.extend(self.record_failure(failure, line));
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
        let missing = self.missing_flags(error);
        let mut subjects = Vec::new();
        for entry in &line.entries {
            let words = line.start.iter().chain(&entry.words);
            let Err(alone) = self.parser.try_get_matches_from_mut(words) else {
                continue;
            };
            for partner in self.missing_flags(&alone).intersection(&missing) {
                if !self.removed.contains(*partner) {
                    self.faults
                        .insert(entry.setting.remark(format!("requires --{partner}")));
                }
                subjects.push(entry.setting.clone());
            }
        }
        subjects
    }

    /// Lists `failure` at the first setting that it is about, and returns those to take out.
    fn record_failure(&mut self, failure: &Failure, line: &Line) -> Vec<Setting> {
        let subjects = with_partners(failure.subjects());
        let found = subjects.iter().map(|subject| settings_of(subject, line));
        let mut found = found.filter(|settings| !settings.is_empty());
        let culprits = found.next().unwrap_or_default();

        let mut absent = self.removed.iter().filter(|name| !line.has(name));
        if absent.any(|name| subjects.contains(&Subject::flag(name))) {
            return culprits;
        }

        let mut fault = match culprits.first() {
            Some(first) if first.origin != Origin::CommandLine || first.written != first.name => {
                first.remark(format!("is refused: {failure}"))
            }
            _ => without_place(&failure.to_string()),
        };
        let others = found.filter(|settings| settings[0].name != culprits[0].name);
        for place in BTreeSet::from_iter(others.filter_map(|settings| settings[0].place())) {
            fault.text += &format!(" (see {place})");
        }
        self.faults.insert(fault);
        culprits
    }

    fn missing_flags(&self, error: &Error) -> BTreeSet<&'a str> {
        if error.kind() != ErrorKind::MissingRequiredArgument {
            return BTreeSet::new();
        }
        BTreeSet::from_iter(self.flags_in(error, ContextKind::InvalidArg))
    }

    /// Returns the flags in one part of the context of clap's error.
    fn flags_in(&self, error: &Error, part: ContextKind) -> Vec<&'a str> {
        let displayed = match error.get(part) {
            Some(ContextValue::String(one)) => std::slice::from_ref(one),
            Some(ContextValue::Strings(all)) => all,
            _ => &[],
        };
        let all = self.command.get_arguments();
        let listed = all.filter(|arg| displayed.contains(&arg.to_string()));
        listed.filter_map(Arg::get_long).collect()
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

fn with_partners(subjects: &[Subject]) -> Vec<Subject> {
    let is_subject = |(flag, _): &&(&str, &str)| subjects.contains(&Subject::flag(flag));
    let partners = PARTNERS.iter().filter(is_subject);
    let partners = partners.map(|(_, partner)| Subject::flag(partner));
    subjects.iter().cloned().chain(partners).collect()
}

/// Returns the settings in `line` that `subject` stands for.
fn settings_of(subject: &Subject, line: &Line) -> Vec<Setting> {
    let is_meant = |one: &&Setting| match subject {
        Subject::Flag(name) => one.name == *name,
        // A word of the command line may hold a whole list.
        Subject::Item { flag, value } => {
            one.name == *flag && one.value.split(',').any(|item| item == value)
        }
        Subject::Input(value) => one.value == *value,
    };
    line.settings().filter(is_meant).cloned().collect()
}
