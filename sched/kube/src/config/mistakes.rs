use serde_json::{Value, json};
use std::{error::Error, fmt};

/// Everything that is wrong with a configuration, each with its place, in the words of kube-scheduler.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ValidationErrors(Vec<String>);

impl ValidationErrors {
    /// One by one.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|m| &**m)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn say(&mut self, mistake: impl Into<String>) {
        self.0.push(mistake.into());
    }

    pub(super) fn required(&mut self, path: &str, why: &str) {
        let colon = if why.is_empty() { "" } else { ": " };
        self.say(format!("{path}: Required value{colon}{why}"));
    }

    pub(super) fn invalid(&mut self, path: &str, value: impl Into<Value>, why: &str) {
        self.say(format!("{path}: Invalid value: {}: {why}", value.into()));
    }

    pub(super) fn forbidden(&mut self, path: &str, why: &str) {
        self.say(format!("{path}: Forbidden: {why}"));
    }

    pub(super) fn duplicate(&mut self, path: &str, value: &str) {
        self.say(format!("{path}: Duplicate value: {}", json!(value)));
    }

    pub(super) fn unsupported(&mut self, path: &str, value: &str, known: &[&str]) {
        let known: Vec<_> = known.iter().map(|k| json!(k).to_string()).collect();
        let (value, known) = (json!(value), known.join(", "));
        self.say(format!(
            "{path}: Unsupported value: {value}: supported values: {known}"
        ));
    }
}

impl fmt::Display for ValidationErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0[..] {
            [one] => f.write_str(one),
            all => write!(f, "[{}]", all.join(", ")),
        }
    }
}

impl Error for ValidationErrors {}
