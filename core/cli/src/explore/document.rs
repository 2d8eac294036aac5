//! YAML documents whose fields know their file and line, and the list of problems found in them.

use luthier_object::wire::read_manifests;
use luthier_yaml::{Event, Events, ScalarStyle, ScanError};
use serde_json::Value;
use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt::Display,
    fs,
    path::{Path, PathBuf},
    str::FromStr,
};

/// The problems of the input so far. Reading goes on after one, so that the user sees all at once.
#[derive(Debug, Default)]
pub(super) struct Problems(RefCell<Vec<String>>);

impl Problems {
    pub(super) fn add(&self, place: impl Display, why: impl Display) {
        let line = format!("{place}: {why}");
        // Several steps or scenarios can share a file.
        if !self.0.borrow().contains(&line) {
            self.0.borrow_mut().push(line);
        }
    }

    /// Returns the value, or records the error.
    pub(super) fn check<T>(
        &self,
        place: impl Display,
        result: Result<T, impl Display>,
    ) -> Option<T> {
        result.map_err(|why| self.add(place, why)).ok()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub(super) fn into_lines(self) -> Vec<String> {
        self.0.into_inner()
    }
}

/// One document of a file.
pub(super) struct Document {
    file: PathBuf,
    value: Value,
    source: Source,
}

/// The facts about a document's text that its value lacks. The keys are JSON pointers.
#[derive(Default)]
struct Source {
    lines: BTreeMap<String, usize>,
    /// The text of each scalar, so that `1.10` and `no` can be taken as written.
    spellings: BTreeMap<String, String>,
    repeated_keys: Vec<String>,
}

/// Reads the documents of `file` as kubectl does. Returns none if it cannot be read.
pub(super) fn read(file: &Path, problems: &Problems) -> Vec<Document> {
    let text = fs::read(file).and_then(|bytes| luthier_env::decode_text(&bytes));
    let text = problems.check(file.display(), text).unwrap_or_default();
    let values = problems.check(file.display(), read_manifests(&text, usize::MAX));

    // A syntax error has just been reported, and leaves no values.
    let sources = luthier_yaml::with_events(&text, sources).unwrap_or_default();
    let mut sources = sources.into_iter();
    let document = |value| Document {
        file: file.to_owned(),
        value,
        source: sources.next().unwrap_or_default(),
    };
    values.into_iter().flatten().map(document).collect()
}

/// Returns the entries of a folder that are not hidden, in the order of their names.
pub(super) fn entries(folder: &Path, problems: &Problems) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = problems.check(folder.display(), entries);
    let mut paths = Vec::from_iter(entries.iter().flatten().map(fs::DirEntry::path));
    paths.retain(|path| !file_name(path).starts_with('.'));
    paths.sort();
    paths
}

pub(super) fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

impl Document {
    pub(super) fn root<'a>(&'a self, problems: &'a Problems) -> Field<'a> {
        Field {
            document: self,
            problems,
            pointer: String::new(),
            name: String::new(),
            value: &self.value,
        }
    }
}

/// A part of a document. A method that meets the wrong type records a problem.
#[derive(Clone)]
pub(super) struct Field<'a> {
    document: &'a Document,
    pub(super) problems: &'a Problems,
    pointer: String,
    /// The nearest key.
    name: String,
    pub(super) value: &'a Value,
}

impl<'a> Field<'a> {
    /// Returns `FILE:LINE`. A field that comes from an alias has the line of that alias.
    pub(super) fn place(&self) -> String {
        let file = self.document.file.display();
        let mut pointers =
            std::iter::successors(Some(&*self.pointer), |it| Some(it.rsplit_once('/')?.0));
        match pointers.find_map(|pointer| self.document.source.lines.get(pointer)) {
            Some(line) => format!("{file}:{line}"),
            None => file.to_string(),
        }
    }

    pub(super) fn refuse(&self, why: impl Display) {
        match &*self.name {
            "" => self.problems.add(self.place(), why),
            name => self.problems.add(self.place(), format!("{name}: {why}")),
        }
    }

    /// Returns a field of a mapping, which is null if it is missing.
    pub(super) fn get(&self, key: &str) -> Self {
        Self {
            pointer: child_pointer(&self.pointer, key),
            name: key.to_owned(),
            value: &self.value[key],
            ..*self
        }
    }

    /// Returns the fields of a mapping.
    pub(super) fn entries(&self) -> Vec<(&'a str, Self)> {
        if !self.value.is_object() && !self.value.is_null() {
            self.refuse("expected a mapping, with `key: value` lines");
        }
        let keys = self.value.as_object().into_iter().flat_map(|it| it.keys());
        let entries = Vec::from_iter(keys.map(|key| (&**key, self.get(key))));
        for (_, field) in &entries {
            if self.document.source.repeated_keys.contains(&field.pointer) {
                field.refuse("given twice; merge the two, or put `---` between two objects");
            }
        }
        entries
    }

    /// Refuses the keys of a mapping that are not among `known`.
    pub(super) fn allow_only(&self, known: &[&str]) {
        for (key, field) in self.entries() {
            if !known.contains(&key) {
                field.refuse(format!("unknown field; expected {}", known.join(", ")));
            }
        }
    }

    /// Returns the items of a list. A single value stands for a list of one.
    pub(super) fn items(&self) -> Vec<Self> {
        let item = |(index, value)| Self {
            pointer: format!("{}/{index}", self.pointer),
            value,
            ..self.clone()
        };
        match self.value {
            Value::Null => vec![],
            Value::Array(items) => items.iter().enumerate().map(item).collect(),
            _ => vec![self.clone()],
        }
    }

    /// Returns whether the field has another value than Go's zero value.
    pub(super) fn is_set(&self) -> bool {
        match self.value {
            Value::Null => false,
            Value::Bool(value) => *value,
            Value::Number(_) => *self.value != 0,
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            Value::Object(fields) => !fields.is_empty(),
        }
    }

    /// Returns whether the field is null because nothing follows its key, or only a `~`.
    pub(super) fn is_blank(&self) -> bool {
        let spelling = self.document.source.spellings.get(&self.pointer);
        self.value.is_null() && !spelling.is_some_and(|it| it.eq_ignore_ascii_case("null"))
    }

    /// Returns a scalar as it was written.
    pub(super) fn text(&self) -> Option<String> {
        match self.value {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            Value::Bool(_) | Value::Number(_) => {
                let spelling = self.document.source.spellings.get(&self.pointer);
                Some(spelling.cloned().unwrap_or_else(|| self.value.to_string()))
            }
            Value::Array(_) | Value::Object(_) => {
                self.refuse("expected text; put it in quotes if it has `: ` or brackets");
                None
            }
        }
    }

    pub(super) fn texts(&self) -> Vec<String> {
        self.items().iter().filter_map(Self::text).collect()
    }

    pub(super) fn required(&self) -> &Self {
        if self.value.is_null() || self.value == "" {
            self.refuse("missing");
        }
        self
    }

    pub(super) fn flag(&self) -> bool {
        if !self.value.is_boolean() && !self.value.is_null() {
            self.refuse("expected true or false, without quotes");
        }
        *self.value == true
    }

    pub(super) fn number<T: FromStr>(&self, expected: &str) -> Option<T> {
        self.parse(|text| text.parse().map_err(|_| format!("expected {expected}")))
    }

    pub(super) fn parse<T, E: Display>(&self, parse: impl Fn(&str) -> Result<T, E>) -> Option<T> {
        let text = self.text()?;
        let refuse = |why| self.refuse(format!("{text:?}: {why}"));
        parse(&text).map_err(refuse).ok()
    }

    pub(super) fn parse_each<T, E: Display>(&self, parse: impl Fn(&str) -> Result<T, E>) -> Vec<T> {
        let items = self.items();
        items.iter().filter_map(|item| item.parse(&parse)).collect()
    }

    /// Returns the path of an existing file or folder. A relative one starts at `base`.
    pub(super) fn path(&self, base: &Path) -> Option<PathBuf> {
        self.parse(|text| {
            let path: PathBuf = base.join(text).components().collect();
            match path.metadata() {
                _ if text.is_empty() => Err("expected a path".to_owned()),
                Ok(_) => Ok(path),
                Err(_) if text.contains("://") => {
                    Err("URLs are not supported; download the file".to_owned())
                }
                Err(_) if text.contains('$') => {
                    Err("variables are not supported; write the path".to_owned())
                }
                Err(error) => Err(format!("cannot read {}: {error}", path.display())),
            }
        })
    }

    pub(super) fn paths(&self, base: &Path) -> Vec<PathBuf> {
        let items = self.items();
        items.iter().filter_map(|item| item.path(base)).collect()
    }
}

/// Appends a key to a JSON pointer (RFC 6901).
pub(super) fn child_pointer(parent: &str, key: &str) -> String {
    format!("{parent}/{}", key.replace('~', "~0").replace('/', "~1"))
}

/// The part of a mapping or list that the parser reads next.
enum Next {
    Key,
    Value { pointer: String },
    Item { index: usize },
}

/// Returns the source of each document that is not empty.
fn sources(events: Events<'_>) -> Result<Vec<Source>, ScanError> {
    let mut all = vec![];
    let mut source = Source::default();
    let mut open: Vec<(String, Next)> = vec![];
    for event in events {
        let (event, span) = event?;
        let (scalar, opened) = match event {
            Event::Scalar(text, ScalarStyle::Plain, ..)
                if open.is_empty() && matches!(&*text, "" | "~" | "null" | "Null" | "NULL") =>
            {
                continue;
            }
            Event::Scalar(text, ..) => (Some(text.into_owned()), None),
            Event::Alias(..) => (None, None),
            Event::MappingStart(..) => (None, Some(Next::Key)),
            Event::SequenceStart(..) => (None, Some(Next::Item { index: 0 })),
            Event::MappingEnd | Event::SequenceEnd => {
                open.pop();
                continue;
            }
            Event::DocumentEnd if !source.lines.is_empty() => {
                all.push(std::mem::take(&mut source));
                continue;
            }
            _ => continue,
        };
        let pointer = source.add_node(open.last_mut(), scalar, span.start.line());
        open.extend(opened.map(|next| (pointer, next)));
    }
    all.push(source);
    Ok(all)
}

impl Source {
    /// Records a key or a value in `parent`, and returns its pointer.
    fn add_node(
        &mut self,
        parent: Option<&mut (String, Next)>,
        scalar: Option<String>,
        line: usize,
    ) -> String {
        let Some((parent, next)) = parent else {
            self.lines.insert(String::new(), line);
            return String::new();
        };
        let pointer = match std::mem::replace(next, Next::Key) {
            Next::Key => {
                let pointer = child_pointer(parent, &scalar.unwrap_or_default());
                if self.lines.insert(pointer.clone(), line).is_some() {
                    self.repeated_keys.push(pointer.clone());
                }
                *next = Next::Value {
                    pointer: pointer.clone(),
                };
                return pointer;
            }
            Next::Value { pointer } => pointer,
            Next::Item { index } => {
                *next = Next::Item { index: index + 1 };
                format!("{parent}/{index}")
            }
        };
        self.lines.entry(pointer.clone()).or_insert(line);
        self.spellings
            .extend(scalar.map(|text| (pointer.clone(), text)));
        pointer
    }
}
