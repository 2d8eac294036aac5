//! A command line as a list of flags, each with the place where it was given.

use crate::config::{Origin, Setting, has_name};
use clap::{Arg, Command};
use std::ffi::OsString;

#[derive(Clone)]
pub(super) struct Line {
    /// The words up to the name of the innermost subcommand.
    pub(super) start: Vec<OsString>,
    pub(super) entries: Vec<Entry>,
}

/// One flag with its value.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) setting: Setting,
    pub(super) words: Vec<OsString>,
}

impl Line {
    /// Splits `words`, whose innermost subcommand is `command`. No word is lost or changed.
    pub(super) fn split(command: &Command, words: &[OsString]) -> Self {
        let position = words
            .iter()
            .skip(1)
            .position(|word| word == command.get_name());
        let (start, rest) = words.split_at(position.map_or(words.len(), |at| at + 2));

        let mut entries = Vec::new();
        let mut rest = rest.iter().peekable();
        while let Some(word) = rest.next() {
            let text = word.to_string_lossy();
            let (arg, attached) = flag_in(command, &text);
            let awaits_value =
                attached.is_none() && arg.is_none_or(|arg| arg.get_action().takes_values());
            let takes_any = arg.is_some_and(Arg::is_allow_hyphen_values_set);
            let separate = rest.next_if(|next| {
                awaits_value && (takes_any || !matches!(next.as_encoded_bytes(), [b'-', _, ..]))
            });

            let name = arg.and_then(Arg::get_long).unwrap_or_default();
            let value = attached.or(separate.and_then(|next| next.to_str()));
            entries.push(Entry {
                setting: Setting::new(Origin::CommandLine, name, value.unwrap_or_default()),
                words: [word].into_iter().chain(separate).cloned().collect(),
            });
        }
        Self {
            start: start.to_vec(),
            entries,
        }
    }

    pub(super) fn words(&self) -> Vec<OsString> {
        let flags = self.entries.iter().flat_map(|entry| &entry.words);
        self.start.iter().chain(flags).cloned().collect()
    }

    pub(super) fn settings(&self) -> impl Iterator<Item = &Setting> {
        self.entries.iter().map(|entry| &entry.setting)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.settings().any(|setting| setting.name == name)
    }
}

/// Returns the flag that `word` names, and the value within the same word.
fn flag_in<'a>(command: &'a Command, word: &'a str) -> (Option<&'a Arg>, Option<&'a str>) {
    let mut all = command.get_arguments();
    if let Some(long) = word.strip_prefix("--") {
        let (name, value) = long.split_once('=').unzip();
        let name = name.unwrap_or(long);
        return (all.find(|arg| has_name(arg, name)), value);
    }

    let mut letters = word.strip_prefix('-').unwrap_or_default().chars();
    let short = letters.next();
    let arg = all.find(|arg| short.is_some() && arg.get_short() == short);
    // Further letters after a switch are flags, of which the last may take the next word.
    match (arg, letters.as_str()) {
        (_, "") => (arg, None),
        (Some(arg), value) if arg.get_action().takes_values() => (Some(arg), Some(value)),
        _ => (None, None),
    }
}
