//! The syntax of a configuration file: one YAML mapping of scalars and lists of scalars.
//!
//! Scalars keep their text, so `0644` and `1.10` reach their flags as written.

use luthier_yaml::{Event, ScalarStyle};
use std::collections::BTreeMap;

/// A key of the mapping, and its values with their lines. A null has no values.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) key: String,
    pub(super) line: usize,
    pub(super) is_list: bool,
    pub(super) values: Vec<(usize, String)>,
}

/// The fields that could be read, and the faults of the rest with their lines.
#[derive(Default)]
pub(super) struct File {
    pub(super) fields: Vec<Field>,
    /// These never quote a value, which may be a secret.
    pub(super) faults: Vec<(usize, String)>,
    /// The keys whose values may be lost to those faults.
    pub(super) unread: Vec<String>,
}

#[derive(Copy, Clone, Default, PartialEq)]
enum Expected {
    #[default]
    Mapping,
    Key,
    Value,
    Item {
        list_anchor: usize,
    },
    End,
}

#[derive(Default)]
struct Reader {
    file: File,
    expected: Expected,
    /// The depth inside a collection that has been reported.
    skipped_depth: usize,
    anchors: BTreeMap<usize, Vec<(usize, String)>>,
}

/// Parses a file up to its first error of YAML syntax.
pub(super) fn parse(text: &str) -> File {
    let mut reader = Reader::default();
    let outcome = luthier_yaml::with_events(text, |events| {
        reader = Reader::default();
        for event in events {
            let (event, span) = event?;
            reader.take(event, span.start.line());
        }
        Ok(())
    });

    if let Err(error) = outcome {
        let fault = format!("invalid YAML: {}", error.info());
        reader.file.faults.push((error.marker().line(), fault));
        let lines = text.lines().filter_map(|line| line.split_once(':'));
        let keys = lines.map(|(key, _)| key.trim().to_owned());
        reader.file.unread.extend(keys);
    }
    reader.file
}

impl Reader {
    fn take(&mut self, event: Event<'_>, line: usize) {
        use Expected::{End, Item, Key, Mapping, Value};

        if self.skipped_depth > 0 {
            match event {
                Event::MappingStart(..) | Event::SequenceStart(..) => self.skipped_depth += 1,
                Event::MappingEnd | Event::SequenceEnd => self.skipped_depth -= 1,
                _ => {}
            }
            return;
        }

        match (self.expected, event) {
            (Mapping, Event::MappingStart(..)) => self.expected = Key,
            (Key, Event::MappingEnd) => self.expected = End,
            (Key, Event::Scalar(key, ..)) => self.begin_field(key.into_owned(), line),
            (Value, Event::SequenceStart(_, list_anchor, _)) => {
                self.expected = Item { list_anchor };
            }
            (Item { list_anchor }, Event::SequenceEnd) => {
                if let Some(field) = self.file.fields.last_mut() {
                    field.is_list = true;
                    self.anchors.insert(list_anchor, field.values.clone());
                }
                self.expected = Key;
            }
            (Value | Item { .. }, Event::Scalar(text, style, anchor, _)) => {
                let value = (line, text.trim_end_matches('\n').to_owned());
                let values = Vec::from_iter((!is_null(&text, style)).then_some(value));
                self.anchors.insert(anchor, values.clone());
                self.add(values);
            }
            (Value | Item { .. }, Event::Alias(anchor)) => match self.anchors.get(&anchor).cloned()
            {
                Some(values) if self.expected == Value || values.len() <= 1 => self.add(values),
                _ => self.reject(line),
            },
            (_, Event::Scalar(text, style, ..)) if is_null(&text, style) => {}
            (_, Event::Scalar(..) | Event::Alias(_)) => self.reject(line),
            (_, Event::MappingStart(..) | Event::SequenceStart(..)) => {
                self.reject(line);
                self.skipped_depth = 1;
            }
            _ => {}
        }
    }

    fn begin_field(&mut self, key: String, line: usize) {
        if !key.ends_with('+') && self.file.fields.iter().any(|field| field.key == key) {
            let fault = format!("`{key}` is given twice: use one key with a list");
            self.file.faults.push((line, fault));
        }
        self.file.fields.push(Field {
            key,
            line,
            is_list: false,
            values: Vec::new(),
        });
        self.expected = Expected::Value;
    }

    fn add(&mut self, values: Vec<(usize, String)>) {
        if let Some(field) = self.file.fields.last_mut() {
            field.values.extend(values);
        }
        if self.expected == Expected::Value {
            self.expected = Expected::Key;
        }
    }

    fn reject(&mut self, line: usize) {
        let fault = match self.expected {
            Expected::Mapping | Expected::Key => "expected `flag-name: value`",
            Expected::Value | Expected::Item { .. } => {
                "expected a flag's value, or a list of them, as on the command line"
            }
            Expected::End => "expected only one YAML document",
        };
        self.file.faults.push((line, fault.to_owned()));
        let key = self.file.fields.last().map(|field| field.key.clone());
        self.file.unread.extend(key);

        match self.expected {
            // The value follows, and must not be quoted as an unknown key.
            Expected::Key => self.begin_field("?".to_owned(), line),
            _ => self.add(Vec::new()),
        }
    }
}

fn is_null(text: &str, style: ScalarStyle) -> bool {
    style == ScalarStyle::Plain && matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

/// Parses a boolean of YAML 1.1 or of Go.
pub(crate) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" | "t" | "1" => Some(true),
        "false" | "no" | "n" | "off" | "f" | "0" => Some(false),
        _ => None,
    }
}
