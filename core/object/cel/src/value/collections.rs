//! Lists and maps, which are parts of a tree or were computed.

use super::{Text, Value, compare::Index, json::Node};
use crate::{
    declaration::{Declaration, Form},
    error::Error,
    meter::Meter,
};
use std::{
    cmp::Ordering,
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

/// The levels of a computed value. Comparing, printing and dropping it recurse.
const MAX_VALUE_DEPTH: usize = 120;
/// The size of a computed list or map, in which a shared part counts each time.
const MAX_VALUE_BYTES: u64 = 32 << 20;
/// The memory of an entry in a small map.
const ENTRY_BYTES: u64 = 512;
/// The work of measuring one value.
const MEASURE_WORK_BYTES: u64 = 8;

/// A list. One that is declared as a set or as a map list has no order in `==` and merges in `+`.
#[derive(Clone, Debug)]
pub struct List<'a>(Items<'a>);

#[derive(Clone, Debug)]
enum Items<'a> {
    Node(Node<'a>),
    Computed(Arc<Vec<Value<'a>>>, Option<&'a Declaration>),
}

/// A map or an object.
#[derive(Clone, Debug)]
pub struct Map<'a>(Entries<'a>);

#[derive(Clone, Debug)]
enum Entries<'a> {
    Node(Node<'a>),
    Computed(Arc<Computed<'a>>),
}

#[derive(Clone, Debug)]
struct Computed<'a> {
    type_name: &'a str,
    entries: BTreeMap<Key<'a>, (Value<'a>, Value<'a>)>,
    /// The value of every key that is absent.
    default: Option<Value<'a>>,
}

/// A scalar in a form in which equal values are the same.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key<'a> {
    Bool(bool),
    Integer(i128),
    Fraction(u64),
    Text(Text<'a>),
}

impl<'a> Key<'a> {
    pub(super) fn of(value: &Value<'a>) -> Option<Self> {
        Some(match value {
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(value) => Self::Integer((*value).into()),
            Value::Uint(value) => Self::Integer((*value).into()),
            Value::Double(value) if value.fract() == 0.0 && value.abs() < 1e20 => {
                Self::Integer(*value as i128)
            }
            Value::Double(value) => Self::Fraction(value.to_bits()),
            Value::String(text) => Self::Text(text.clone()),
            _ => return None,
        })
    }
}

impl PartialEq for Text<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Text<'_> {}

impl PartialOrd for Text<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Text<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(other)
    }
}

impl<'a> Value<'a> {
    /// Creates a list.
    pub fn list(items: Vec<Self>) -> Self {
        Self::List(List(Items::Computed(Arc::new(items), None)))
    }

    /// Creates a map. Of equal keys, the last counts.
    ///
    /// # Errors
    /// If a key is not a bool, a number or a string.
    pub fn map(pairs: Vec<(Self, Self)>) -> Result<Self, Error> {
        let mut entries = BTreeMap::new();
        for pair in pairs {
            let key = Key::of(&pair.0).ok_or_else(|| {
                Error::failed(format!("unsupported key type: {}", pair.0.type_name()))
            })?;
            entries.insert(key, pair);
        }
        Ok(Self::Map(Map::computed("map", entries)))
    }

    /// Creates an object of the type `name`.
    pub fn object(name: &'a str, fields: Vec<(&'a str, Self)>) -> Self {
        let mut map = Map::computed(name, BTreeMap::new());
        for (name, value) in fields.into_iter().rev() {
            map.insert(name.into(), value);
        }
        Self::Map(map)
    }
}

impl Value<'_> {
    /// Returns the [`size`](Self::size), and accounts for counting it.
    pub(crate) fn count(&self, meter: &mut Meter) -> Result<u64, Error> {
        match self {
            Self::List(List(Items::Node(node))) | Self::Map(Map(Entries::Node(node))) => {
                Ok(meter.count(node.tree, node.at)? as u64)
            }
            Self::Optional(Some(inner)) => inner.count(meter),
            Self::String(text) => meter.reserve(text.len() as u64 / 16).map(|()| self.size()),
            _ => Ok(self.size()),
        }
    }

    /// Returns the work of having just read or built this value. A tree validates a string at each
    /// read, and copies one that has escapes.
    pub(crate) fn read_work(&self) -> u64 {
        match self {
            Self::String(Text::Borrowed(text)) => text.len() as u64 / 32,
            Self::String(Text::Shared(text)) if Arc::strong_count(text) == 1 => text.len() as u64,
            Self::Bytes(bytes) if Arc::strong_count(bytes) == 1 => bytes.len() as u64,
            Self::List(List(Items::Computed(items, _))) if Arc::strong_count(items) == 1 => {
                items.iter().map(Self::read_work).sum()
            }
            Self::Map(Map(Entries::Computed(map))) if Arc::strong_count(map) == 1 => map
                .entries
                .values()
                .map(|(key, value)| ENTRY_BYTES + key.size() + value.read_work())
                .sum(),
            _ => 0,
        }
    }

    /// Returns the bytes that the value keeps outside of trees, unless it is too deep or large.
    pub(crate) fn measure(&self, meter: &mut Meter) -> Result<u64, Error> {
        self.measure_at(0, meter)
    }

    fn measure_at(&self, depth: usize, meter: &mut Meter) -> Result<u64, Error> {
        meter.reserve(MEASURE_WORK_BYTES)?;
        let parts: &mut dyn Iterator<Item = &Self> = match self {
            _ if depth > MAX_VALUE_DEPTH => {
                return Err(Error::exceeded("a value is nested too deeply"));
            }
            Self::String(Text::Shared(text)) => return Ok(text.len() as u64),
            Self::Bytes(bytes) => return Ok(bytes.len() as u64),
            Self::Optional(inner) => &mut inner.as_deref().into_iter(),
            Self::List(List(Items::Computed(items, _))) => &mut items.iter(),
            Self::Map(Map(Entries::Computed(map))) => {
                &mut map.entries.values().flat_map(|(key, value)| [key, value])
            }
            _ => return Ok(0),
        };
        let mut bytes = 0;
        for part in parts {
            bytes += size_of::<Self>() as u64 + part.measure_at(depth + 1, meter)?;
            if bytes > MAX_VALUE_BYTES {
                return Err(Error::exceeded("a value is too large"));
            }
        }
        Ok(bytes)
    }
}

impl<'a> List<'a> {
    pub(super) fn of_node(node: Node<'a>) -> Self {
        Self(Items::Node(node))
    }

    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Items::Node(node) => node.tree.len(node.at),
            Items::Computed(items, _) => items.len(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Value<'a>> {
        let (mut next, mut computed) = match &self.0 {
            Items::Node(node) => (node.tree.first(node.at), [].iter()),
            Items::Computed(items, _) => (None, items.iter()),
        };
        std::iter::from_fn(move || {
            let Items::Node(node) = &self.0 else {
                return computed.next().cloned();
            };
            let at = next?;
            next = node.tree.next(at);
            Some(node.child(at, node.declaration.and_then(Declaration::items)))
        })
    }

    pub(crate) fn get(&self, index: usize, meter: &mut Meter) -> Result<Option<Value<'a>>, Error> {
        let node = match &self.0 {
            Items::Node(node) => node,
            Items::Computed(items, _) => return Ok(items.get(index).cloned()),
        };
        let declaration = node.declaration.and_then(Declaration::items);
        let item = meter
            .item(node.tree, node.at, index)?
            .map(|at| node.child(at, declaration));
        meter.reserve(item.as_ref().map_or(0, Value::read_work))?;
        Ok(item)
    }

    /// Appends an item, in place unless the list is shared.
    pub(crate) fn push(&mut self, item: Value<'a>) {
        match &mut self.0 {
            Items::Computed(items, _) => Arc::make_mut(items).push(item),
            Items::Node(_) => {
                self.0 = Items::Computed(Arc::new(self.iter().chain([item]).collect()), None);
            }
        }
    }

    /// Returns `self + other`. A set skips the items that it has, and a map list replaces them.
    pub(crate) fn concat(&self, other: &Self, meter: &mut Meter) -> Result<Value<'a>, Error> {
        meter.reserve(((self.len() + other.len()) * size_of::<Value<'_>>()) as u64)?;
        let Some(declaration) = self.unordered() else {
            return Ok(Value::list(self.iter().chain(other.iter()).collect()));
        };
        let mut index = Index::new(declaration, self, meter)?;
        for item in other.iter() {
            match index.find(&item, meter, 0)? {
                Some(place) => index.items[place] = item,
                None => index.push(item, meter)?,
            }
        }
        Ok(Value::List(Self(Items::Computed(
            Arc::new(index.items),
            Some(declaration),
        ))))
    }

    /// Returns the declaration of a set or a map list.
    pub(super) fn unordered(&self) -> Option<&'a Declaration> {
        let (Items::Node(Node { declaration, .. }) | Items::Computed(_, declaration)) = &self.0;
        declaration.filter(|declaration| matches!(declaration.form(), Form::Set | Form::MapList))
    }
}

impl<'a> Map<'a> {
    pub(super) fn of_node(node: Node<'a>) -> Self {
        Self(Entries::Node(node))
    }

    fn computed(type_name: &'a str, entries: BTreeMap<Key<'a>, (Value<'a>, Value<'a>)>) -> Self {
        Self(Entries::Computed(Arc::new(Computed {
            type_name,
            entries,
            default: None,
        })))
    }

    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Entries::Node(node) => node.tree.len(node.at),
            Entries::Computed(map) => map.entries.len(),
        }
    }

    pub(crate) fn type_name(&self) -> &'a str {
        match &self.0 {
            Entries::Node(_) => "map",
            Entries::Computed(map) => map.type_name,
        }
    }

    /// Returns the keys and values. Those of an object include the fields that its schema lacks.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> {
        let (mut next, mut computed) = match &self.0 {
            Entries::Node(node) => (node.tree.first(node.at), Default::default()),
            Entries::Computed(map) => (None, map.entries.values()),
        };
        std::iter::from_fn(move || {
            let Entries::Node(node) = &self.0 else {
                return computed.next().cloned();
            };
            let (at, name) = next.map(|at| (at, node.tree.key(at)))?;
            next = node.tree.next(at);
            Some((
                name.into(),
                node.child(
                    at,
                    node.declaration
                        .and_then(|own| own.property(name).or(own.values())),
                ),
            ))
        })
    }

    /// Returns the value of a key as expressions spell it. A null field of an object is absent.
    pub(crate) fn get(
        &self,
        key: &Value<'_>,
        meter: &mut Meter,
    ) -> Result<Option<Value<'a>>, Error> {
        meter.reserve(key.as_str().map_or(0, |name| name.len() as u64))?;
        let (node, name) = match (&self.0, key) {
            (Entries::Computed(map), _) => return Ok(Key::of(key).and_then(|key| map.get(&key))),
            (Entries::Node(node), Value::String(name)) => (node, &**name),
            _ => return Ok(None),
        };
        let object = node
            .declaration
            .filter(|own| matches!(own.form(), Form::Object));
        let (name, declaration) = match object.map(|own| own.field(name)) {
            Some(Some((name, declaration))) => (name, Some(declaration)),
            Some(None) => return Ok(None),
            None => (name, node.declaration.and_then(Declaration::values)),
        };
        let value = meter
            .field(node.tree, node.at, name)?
            .map(|at| node.child(at, declaration));
        meter.reserve(value.as_ref().map_or(0, Value::read_work))?;
        Ok(value.filter(|value| object.is_none() || !value.is_null()))
    }

    /// Adds an entry, in place unless the map is shared. Returns false if the key is present or is no
    /// scalar.
    pub fn insert(&mut self, key: Value<'a>, value: Value<'a>) -> bool {
        self.edit(
            |map| match Key::of(&key).map(|key| map.entries.entry(key)) {
                Some(Entry::Vacant(place)) => {
                    place.insert((key, value));
                    true
                }
                _ => false,
            },
        )
    }

    /// Changes the value of a key that is present.
    pub fn replace(&mut self, key: &Value<'a>, value: Value<'a>) {
        self.edit(|map| {
            if let Some(entry) = Key::of(key).and_then(|key| map.entries.get_mut(&key)) {
                entry.1 = value;
            }
        });
    }

    /// Sets the value of every absent key.
    pub(crate) fn with_default(mut self, default: Value<'a>) -> Self {
        self.edit(|map| map.default = Some(default));
        self
    }

    fn edit<T>(&mut self, change: impl FnOnce(&mut Computed<'a>) -> T) -> T {
        if let Entries::Computed(map) = &mut self.0 {
            return change(Arc::make_mut(map));
        }
        *self = Self::computed(
            "map",
            self.iter()
                .filter_map(|pair| Some((Key::of(&pair.0)?, pair)))
                .collect(),
        );
        self.edit(change)
    }
}

impl<'a> Computed<'a> {
    fn get(&self, key: &Key<'_>) -> Option<Value<'a>> {
        self.entries
            .get(key)
            .map(|(_, value)| value)
            .or(self.default.as_ref())
            .cloned()
    }
}
