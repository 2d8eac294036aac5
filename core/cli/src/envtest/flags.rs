//! Every flag of kube-apiserver and etcd, as honoured, harmless or refused.
//!
//! A table has sections, whose lines are `NAME TYPE [WORD...]`:
//!
//! - `[honoured]` flags go on to clap. The words name flags without which one has no effect.
//! - `[harmless] REASON` flags are dropped, once their value is found to be of their type.
//! - `[refused] REASON` flags fail the start. The words are the values that already hold, and are
//!   accepted. So is an empty text, which is how Go leaves a flag unset.

#[cfg(test)]
mod tests;

use crate::{
    Outcome,
    args::{duration, envtest::go_bool},
};
use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
};

pub(crate) const API_SERVER: &str = include_str!("kube_apiserver_flags.txt");
pub(crate) const ETCD: &str = include_str!("etcd_flags.txt");

/// A command line without the flags that clap does not know.
#[derive(Debug, Default)]
pub(crate) struct Sorted {
    pub(crate) words: Vec<OsString>,
    /// The flags that have no effect, each with the reason.
    pub(crate) ignored: BTreeMap<&'static str, String>,
}

struct Flag {
    name: &'static str,
    value_type: Type,
    treatment: Treatment,
}

enum Treatment {
    Honoured {
        needs: Vec<&'static str>,
    },
    Harmless {
        reason: &'static str,
    },
    Refused {
        reason: &'static str,
        except: Vec<&'static str>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Type {
    Bool,
    /// A boolean for which clap takes no value.
    Switch,
    Integer,
    Number,
    Duration,
    /// A path, which is unset if it is empty.
    File,
    Text,
}

enum Argument<'a> {
    /// A flag of the table. Only a boolean can lack a value.
    Known(&'a Flag, Option<&'a OsStr>),
    /// One of Luthier's own flags, its value, or a mistake that clap will report.
    Other(&'a OsStr),
}

/// Sorts the arguments of the program whose flags are in `table`.
pub(crate) fn sort(table: &'static str, words: &[OsString]) -> Outcome<Sorted> {
    let flags = parse_table(table)?;
    let arguments = split(&flags, words)?;

    // As in Go, the last of several values counts.
    let mut last_values = BTreeMap::new();
    for argument in &arguments {
        if let Argument::Known(flag, value) = argument {
            last_values.insert(flag.name, value.unwrap_or("true".as_ref()));
        }
    }
    let is_set = |name: &str| last_values.get(name).is_some_and(|value| !value.is_empty());

    let mut sorted = Sorted::default();
    for argument in arguments {
        let (flag, value) = match argument {
            Argument::Known(flag, value) => (flag, value),
            Argument::Other(word) => {
                sorted.words.push(word.to_owned());
                continue;
            }
        };
        let name = flag.name;
        let is_unset = !is_set(name) || value.is_some_and(OsStr::is_empty);
        match &flag.treatment {
            Treatment::Honoured { .. } if flag.value_type == Type::File && is_unset => {}
            Treatment::Honoured { needs } => match needs.iter().find(|other| !is_set(other)) {
                Some(other) => {
                    sorted.ignored.insert(name, format!("it needs --{other}"));
                }
                None => sorted.words.extend(flag.for_clap(value)?),
            },
            Treatment::Harmless { reason } => {
                flag.canonical(last_values[name])?;
                sorted.ignored.insert(name, (*reason).to_owned());
            }
            Treatment::Refused { reason, except } => {
                flag.check_holds(last_values[name], reason, except)?;
            }
        }
    }
    Ok(sorted)
}

/// Pairs flags with their values. Go's parsers also take one dash, and underscores in a name.
fn split<'a>(flags: &'a [Flag], words: &'a [OsString]) -> Outcome<Vec<Argument<'a>>> {
    let mut arguments = vec![];
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let (name, mut value) = name_and_value(word).unwrap_or_default();
        let Some(flag) = flags.iter().find(|flag| flag.name == name) else {
            arguments.push(Argument::Other(word));
            continue;
        };
        if value.is_none() && !matches!(flag.value_type, Type::Bool | Type::Switch) {
            let next = words
                .next()
                .filter(|next| !next.as_bytes().starts_with(b"--"));
            value = Some(next.ok_or_else(|| format!("--{name} needs a value"))?);
        }
        arguments.push(Argument::Known(flag, value));
    }
    Ok(arguments)
}

fn name_and_value(word: &OsStr) -> Option<(String, Option<&OsStr>)> {
    let flag = word.as_bytes().strip_prefix(b"-")?;
    if let [b'v', b'0'..=b'9', ..] = flag {
        return Some(("v".to_owned(), Some(OsStr::from_bytes(&flag[1..]))));
    }
    let flag = flag.strip_prefix(b"-").unwrap_or(flag);
    let mut parts = flag.splitn(2, |byte| *byte == b'=');
    let name = String::from_utf8_lossy(parts.next()?).replace('_', "-");
    Some((name, parts.next().map(OsStr::from_bytes)))
}

impl Flag {
    /// Returns the word for an honoured flag. It is clap that checks the value.
    fn for_clap(&self, value: Option<&OsStr>) -> Outcome<Option<OsString>> {
        let mut word = OsString::from(format!("--{}", self.name));
        let Some(value) = value else {
            return Ok(Some(word));
        };
        match self.value_type {
            Type::Switch => return Ok((self.canonical(value)? == "true").then_some(word)),
            Type::Bool => word.push(format!("={}", self.canonical(value)?)),
            _ => word.extend([OsStr::new("="), value]),
        }
        Ok(Some(word))
    }

    fn check_holds(&self, value: &OsStr, reason: &str, accepted: &[&str]) -> Outcome {
        let canonical = self.canonical(value)?;
        if canonical.is_empty() || accepted.contains(&canonical.as_str()) {
            return Ok(());
        }
        let mut message = format!(
            "--{}={} is not supported: {reason}",
            self.name,
            value.display()
        );
        if !accepted.is_empty() {
            message += &format!(" (accepted: {})", accepted.join(", "));
        }
        Err(message.into())
    }

    /// Returns a value as the table spells it, with a duration in seconds.
    fn canonical(&self, value: &OsStr) -> Outcome<String> {
        let text = value.to_string_lossy();
        let (canonical, expected) = match self.value_type {
            Type::File | Type::Text => return Ok(text.into_owned()),
            Type::Bool | Type::Switch => (
                go_bool(&text).map(|is_on| is_on.to_string()),
                "true or false",
            ),
            Type::Integer => (text.parse().ok().map(|n: i128| n.to_string()), "an integer"),
            Type::Number => (text.parse().ok().map(|n: f64| n.to_string()), "a number"),
            Type::Duration => {
                let seconds = duration(&text).map(|time| time.as_secs_f64().to_string());
                (seconds.ok(), "a duration, such as 90s")
            }
        };
        let name = self.name;
        canonical.ok_or_else(|| {
            format!("invalid value `{text}` for --{name}: expected {expected}").into()
        })
    }
}

fn parse_table(table: &'static str) -> Outcome<Vec<Flag>> {
    let mut flags = vec![];
    let mut section = "";
    for line in table.lines() {
        if line.starts_with('[') {
            section = line;
        } else if !line.is_empty() && !line.starts_with('#') {
            let flag = parse_line(section, line);
            flags.push(flag.ok_or_else(|| format!("invalid line in the table of flags: {line}"))?);
        }
    }
    Ok(flags)
}

fn parse_line(section: &'static str, line: &'static str) -> Option<Flag> {
    let mut words = line.split(' ');
    let name = words.next()?;
    let value_type = match words.next()? {
        "bool" => Type::Bool,
        "switch" => Type::Switch,
        "integer" => Type::Integer,
        "number" => Type::Number,
        "duration" => Type::Duration,
        "file" => Type::File,
        "text" => Type::Text,
        _ => return None,
    };

    let words = words.collect();
    let treatment = match section.split_once(' ') {
        None if section == "[honoured]" => Treatment::Honoured { needs: words },
        Some(("[harmless]", reason)) => Treatment::Harmless { reason },
        Some(("[refused]", reason)) => Treatment::Refused {
            reason,
            except: words,
        },
        _ => return None,
    };
    Some(Flag {
        name,
        value_type,
        treatment,
    })
}
