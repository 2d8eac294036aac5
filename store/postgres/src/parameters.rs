//! The parameters of a URL, from which each part takes those that it understands.

use luthier_env::error_chain;
use luthier_store::{Error, ErrorKind, Result};
use std::collections::BTreeMap;
use tokio_postgres::Config;

/// The parameters that have not been used yet.
pub(crate) struct Parameters(pub(crate) BTreeMap<String, String>);

impl Parameters {
    /// Removes a parameter. An empty one counts as absent, as in libpq.
    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    pub(crate) fn take_one_of(&mut self, name: &str, allowed: &[&str]) -> Result<Option<String>> {
        match self.take(name) {
            Some(value) if !allowed.contains(&value.as_str()) => Err(invalid(format!(
                "{name} must be one of {}",
                allowed.join(", ")
            ))),
            value => Ok(value),
        }
    }

    pub(crate) fn take_list(&mut self, name: &str) -> Vec<String> {
        let list = self.take(name);
        list.map_or_else(Vec::new, |list| list.split(',').map(Into::into).collect())
    }

    /// Leaves the rest to tokio-postgres, which rejects what it does not know.
    pub(crate) fn into_config(self) -> Result<Config> {
        let mut text = String::new();
        for (name, value) in self.0.iter().filter(|(_, value)| !value.is_empty()) {
            if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
                return Err(invalid("a parameter has a malformed name"));
            }
            let value = value.replace('\\', "\\\\").replace('\'', "\\'");
            text += &format!("{name}='{value}' ");
        }
        text.parse().map_err(|e| invalid(error_chain(&e)))
    }
}

pub(crate) fn invalid(cause: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "read")
        .with_subject("the URL of PostgreSQL")
        .with_source(cause.into())
}
