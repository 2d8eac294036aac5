//! The files of `apply`: YAML or JSON, in which each document is an item or a list of items.

use crate::{
    objects::Kind,
    strict::{self, Mistake, Step},
};
use luthier_env::error_chain;
use luthier_orchestrator::fleet::kit::check_name;
use luthier_yaml::{Event, Events, ScanError};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use std::collections::BTreeMap;

/// The `kind` of work, which is also the default.
pub(super) const WORKS: &str = "works";
/// The mistakes that are described. Each costs a pass over its document.
const MAX_DESCRIBED_MISTAKES: usize = 20;

/// The content of all files.
pub(super) struct Manifest<'a, W> {
    pub(super) works: Vec<(String, W)>,
    pub(super) objects: Vec<(Kind, String, Value)>,
    /// The first mistakes, as `FILE:LINE: FIELD: MESSAGE`.
    pub(super) mistakes: Vec<String>,
    pub(super) mistake_count: usize,
    kinds: &'a [Kind],
    /// The file that has each item, by kind and name.
    origins: BTreeMap<(String, String), String>,
}

#[derive(Deserialize)]
#[serde(expecting = "a map with `name` and `spec`")]
struct Item {
    kind: Option<String>,
    name: String,
    spec: Value,
}

struct Document {
    /// The number of lines of the file that precede it.
    offset: usize,
    text: String,
}

impl<'a, W: DeserializeOwned> Manifest<'a, W> {
    pub(super) fn new(kinds: &'a [Kind]) -> Self {
        Self {
            works: vec![],
            objects: vec![],
            mistakes: vec![],
            mistake_count: 0,
            kinds,
            origins: BTreeMap::new(),
        }
    }

    /// Adds the items and the mistakes of one file.
    pub(super) fn read(&mut self, file: &str, text: &str) {
        let documents = match split(text) {
            Ok(documents) => documents,
            Err(error) => {
                let line = error.marker().line();
                return self.refuse(|| format!("{file}:{line}: {}", error.kind()));
            }
        };

        let before = self.origins.len() + self.mistake_count;
        for document in documents {
            match luthier_yaml::from_str(&document.text) {
                Ok(Value::Null) => {}
                Ok(Value::Array(items)) => {
                    for (index, item) in items.iter().enumerate() {
                        self.add(file, &document, &[Step::Index(index)], item);
                    }
                }
                Ok(item) => self.add(file, &document, &[], &item),
                Err(error) => self.refuse(|| format!("{file}: {}", document.in_file(error))),
            }
        }
        if self.origins.len() + self.mistake_count == before {
            self.refuse(|| format!("{file}: expected an item with `name` and `spec`, found none"));
        }
    }

    fn add(&mut self, file: &str, document: &Document, place: &[Step], item: &Value) {
        if let Err(mistake) = self.try_add(file, item) {
            let line = || document.line_of(&[place, &mistake.path].concat());
            let hint = self.hint(item, &mistake.path).unwrap_or_default();
            self.refuse(|| format!("{file}:{}: {mistake}{hint}", line()));
        }
    }

    /// Returns the likely cause of a mistake at `path` that its own message does not show.
    fn hint(&self, item: &Value, path: &[Step]) -> Option<String> {
        let fits = |kind: &&Kind| item["kind"].is_null() && (kind.check)(&item["spec"]).is_ok();
        match path.first()? {
            Step::Field(field) if field == "name" && !item["name"].is_string() => {
                Some("; put it in quotes".to_owned())
            }
            Step::Field(field) if field == "spec" => {
                let kind = self.kinds.iter().find(fits)?;
                Some(format!("; it would fit with `kind: {}`", kind.plural))
            }
            _ => None,
        }
    }

    fn try_add(&mut self, file: &str, item: &Value) -> Result<(), Mistake> {
        let Item { kind, name, spec } = strict::decode(item)?;
        check_name(&name).map_err(|error| mistake("name", error_chain(&error)))?;
        let plural = kind.unwrap_or_else(|| WORKS.to_owned());

        let key = (plural.clone(), name.clone());
        if let Some(first) = self.origins.insert(key, file.to_owned()) {
            return Err(mistake("name", format!("{first} already has {name}")));
        }

        if plural == WORKS {
            let spec = strict::decode(&spec).map_err(|it| it.within("spec"))?;
            self.works.push((name, spec));
            return Ok(());
        }
        let Some(kind) = self.kinds.iter().find(|kind| kind.plural == plural) else {
            let known = plurals(self.kinds);
            return Err(mistake("kind", format!("expected one of {known:?}")));
        };
        let spec = (kind.check)(&spec).map_err(|it| it.within("spec"))?;
        self.objects.push((*kind, name, spec));
        Ok(())
    }

    fn refuse(&mut self, describe: impl FnOnce() -> String) {
        self.mistake_count += 1;
        if self.mistakes.len() < MAX_DESCRIBED_MISTAKES {
            self.mistakes.push(describe());
        }
    }
}

/// Returns all values that `kind` can have.
pub(super) fn plurals(kinds: &[Kind]) -> Vec<String> {
    let own = kinds.iter().map(|kind| kind.plural);
    [WORKS].into_iter().chain(own).map(str::to_owned).collect()
}

fn mistake(field: &str, message: String) -> Mistake {
    let path = vec![Step::Field(field.to_owned())];
    Mistake { path, message }
}

/// Cuts a text into its documents, since the decoder's limits are meant for one.
fn split(text: &str) -> Result<Vec<Document>, ScanError> {
    // YAML counts all three as one line break (1.2, section 5.4).
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let offsets = luthier_yaml::with_events(&text, |events| {
        let mut offsets = vec![];
        for event in events {
            if let (Event::DocumentStart(..), span) = event? {
                offsets.push(span.start.line() - 1);
            }
        }
        Ok(offsets)
    })?;

    let lines = Vec::from_iter(text.split_inclusive('\n'));
    let ends = offsets.iter().skip(1).copied().chain([lines.len()]);
    let documents = offsets.iter().zip(ends).map(|(&offset, end)| {
        // After this marker come the directives of the next document.
        let own = lines[offset..end].iter().copied();
        let text = own.take_while(|line| line.trim_end() != "...").collect();
        Document { offset, text }
    });
    Ok(documents.collect())
}

impl Document {
    /// Returns the decoder's `error` with the line numbers of the file.
    fn in_file(&self, error: luthier_yaml::Error) -> luthier_yaml::Error {
        let shifted = "\n".repeat(self.offset) + &self.text;
        let again = luthier_yaml::from_str::<Value>(&shifted);
        again.err().unwrap_or(error)
    }

    /// Returns the line of the value at `path`, or of the innermost one on the way that is written.
    fn line_of(&self, path: &[Step]) -> usize {
        let line = luthier_yaml::with_events(&self.text, |events| find(events, path));
        self.offset + line.unwrap_or(1)
    }
}

/// A collection whose end is yet to come.
enum Level {
    /// A list, with the index of its current element.
    List(usize),
    /// A map, with the key of its current value, or `None` at a key.
    Map(Option<String>),
}

fn find(events: Events<'_>, path: &[Step]) -> Result<usize, ScanError> {
    let mut levels = vec![];
    // The line at which each prefix of the path was first reached.
    let mut lines = vec![];
    for event in events {
        let (event, span) = event?;
        let is_node = matches!(
            event,
            Event::Scalar(..)
                | Event::Alias(_)
                | Event::SequenceStart(..)
                | Event::MappingStart(..)
        );
        let key = match (&event, levels.last_mut()) {
            (Event::Scalar(text, ..), Some(Level::Map(key @ None))) => {
                Some(key.insert(text.to_string()))
            }
            _ => None,
        };
        let is_key = key.is_some();
        if is_node && levels.len() == lines.len() && leads_to(&levels, path) {
            lines.push(span.start.line());
        }

        match event {
            Event::SequenceStart(..) => levels.push(Level::List(0)),
            Event::MappingStart(..) => levels.push(Level::Map(None)),
            Event::SequenceEnd | Event::MappingEnd => {
                levels.pop();
                advance(&mut levels);
            }
            _ if is_node && !is_key => advance(&mut levels),
            _ => {}
        }
    }
    Ok(lines.pop().unwrap_or(1))
}

/// Moves past a value of the innermost collection.
fn advance(levels: &mut [Level]) {
    match levels.last_mut() {
        Some(Level::List(index)) => *index += 1,
        Some(Level::Map(key)) => *key = None,
        None => {}
    }
}

/// Returns whether the current position is on the way to `path`.
fn leads_to(levels: &[Level], path: &[Step]) -> bool {
    let agrees = |(level, step): (&Level, &Step)| match (level, step) {
        (Level::List(index), Step::Index(wanted)) => index == wanted,
        (Level::Map(key), Step::Field(wanted)) => key.as_ref() == Some(wanted),
        _ => false,
    };
    levels.len() <= path.len() && levels.iter().zip(path).all(agrees)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    struct Game {
        map: String,
        #[serde(default)]
        ports: Vec<u16>,
    }

    fn read(text: &str) -> Manifest<'static, Game> {
        let mut manifest = Manifest::new(&[]);
        manifest.read("f", text);
        manifest
    }

    #[test]
    fn mistake_is_described_with_its_line_and_field() {
        let first = "# games\nname: a\nspec: {map: x}\n---\n";
        for (second, expected) in [
            ("name: b\nspec:\n  mpa: x", "f:7: spec.mpa: unknown field"),
            (
                "name: b\nspec:\n  ports: []",
                "f:6: spec: missing field `map`",
            ),
            (
                "name: b\nspec:\n  map: x\n  ports:\n  - 1\n  - x",
                "f:10: spec.ports[1]: invalid type",
            ),
            (
                "- {name: b, spec: {map: x}}\n- name: c\n  spec: 1",
                "f:7: spec: invalid type",
            ),
            ("spec: {map: x}\nname: B", "f:6: name: cannot use the name"),
            ("spec: {map: x}\nname: a", "f:6: name: f already has a"),
            (
                "name: b\nspec: {}\nkind: k",
                "f:7: kind: expected one of [\"works\"]",
            ),
            (
                "name: b\nspec: {map: x}\nlabels: {}",
                "f:7: labels: unknown field",
            ),
            ("name: b\n spec: x", "f:6: "),
            ("name: b\nname: c", "line 6"),
        ] {
            for line_break in ["\n", "\r\n", "\r"] {
                let text = format!("{first}{second}").replace('\n', line_break);
                let mistakes = read(&text).mistakes;
                assert!(
                    matches!(&mistakes[..], [only] if only.contains(expected)),
                    "{text:?}: {mistakes:?}"
                );
            }
        }
    }

    #[test]
    fn file_without_items_is_a_mistake() {
        for text in ["", "# nothing\n", "---\n---\n", "[]"] {
            assert_eq!(read(text).mistake_count, 1, "{text:?}");
        }
    }

    #[test]
    fn markers_directives_and_json_escapes_are_read() {
        let json = r#"{"name": "c", "spec": {"map": "\ud83d\ude00\/"}}"#;
        let text = format!(
            "%YAML 1.2\n---\nname: a\nspec: {{map: 'x'}}# a\n...\n%YAML 1.2\n\
             --- {{name: b, spec: {{map: z}}}}\n---\n{json}\n---\n"
        );
        let manifest = read(&text);
        assert_eq!(manifest.mistakes, [""; 0]);
        let maps = Vec::from_iter(manifest.works.iter().map(|(_, game)| &game.map));
        assert_eq!(maps, ["x", "z", "\u{1f600}/"]);
    }

    #[test]
    fn file_can_have_more_documents_than_the_decoder_allows() {
        let documents = (0..1_100).map(|n| format!("---\nname: g{n}\nspec: {{map: x}}\n"));
        assert_eq!(read(&String::from_iter(documents)).works.len(), 1_100);
    }
}
