//! Random values for a schema, and random changes of an object.

use crate::{
    case::Edit,
    json::{child, fields, items, read_data, text},
};
use luthier_env::Rng;
use luthier_lab::Outcome;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

const MAX_VALUE_DEPTH: usize = 5;
/// From this depth on, the grammar takes the first alternative, which must not recurse.
const MAX_GRAMMAR_DEPTH: usize = 7;
/// The fields of metadata that are varied.
const METADATA: [&str; 4] = ["labels", "annotations", "finalizers", "ownerReferences"];

/// The schemas of the built-in kinds, and the words and rules from which values are made.
pub(crate) struct Vocabulary {
    definitions: Value,
    words: BTreeMap<String, Vec<Value>>,
}

impl Vocabulary {
    pub(crate) fn load(definitions: Value) -> Outcome<Self> {
        let mut words = BTreeMap::new();
        for file in ["words", "grammar"] {
            for (keys, values) in fields(&read_data(file)?) {
                words.extend(
                    keys.split(' ')
                        .map(|key| (key.to_owned(), items(values).to_vec())),
                );
            }
        }
        Ok(Self { definitions, words })
    }

    pub(crate) fn generator(&self, seed: u64) -> Generator<'_> {
        Generator {
            vocabulary: self,
            rng: Rng::new(seed),
        }
    }
}

/// The schema of a value, with the names of its type, its field and the field above that.
#[derive(Clone, Copy)]
struct Place<'a> {
    schema: &'a Value,
    type_name: &'a str,
    field: &'a str,
    parent: &'a str,
}

pub(crate) struct Generator<'a> {
    vocabulary: &'a Vocabulary,
    rng: Rng,
}

impl<'a> Generator<'a> {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    pub(crate) fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub(crate) fn pick<'t, T>(&mut self, choices: &'t [T]) -> &'t T {
        &choices[self.below(choices.len())]
    }

    /// Returns one of the values that the data files list under `key`, with its symbols expanded.
    pub(crate) fn word(&mut self, key: &str) -> Value {
        self.derive(key, 0)
    }

    /// Returns a value that fits a schema, and is probably valid.
    pub(crate) fn instance(&mut self, schema: &'a Value) -> Value {
        self.value(self.place(schema, "", ""), 0)
    }

    /// Returns a change of one place whose pointer `is_wanted`: mostly a plausible value, and
    /// otherwise a removal, a duplicate or a value at or beyond a limit.
    pub(crate) fn edit(
        &mut self,
        schema: &'a Value,
        object: &Value,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Edit {
        let mut all = [Vec::new(), Vec::new()];
        self.collect(self.place(schema, "", ""), "", object, &mut all);
        let has_metadata = self.one_in(3);
        for places in &mut all {
            places.retain(|(pointer, _)| {
                is_wanted(pointer) && (has_metadata || !pointer.contains("/metadata/"))
            });
        }
        let is_present = all[0].is_empty() || !all[1].is_empty() && self.one_in(2);
        let places = &all[usize::from(is_present)];
        if places.is_empty() {
            return Edit {
                pointer: "/metadata/annotations".into(),
                value: Some(self.word("annotations")),
            };
        }
        let (pointer, place) = self.pick(places).clone();
        let value = match (self.below(10), object.pointer(&pointer)) {
            (0..2, Some(_)) => None,
            (2..5, Some(Value::Array(list))) => {
                Some(list.iter().chain(list.first()).cloned().collect())
            }
            (2..6, Some(_)) | (0, None) => Some(self.wrong(place)),
            _ => Some(self.value(place, 0)),
        };
        Edit { pointer, value }
    }

    fn place(&self, schema: &'a Value, parent: &'a str, field: &'a str) -> Place<'a> {
        let reference = text(&schema["$ref"]).trim_start_matches("#/definitions/");
        let schema = self.vocabulary.definitions.get(reference).unwrap_or(schema);
        let type_name = reference.rsplit('.').next().unwrap_or_default();
        Place {
            schema,
            type_name,
            field,
            parent,
        }
    }

    fn properties(&self, place: Place<'a>) -> Vec<Place<'a>> {
        let all = fields(&place.schema["properties"]);
        let varied = all.filter(|(name, _)| {
            place.type_name != "ObjectMeta" || METADATA.contains(&name.as_str())
        });
        varied
            .map(|(name, schema)| self.place(schema, place.field, name))
            .collect()
    }

    /// Collects the absent and the present places below a value.
    fn collect(
        &self,
        place: Place<'a>,
        pointer: &str,
        value: &Value,
        all: &mut [Vec<(String, Place<'a>)>; 2],
    ) {
        let mut add = |key: &str, inner: Place<'a>, value: Option<&Value>| {
            let pointer = child(pointer, key);
            if let Some(value) = value {
                self.collect(inner, &pointer, value, all);
            }
            if !matches!(&*pointer, "/apiVersion" | "/kind" | "/metadata") {
                all[usize::from(value.is_some())].push((pointer, inner));
            }
        };
        if let Value::Array(list) = value {
            let item = self.place(&place.schema["items"], place.parent, place.field);
            (0..=list.len()).for_each(|index| add(&index.to_string(), item, list.get(index)));
        } else if let Some(schema) = place.schema.get("additionalProperties") {
            let entry = self.place(schema, place.field, "*");
            fields(value).for_each(|(key, value)| add(key, entry, Some(value)));
        } else if value.is_object() {
            for inner in self.properties(place) {
                add(inner.field, inner, value.get(inner.field));
            }
        }
    }

    fn value(&mut self, place: Place<'a>, depth: usize) -> Value {
        let Place {
            schema,
            type_name,
            field,
            parent,
        } = place;
        let kind = text(&schema["type"]);
        if let choices @ [_, ..] = items(&schema["enum"]) {
            return self.pick(choices).clone();
        }
        if kind == "array" {
            let item = self.place(&schema["items"], parent, field);
            let count = *self.pick(&[1, 1, 1, 2]);
            return (0..count).map(|_| self.value(item, depth)).collect();
        }
        let format = format!("format:{}", text(&schema["format"]));
        for key in [type_name, &format, &format!("{parent}.{field}"), field] {
            let word = self.word(key);
            let fits = match &word {
                Value::Null => false,
                _ if key == type_name => true,
                Value::String(_) => kind == "string",
                Value::Number(_) => kind == "integer",
                _ => schema["additionalProperties"]["type"] == "string",
            };
            if fits {
                return word;
            }
        }
        if let Some(entry) = schema.get("additionalProperties") {
            let entry = self.place(entry, field, "*");
            let key = self.word(if entry.type_name == "Quantity" {
                "resource-key"
            } else {
                "map-key"
            });
            return json!({text(&key): self.value(entry, depth + 1)});
        }
        let properties = self.properties(place);
        let required = items(&schema["required"]);
        if properties.is_empty() {
            return self.word(&format!("type:{kind}"));
        }
        // One optional field makes most unions valid.
        let chosen = self.pick(&properties).field;
        let mut object = Map::new();
        for inner in &properties {
            let is_chosen =
                inner.field == chosen || inner.field == "name" || self.one_in(2 * properties.len());
            if required.iter().any(|name| name == inner.field)
                || is_chosen && depth < MAX_VALUE_DEPTH
            {
                object.insert(inner.field.into(), self.value(*inner, depth + 1));
            }
        }
        object.into()
    }

    fn wrong(&mut self, place: Place<'a>) -> Value {
        let kind = if self.one_in(20) {
            ""
        } else {
            text(&place.schema["type"])
        };
        if !kind.is_empty()
            && self
                .vocabulary
                .words
                .contains_key(&format!("wrong:{}", place.type_name))
            && !place.type_name.is_empty()
        {
            return self.word(&format!("wrong:{}", place.type_name));
        }
        match (kind, place.schema.get("additionalProperties")) {
            ("string", _) if self.one_in(6) => "a".repeat(*self.pick(&[16, 64, 254, 1025])).into(),
            ("object", Some(entry)) => {
                let key = self.word("wrong:string");
                json!({text(&key): self.value(self.place(entry, place.field, "*"), 1)})
            }
            _ => self.word(&format!("wrong:{kind}")),
        }
    }

    fn derive(&mut self, key: &str, depth: usize) -> Value {
        let Some(choices) = self.vocabulary.words.get(key) else {
            return Value::Null;
        };
        let choice = if depth < MAX_GRAMMAR_DEPTH {
            self.pick(choices)
        } else {
            &choices[0]
        };
        self.expand(choice, depth + 1)
    }

    /// Replaces each `@symbol@`. One that is a whole string can yield any value, and one that is a
    /// key yields fields.
    fn expand(&mut self, template: &Value, depth: usize) -> Value {
        match template {
            Value::String(string) => match Vec::from_iter(string.split('@'))[..] {
                ["", symbol, ""] => self.derive(symbol, depth),
                ref parts if parts.len() % 2 == 1 => {
                    let mut expanded = parts[0].to_owned();
                    for pair in parts[1..].chunks(2) {
                        expanded += text(&self.derive(pair[0], depth));
                        expanded += pair[1];
                    }
                    expanded.into()
                }
                _ => template.clone(),
            },
            Value::Array(list) => list.iter().map(|item| self.expand(item, depth)).collect(),
            Value::Object(map) => {
                let mut expanded = Map::new();
                for (key, value) in map {
                    match self.expand(&key.as_str().into(), depth) {
                        Value::Object(more) => expanded.extend(more),
                        _ => _ = expanded.insert(key.clone(), self.expand(value, depth)),
                    }
                }
                expanded.into()
            }
            scalar => scalar.clone(),
        }
    }
}
