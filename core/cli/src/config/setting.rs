//! One value of a flag, and the place where it was given.

use std::{fmt, path::PathBuf};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    /// A file or a folder that cannot be read, which the remark itself names.
    Unreadable,
    Line(PathBuf, usize),
    CommandLine,
}

#[derive(Clone, Debug)]
pub(crate) struct Setting {
    pub(crate) origin: Origin,
    /// The name as the user wrote it, such as `kubelet-arg: port`.
    pub(crate) written: String,
    pub(crate) name: String,
    pub(crate) value: String,
    /// Whether any other setting of the same flag replaces it.
    pub(crate) is_fallback: bool,
}

/// A fault or a note. These sort in the order of the files.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Remark {
    pub(crate) origin: Origin,
    pub(crate) text: String,
}

impl Setting {
    pub(crate) fn new(origin: Origin, name: &str, value: &str) -> Self {
        Self {
            origin,
            written: name.to_owned(),
            name: name.to_owned(),
            value: value.to_owned(),
            is_fallback: false,
        }
    }

    /// Returns a setting of another flag that has the same effect.
    pub(crate) fn translated(&self, name: &str, value: &str) -> Self {
        Self {
            name: name.to_owned(),
            value: value.to_owned(),
            ..self.clone()
        }
    }

    /// Returns a setting that is written inside this one's value.
    pub(crate) fn inner(&self, name: &str, value: &str) -> Self {
        Self {
            written: format!("{}: {name}", self.written),
            ..self.translated(name, value)
        }
    }

    /// Returns a sentence of which this setting is the subject.
    pub(crate) fn remark(&self, predicate: impl fmt::Display) -> Remark {
        let dashes = if self.origin == Origin::CommandLine {
            "--"
        } else {
            ""
        };
        Remark {
            origin: self.origin.clone(),
            text: format!("`{dashes}{}` {predicate}", self.written),
        }
    }

    /// Returns the name with its file and line, unless it is on the command line.
    pub(crate) fn place(&self) -> Option<String> {
        let Origin::Line(file, line) = &self.origin else {
            return None;
        };
        Some(format!(
            "`{}` in {}, line {line}",
            self.written,
            file.display()
        ))
    }
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.origin {
            Origin::Line(file, line) => write!(f, "{}: line {line}: {}", file.display(), self.text),
            Origin::Unreadable | Origin::CommandLine => f.write_str(&self.text),
        }
    }
}
