//! The files that `fileKeyRef` names, and their syntax (`ParseEnv` in pkg/kubelet/util/env).
//!
//! A file has assignments such as `NAME='value'`, comments and empty lines. A value is literal, and
//! can span lines. The first assignment of a name counts, and no fault after it matters.

use super::ConfigError;
use k8s_openapi::api::core::v1::{Container, FileKeySelector};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
};

/// The most that is read for one container, from all of its files together.
const MAX_TOTAL_BYTES: u64 = 8 << 20;
/// The longest line that Kubernetes reads.
const MAX_LINE_BYTES: usize = (64 << 10) - 1;
const BLANKS: [char; 2] = [' ', '\t'];

/// The values that one container needs, by volume and path.
#[derive(Debug, Default)]
pub(crate) struct EnvFiles(BTreeMap<(String, String), EnvFile>);

#[derive(Debug, Default)]
struct EnvFile {
    keys: BTreeSet<String>,
    values: BTreeMap<String, String>,
    /// The reason that the file was not read to its end.
    fault: Option<Fault>,
}

/// A fault of a file. It never quotes the content, which can be secret.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("{0}")]
    Unreadable(#[from] io::Error),
    #[error("line {line} {problem}")]
    Syntax { line: usize, problem: &'static str },
    #[error("line {0} has a quote that is never closed")]
    Unclosed(usize),
    #[error("the container's env files exceed {} MiB", MAX_TOTAL_BYTES >> 20)]
    TooLarge,
}

/// Returns the `fileKeyRef` of each of a container's variables that has one.
pub(crate) fn file_selectors(container: &Container) -> impl Iterator<Item = &FileKeySelector> {
    let variables = container.env.iter().flatten();
    variables.filter_map(|variable| variable.value_from.as_ref()?.file_key_ref.as_ref())
}

impl EnvFiles {
    /// Reads each file once. `open` takes the name of a volume and a path in it.
    pub(crate) fn read<R: Read>(
        selectors: &[FileKeySelector],
        open: impl Fn(&str, &str) -> io::Result<R>,
    ) -> Self {
        let mut files = BTreeMap::<_, EnvFile>::new();
        for selector in selectors {
            let file = files.entry(location(selector)).or_default();
            file.keys.insert(selector.key.clone());
        }

        let mut bytes_left = MAX_TOTAL_BYTES;
        for ((volume, path), file) in &mut files {
            file.fault = match open(volume, path) {
                Ok(reader) => file.read(reader, &mut bytes_left).err(),
                Err(e) => Some(e.into()),
            };
        }
        Self(files)
    }

    /// Returns a key's value, or `None` if it is optional and missing. As in Kubernetes, an empty
    /// value counts as missing.
    pub(super) fn value(&self, selector: &FileKeySelector) -> Result<Option<String>, ConfigError> {
        let FileKeySelector {
            key,
            path,
            volume_name,
            ..
        } = selector;
        let is_optional = selector.optional == Some(true);
        let name = format!("{path:?} of volume {volume_name:?}");
        let Some(file) = self.0.get(&location(selector)) else {
            return Err(ConfigError(format!(
                "the env file {name} can be read only by a kubelet that has the pod's volumes"
            )));
        };

        match (file.values.get(key), &file.fault) {
            (Some(value), _) if !value.is_empty() => Ok(Some(value.clone())),
            // The API's description of `optional` covers the file too.
            (_, Some(Fault::Unreadable(e)))
                if is_optional && e.kind() == io::ErrorKind::NotFound =>
            {
                Ok(None)
            }
            (None, Some(fault)) => Err(ConfigError(format!(
                "couldn't parse env file {name}: {fault}"
            ))),
            _ if is_optional => Ok(None),
            _ => Err(ConfigError(format!(
                "environment variable key {key:?} not found in file {name}"
            ))),
        }
    }
}

fn location(selector: &FileKeySelector) -> (String, String) {
    (selector.volume_name.clone(), selector.path.clone())
}

impl EnvFile {
    fn read(&mut self, reader: impl Read, bytes_left: &mut u64) -> Result<(), Fault> {
        let mut bytes = Vec::new();
        reader.take(*bytes_left + 1).read_to_end(&mut bytes)?;
        let is_whole = bytes.len() as u64 <= *bytes_left;
        *bytes_left = bytes_left.saturating_sub(bytes.len() as u64);
        if is_whole {
            return self.parse(&String::from_utf8_lossy(&bytes));
        }

        // The keys before the limit still count, but not a line that it cuts.
        let end = bytes.iter().rposition(|byte| *byte == b'\n').unwrap_or(0);
        match self.parse(&String::from_utf8_lossy(&bytes[..end])) {
            Err(fault @ Fault::Syntax { .. }) => Err(fault),
            _ => Err(Fault::TooLarge),
        }
    }

    fn parse(&mut self, text: &str) -> Result<(), Fault> {
        let mut lines = (1..).zip(text.split_terminator('\n')).map(checked_line);
        while let Some(next) = lines.next() {
            let (number, line) = next?;
            let line = line.trim_start_matches(BLANKS);
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            let Some((name, rest)) = line.split_once('=') else {
                return Err(syntax(number, "has no '='"));
            };
            if name.is_empty() {
                return Err(syntax(number, "has no name before '='"));
            }
            if name.ends_with(BLANKS) {
                return Err(syntax(number, "has whitespace before '='"));
            }

            // As in a shell, a blank after `=` ends the value.
            let value = if rest.starts_with(BLANKS) {
                String::new()
            } else {
                quoted_value(number, rest, &mut lines)?
            };
            if self.keys.contains(name) {
                self.values.entry(name.to_owned()).or_insert(value);
            }
        }
        Ok(())
    }
}

/// Reads a value that begins with `start` in line `first`, and can go on in `lines`.
fn quoted_value<'a>(
    first: usize,
    start: &'a str,
    lines: &mut impl Iterator<Item = Result<(usize, &'a str), Fault>>,
) -> Result<String, Fault> {
    let Some(mut rest) = start.strip_prefix('\'') else {
        return Err(syntax(first, "has a value that is not in single quotes"));
    };

    let mut number = first;
    let mut value = String::new();
    loop {
        if let Some((end, after)) = rest.split_once('\'') {
            let after = after.trim_start_matches(BLANKS);
            if !after.is_empty() && !after.starts_with('#') {
                return Err(syntax(number, "has text after the closing quote"));
            }
            return Ok(value + end);
        }

        value.push_str(rest);
        value.push('\n');
        (number, rest) = lines.next().ok_or(Fault::Unclosed(first))??;
    }
}

/// Checks a line's length, and removes its carriage return.
fn checked_line((number, line): (usize, &str)) -> Result<(usize, &str), Fault> {
    if line.len() > MAX_LINE_BYTES {
        return Err(syntax(number, "has 64 KiB or more"));
    }
    Ok((number, line.strip_suffix('\r').unwrap_or(line)))
}

fn syntax(line: usize, problem: &'static str) -> Fault {
    Fault::Syntax { line, problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selector(optional: bool) -> FileKeySelector {
        FileKeySelector {
            volume_name: "v".into(),
            path: "env".into(),
            key: "A".into(),
            optional: Some(optional),
        }
    }

    fn value(text: &str, optional: bool) -> Result<Option<String>, ConfigError> {
        let files = EnvFiles::read(&[selector(optional)], |_, _| Ok(text.as_bytes()));
        files.value(&selector(optional))
    }

    #[test]
    fn first_assignment_counts_and_its_value_is_literal() {
        for (text, expected) in [
            ("A='1'", "1"),
            ("# A='0'\n\n \tA='1' # one\nA='2'\n", "1"),
            ("A='$B \\n \"x\" # ='\nbroken", "$B \\n \"x\" # ="),
            ("B='x\nA=y\n'\r\nA='one\r\n\n two'\r\n", "one\n\n two"),
            ("B= 'never closed\nA='1'", "1"),
        ] {
            assert_eq!(value(text, false), Ok(Some(expected.into())), "{text}");
        }
    }

    #[test]
    fn missing_or_empty_key_is_an_error_unless_optional() {
        for text in ["", "B='1'", "A=''\nA='2'", "A= '1'\nbroken"] {
            assert_eq!(value(text, true), Ok(None), "{text}");
            let error = value(text, false).unwrap_err().0;
            assert!(error.contains(r#"key "A" not found"#), "{text}: {error}");
        }
    }

    #[test]
    fn missing_file_is_an_error_unless_optional() {
        let open = |_: &str, _: &str| Err::<&[u8], _>(io::ErrorKind::NotFound.into());
        let files = EnvFiles::read(&[selector(true)], open);
        assert_eq!(files.value(&selector(true)), Ok(None));
        assert!(files.value(&selector(false)).is_err());
    }

    #[test]
    fn fault_before_the_key_names_its_line_even_if_the_key_is_optional() {
        let long = format!("B='{}'", "x".repeat(MAX_LINE_BYTES));
        for (text, expected) in [
            ("\nB\nA='1'", "line 2 has no '='"),
            ("='1'", "line 1 has no name"),
            ("A ='1'", "line 1 has whitespace"),
            ("A=1", "line 1 has a value that is not in single quotes"),
            ("A=", "line 1 has a value that is not in single quotes"),
            ("A='1\n' 2", "line 2 has text after"),
            ("A='1\n2\n", "line 1 has a quote that is never closed"),
            (long.as_str(), "line 1 has 64 KiB"),
        ] {
            let error = value(text, true).unwrap_err().0;
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn endless_file_is_read_only_up_to_the_limit() {
        let line = format!("#{}\n", "x".repeat(60_000));
        let filler = line.repeat(MAX_TOTAL_BYTES as usize / line.len() + 1);
        let early = value(&format!("A='1'\n{filler}"), false);
        assert_eq!(early, Ok(Some("1".into())));

        let files = EnvFiles::read(&[selector(true)], |_, _| Ok(io::repeat(b'#')));
        let error = files.value(&selector(true)).unwrap_err().0;
        assert!(error.contains("exceed 8 MiB"), "{error}");
    }
}
