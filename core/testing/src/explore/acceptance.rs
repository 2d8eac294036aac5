//! The findings that the user knows of.
//!
//! Two bugs that do exactly the same damage cannot be told from one bug with several triggers. So
//! an entry may list the triggers that it covers, as in `NAME@create-secrets+patch-services`.

use std::collections::BTreeSet;

/// The requests or objects that the steps of a run have met, each as words joined by hyphens.
pub(super) type Triggers = BTreeSet<String>;

/// The entries of `with_accepted_finding`.
#[derive(Clone, Default)]
pub(super) struct Acceptance(pub(super) BTreeSet<String>);

/// The key under which the symptoms of many runs become one finding.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FindingKey {
    pub(super) name: String,
    pub(super) is_accepted: bool,
}

impl Acceptance {
    pub(super) fn key(&self, name: &str, triggers: &Triggers) -> FindingKey {
        let known = self.triggers_of(name);
        let are_known = !triggers.is_empty() && triggers.is_subset(&known);
        FindingKey {
            name: name.to_owned(),
            is_accepted: are_known || self.0.contains(name),
        }
    }

    /// Returns the entry to add for a finding. It lists triggers if the user has done so.
    pub(super) fn suggestion(&self, name: &str, triggers: &Triggers) -> String {
        if self.triggers_of(name).is_empty() {
            return name.to_owned();
        }
        entry(name, triggers)
    }

    /// Returns the entries, with one for each trigger of a list.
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

    fn triggers_of(&self, name: &str) -> Triggers {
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

pub(super) fn entry(name: &str, triggers: &Triggers) -> String {
    if triggers.is_empty() {
        return name.to_owned();
    }
    let triggers = Vec::from_iter(triggers.iter().map(String::as_str));
    format!("{name}@{}", triggers.join("+"))
}
