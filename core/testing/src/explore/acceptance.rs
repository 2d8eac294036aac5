//! Accepted findings, which are reported but do not fail a search.
//!
//! A finding's name describes the damage, so two bugs can share it. An entry of the form
//! `NAME@create-secrets+patch-services` therefore accepts a run only if all its triggers are listed.
//! Reports always suggest that form. A bare `NAME` accepts every run with that name.

use std::collections::BTreeSet;

/// The requests, objects or fields that a run disturbed, such as `create-secrets`.
pub(super) type Triggers = BTreeSet<String>;

/// The entries that were passed to `with_accepted_finding`.
#[derive(Clone, Default)]
pub(super) struct Acceptance(pub(super) BTreeSet<String>);

/// The key that groups runs into findings. Accepted runs are grouped apart from the others.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FindingKey {
    pub(super) name: String,
    pub(super) is_accepted: bool,
}

impl Acceptance {
    /// Returns the key of a run that has the symptom `name` after `triggers`.
    pub(super) fn key(&self, name: &str, triggers: &Triggers) -> FindingKey {
        let known = self.triggers_of(name);
        let are_known = !triggers.is_empty() && triggers.is_subset(&known);
        FindingKey {
            name: name.to_owned(),
            is_accepted: are_known || self.0.contains(name),
        }
    }

    /// Returns the entries, with `NAME@a+b` split into `NAME@a` and `NAME@b`.
    pub(super) fn single_entries(&self) -> Vec<String> {
        let mut singles = vec![];
        for entry in &self.0 {
            match entry.split_once('@') {
                Some((name, list)) => {
                    singles.extend(list.split('+').map(|it| format!("{name}@{it}")));
                }
                None => singles.push(entry.clone()),
            }
        }
        singles
    }

    /// Returns the triggers that any entry lists for `name`.
    pub(super) fn triggers_of(&self, name: &str) -> Triggers {
        let lists = self
            .0
            .iter()
            .filter_map(|entry| entry.strip_prefix(name)?.strip_prefix('@'));
        lists
            .flat_map(|list| list.split('+'))
            .map(str::to_owned)
            .collect()
    }
}

/// Formats the entry that accepts `name` after `triggers`. A finding of the undisturbed run has none.
pub(super) fn entry(name: &str, triggers: &Triggers) -> String {
    if triggers.is_empty() {
        return name.to_owned();
    }
    let triggers = Vec::from_iter(triggers.iter().map(String::as_str));
    format!("{name}@{}", triggers.join("+"))
}
