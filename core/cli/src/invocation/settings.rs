//! The flags that a configuration file and k3s's flags add to a command line.
//!
//! Each setting is translated to Luthier's flags and checked by itself, so that all faults are
//! known at once. The valid ones become words, and one parser reads those with the command line.

mod interface;
mod kubelet_file;
#[cfg(test)]
mod tests;
mod translation;
mod values;

use super::line::Entry;
use crate::{
    config::{self, Config, Origin, Remark, Setting, find, is_given},
    k3s::Flag,
};
use clap::{Arg, ArgAction, ArgMatches, Command};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fmt::Display,
};

const KUBELET_ARG: &str = "kubelet-arg";

/// The starts of the flags that kube-apiserver ignores without another, and Luthier would refuse.
const DEPENDENT: [(&str, &str); 3] = [
    ("audit-", "audit-policy-file"),
    ("audit-", "audit-log-path"),
    ("requestheader-", "requestheader-client-ca-file"),
];

pub(super) struct Settings<'a> {
    command: &'a Command,
    given: &'a ArgMatches,
    /// The settings of Luthier's own flags, by name.
    own: BTreeMap<String, Vec<Setting>>,
    /// The flags that lack a value because it was refused.
    pub(super) refused: BTreeSet<String>,
    pub(super) faults: BTreeSet<Remark>,
    notes: BTreeSet<Remark>,
}

impl<'a> Settings<'a> {
    /// Resolves `config`, and the flags of k3s among those that `command` was `given`.
    pub(super) fn resolve(command: &'a Command, given: &'a ArgMatches, config: &Config) -> Self {
        let mut settings = Self {
            command,
            given,
            own: BTreeMap::new(),
            refused: config.unread.iter().cloned().collect(),
            faults: config.faults.iter().cloned().collect(),
            notes: config
                .nulls
                .iter()
                .map(|null| null.remark("has no value, and stays unset"))
                .collect(),
        };

        // Luthier's own flags come first, because some translations depend on them.
        let mut all = settings.collect(config);
        all.sort_by_key(|one| match one.name.as_str() {
            "container-runtime-endpoint" => 3,
            interface::FLAG => 2,
            name => u8::from(is_of_k3s(name)),
        });
        for setting in &all {
            settings.translate(setting);
        }

        for (name, all) in std::mem::take(&mut settings.own) {
            if let Some(arg) = find(command, &name) {
                let merged = settings.merge(arg, all);
                settings.own.insert(name, merged);
            }
        }
        settings.check_values();
        settings.drop_idle();
        settings.check_conflicts();
        settings.note_differences();
        settings
    }

    /// Returns the valid settings as words of a command line.
    pub(super) fn words(&self) -> Vec<OsString> {
        let all = self.own.values().flatten();
        all.map(|setting| self.word(setting)).collect()
    }

    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        self.notes.iter().map(Remark::to_string)
    }

    /// Returns the valid settings with their words.
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> {
        self.own.values().flatten().map(|setting| Entry {
            setting: setting.clone(),
            words: vec![self.word(setting)],
        })
    }

    fn word(&self, Setting { name, value, .. }: &Setting) -> OsString {
        match find(self.command, name) {
            Some(arg) if !arg.get_action().takes_values() => format!("--{name}").into(),
            _ => format!("--{name}={value}").into(),
        }
    }

    /// Returns the file's settings that the command line does not replace, then its flags of k3s.
    fn collect(&mut self, config: &Config) -> Vec<Setting> {
        let mut all = Vec::new();
        for setting in &config.settings {
            let name = setting.name.as_str();
            if self.typed(name).is_empty() || (name.ends_with("-arg") && name != KUBELET_ARG) {
                all.push(setting.clone());
            } else if let Some(arg) = find(self.command, name) {
                self.note_replaced(arg, setting, &self.typed(name), "the command line");
            }
        }

        let flags = self.command.get_arguments().filter_map(Arg::get_long);
        for name in flags.filter(|name| is_of_k3s(name)) {
            for value in self.typed(name) {
                all.push(Setting::new(Origin::CommandLine, name, &value));
            }
        }
        all
    }

    /// Applies the order of precedence to the settings of one flag, and splits or joins lists.
    fn merge(&mut self, arg: &Arg, mut all: Vec<Setting>) -> Vec<Setting> {
        let typed = self.typed(arg.get_long().unwrap_or_default());
        self.give_way(arg, &mut all, |one| one.is_fallback, "a flag");

        if is_repeatable(arg) {
            let mut seen = BTreeSet::from_iter(typed);
            let items = all.iter().flat_map(|one| items(arg, one));
            return items
                .filter(|item| seen.insert(item.value.clone()))
                .collect();
        }

        self.give_way(
            arg,
            &mut all,
            |one| one.origin != Origin::CommandLine,
            "the command line",
        );
        let Some(mut last) = all.last().cloned() else {
            return Vec::new();
        };
        let (repeated, others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|one| one.written == last.written);

        // A flag that cannot be repeated takes a list with commas. Go keeps the last of a number.
        let is_list = config::has_value_name(arg, &values::LISTS);
        if arg.get_action().takes_values() && (is_list || last.written == last.name) {
            last.value = Vec::from_iter(repeated.into_iter().map(|one| one.value)).join(",");
        }
        let mut rivals = others.iter().map(|one| &one.value).chain(&typed);
        if rivals.any(|value| *value != last.value) {
            let why = format!("contradicts `{}`, which is thus given twice", last.name);
            self.refuse(&last, why);
        }
        Vec::from_iter(typed.is_empty().then_some(last))
    }

    /// Removes the weaker settings of a flag, if `source` gives it a value too.
    fn give_way(
        &mut self,
        arg: &Arg,
        all: &mut Vec<Setting>,
        is_weaker: fn(&Setting) -> bool,
        source: &str,
    ) {
        let mut stronger = self.typed(arg.get_long().unwrap_or_default());
        stronger.extend(
            all.iter()
                .filter(|one| !is_weaker(one))
                .map(|one| one.value.clone()),
        );
        if stronger.is_empty() {
            return;
        }
        for weaker in all.extract_if(.., |one| is_weaker(one)) {
            self.note_replaced(arg, &weaker, &stronger, source);
        }
    }

    /// Notes each item of a list that `replacement` lacks, because it may be a restriction.
    fn note_replaced(
        &mut self,
        arg: &Arg,
        setting: &Setting,
        replacement: &[String],
        source: &str,
    ) {
        if !is_repeatable(arg) && !config::has_value_name(arg, &values::LISTS) {
            return;
        }

        let kept = format!(",{},", replacement.join(","));
        for Setting { value, .. } in items(arg, setting) {
            if value.is_empty() || kept.contains(&format!(",{value},")) {
                continue;
            }
            // The flags of k3s include tokens, and a URL may have a password.
            let is_secret = Flag::of_k3s(&setting.name).is_some() || value.contains(['@', '?']);
            let item = if is_secret { "a value" } else { value.as_str() };
            let text = format!("loses {item}: {source} replaces the file's list");
            self.notes.insert(setting.remark(text));
        }
    }

    /// Drops the settings that k3s accepts although they have no effect.
    fn drop_idle(&mut self) {
        for (start, needed) in DEPENDENT {
            if self.values(needed).is_empty() && !self.refused.contains(needed) {
                let is_idle =
                    |one: &Setting| one.name.starts_with(start) && one.written != one.name;
                self.drop_where(is_idle, &format!("it needs {needed}"));
            }
        }
        if self.is_on("etcd-disable-snapshots") {
            self.drop_where(
                |one| one.name.starts_with("etcd-snapshot-"),
                "snapshots are disabled",
            );
        }
    }

    fn drop_where(&mut self, is_idle: impl Fn(&Setting) -> bool, reason: &str) {
        for setting in std::mem::take(&mut self.own).into_values().flatten() {
            if is_idle(&setting) {
                self.skip(&setting, reason);
            } else {
                self.keep(setting);
            }
        }
    }

    /// Refuses each setting that another flag rules out. clap would stop at the first.
    fn check_conflicts(&mut self) {
        let command = self.command;
        for setting in Vec::from_iter(self.own.values().filter_map(|all| all.first().cloned())) {
            let rivals =
                find(command, &setting.name).map(|arg| command.get_arg_conflicts_with(arg));
            for rival in rivals.into_iter().flatten().filter_map(Arg::get_long) {
                if self.values(rival).is_empty() {
                    continue;
                }
                self.refuse(&setting, format!("cannot be used with `{rival}`"));
                self.own.remove(&setting.name);
            }
        }
    }

    /// Returns the values that the command line or the environment gives to a flag.
    fn typed(&self, name: &str) -> Vec<String> {
        let arg = find(self.command, name).filter(|arg| is_given(self.given, arg));
        let raw = arg.and_then(|arg| self.given.get_raw(arg.get_id().as_str()));
        raw.into_iter()
            .flatten()
            .map(|value| value.to_string_lossy().into_owned())
            .collect()
    }

    /// Returns the values of one of Luthier's flags, from all sources.
    fn values(&self, name: &str) -> Vec<String> {
        let mut values = self.typed(name);
        values.extend(
            self.own
                .get(name)
                .into_iter()
                .flatten()
                .map(|one| one.value.clone()),
        );
        values
    }

    fn is_on(&self, name: &str) -> bool {
        self.values(name)
            .iter()
            .any(|value| config::boolean(value) == Some(true))
    }

    fn keep(&mut self, setting: Setting) {
        self.own
            .entry(setting.name.clone())
            .or_default()
            .push(setting);
    }

    fn skip(&mut self, setting: &Setting, reason: &str) {
        self.notes
            .insert(setting.remark(format!("has no effect: {reason}")));
    }

    fn refuse(&mut self, setting: &Setting, predicate: impl Display) {
        self.refused.insert(setting.name.clone());
        self.faults.insert(setting.remark(predicate));
    }
}

fn is_repeatable(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::Append)
}

fn is_of_k3s(name: &str) -> bool {
    name == KUBELET_ARG || Flag::of_k3s(name).is_some()
}

/// Splits a value at the flag's delimiter, if it has one.
fn items(arg: &Arg, setting: &Setting) -> Vec<Setting> {
    // The commas in such a URL are between its hosts, or in its password.
    let is_one_url = luthier_store_postgres::PostgresOptions::is_url(&setting.value);
    let Some(delimiter) = arg.get_value_delimiter().filter(|_| !is_one_url) else {
        return vec![setting.clone()];
    };
    let items = setting.value.split(delimiter);
    items
        .map(|item| setting.translated(&setting.name, item.trim()))
        .collect()
}
