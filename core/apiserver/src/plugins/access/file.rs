//! Configuration files in YAML or JSON. Reading is strict, so that a misspelled restriction is not
//! ignored.

use luthier_object::wire;
use serde_json::Value;
use std::{fmt::Display, path::Path};

/// A result whose error names a field and its fault.
pub(crate) type Result<T, E = String> = std::result::Result<T, E>;

/// A fault of a [`Setting`].
#[derive(Debug)]
pub(crate) struct Fault {
    /// The path of the field, or empty for the whole file.
    pub(crate) path: String,
    pub(crate) why: String,
}

impl From<Fault> for String {
    fn from(Fault { path, why }: Fault) -> Self {
        if path.is_empty() {
            why
        } else {
            format!("{path}: {why}")
        }
    }
}

/// Reads a certificate, key or token that a setting names. An empty file of authorities must not
/// stand for the system's roots.
pub(crate) fn read_named(path: &Path) -> Result<String> {
    match read_text(path) {
        Ok(text) if text.trim().is_empty() => Err(format!("{} is empty", path.display())),
        text => text.map_err(|why| format!("cannot read {}: {why}", path.display())),
    }
}

fn read_text(path: &Path) -> Result<String> {
    let text = std::fs::read(path).and_then(|bytes| luthier_env::decode_text(&bytes));
    text.map_err(|error| error.to_string())
}

pub(crate) fn read(path: &Path) -> Result<Value> {
    let text = read_text(path)?;
    let is_marker =
        |line: &&str| line.split_whitespace().next() == Some("---") && line.starts_with('-');
    let content = text
        .lines()
        .filter(|line| !matches!(line.trim().chars().next(), None | Some('#' | '%')));
    if content
        .skip(1)
        .skip_while(|line| !is_marker(line))
        .any(|line| !is_marker(&line))
    {
        return Err("it has several YAML documents; expected one".into());
    }
    let (json, duplicates) = wire::from_yaml(&text)?;
    match duplicates.first() {
        Some(duplicate) => Err(duplicate.trim().to_owned()),
        None => serde_json::from_slice(&json).map_err(|error| error.to_string()),
    }
}

/// A value in a file, with its path. An absent one reads as empty.
pub(crate) struct Setting<'a> {
    value: &'a Value,
    path: String,
}

impl<'a> Setting<'a> {
    pub(crate) fn root(value: &'a Value) -> Self {
        Self {
            value,
            path: String::new(),
        }
    }

    pub(crate) fn get(&self, name: &str) -> Self {
        let dot = if self.path.is_empty() { "" } else { "." };
        Self {
            value: &self.value[name],
            path: format!("{}{dot}{name}", self.path),
        }
    }

    pub(crate) fn exists(&self) -> bool {
        !self.value.is_null()
    }

    pub(crate) fn fault(&self, why: impl Display) -> Fault {
        Fault {
            path: self.path.clone(),
            why: why.to_string(),
        }
    }

    pub(crate) fn require(&self, holds: bool, why: &str) -> Result<(), Fault> {
        if holds { Ok(()) } else { Err(self.fault(why)) }
    }

    /// Returns the fields of a map, which must have no others.
    pub(crate) fn fields<const N: usize>(&self, names: [&str; N]) -> Result<[Self; N], Fault> {
        self.only(&names)?;
        Ok(names.map(|name| self.get(name)))
    }

    /// Fails unless this is a map with no other fields than `names`.
    pub(crate) fn only(&self, names: &[&str]) -> Result<(), Fault> {
        self.require(self.value.is_object() || !self.exists(), "must be a map")?;
        let mut keys = self
            .value
            .as_object()
            .into_iter()
            .flat_map(|map| map.keys());
        match keys.find(|key| !names.contains(&key.as_str())) {
            Some(key) => Err(self.get(key).fault(format!(
                "is not supported; expected one of {}",
                names.join(", ")
            ))),
            None => Ok(()),
        }
    }

    pub(crate) fn items(&self) -> Result<Vec<Self>, Fault> {
        self.require(self.value.is_array() || !self.exists(), "must be a list")?;
        let items = self.value.as_array().into_iter().flatten().enumerate();
        Ok(items
            .map(|(index, value)| Self {
                value,
                path: format!("{}[{index}]", self.path),
            })
            .collect())
    }

    pub(crate) fn text(&self) -> Result<&'a str, Fault> {
        self.require(self.value.is_string() || !self.exists(), "must be a string")?;
        Ok(self.value.as_str().unwrap_or_default())
    }

    pub(crate) fn required_text(&self) -> Result<&'a str, Fault> {
        self.require(!self.text()?.is_empty(), "is required")?;
        self.text()
    }

    pub(crate) fn texts(&self) -> Result<Vec<String>, Fault> {
        self.items()?
            .iter()
            .map(|item| item.text().map(str::to_owned))
            .collect()
    }

    pub(crate) fn flag(&self) -> Result<Option<bool>, Fault> {
        self.require(
            self.value.is_boolean() || !self.exists(),
            "must be true or false",
        )?;
        Ok(self.value.as_bool())
    }

    /// Returns the index of the text in `choices`.
    pub(crate) fn one_of(&self, choices: &[&str]) -> Result<usize, Fault> {
        let text = self.text()?;
        let index = choices.iter().position(|choice| *choice == text);
        index.ok_or_else(|| self.fault(format!("is {text:?}; expected {}", choices.join(" or "))))
    }
}
