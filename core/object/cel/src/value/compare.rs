//! Equality and order.

use super::{List, Map, Value, collections::Key};
use crate::{declaration::Declaration, error::Error, meter::Meter};
use std::{any::Any, cmp::Ordering, collections::BTreeMap};

const MAX_DEPTH: usize = 256;
/// The work of visiting one value, in bytes.
const VALUE_BYTES: u64 = 8;

impl Value<'_> {
    /// Returns `self == other`. Values of different types are unequal, unless both are numbers.
    pub(crate) fn equals(&self, other: &Value<'_>, meter: &mut Meter) -> Result<bool, Error> {
        equal(self, other, meter, 0)
    }

    /// Returns `None` for NaN, and for types that have no common order.
    pub(crate) fn compare(&self, other: &Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Value::Bool(a), Value::Bool(b)) => a.partial_cmp(b),
            (Value::Int(a), Value::Int(b)) | (Value::Duration(a), Value::Duration(b)) => {
                a.partial_cmp(b)
            }
            (Value::Uint(a), Value::Uint(b)) => a.partial_cmp(b),
            (Value::Double(a), Value::Double(b)) => a.partial_cmp(b),
            (Value::Int(a), Value::Uint(b)) => i128::from(*a).partial_cmp(&i128::from(*b)),
            (Value::Int(a), Value::Double(b)) => (*a as f64).partial_cmp(b),
            (Value::Uint(a), Value::Double(b)) => (*a as f64).partial_cmp(b),
            (Value::Uint(_) | Value::Double(_), Value::Int(_) | Value::Uint(_)) => {
                other.compare(self).map(Ordering::reverse)
            }
            (Value::String(a), Value::String(b)) => (**a).partial_cmp(&**b),
            (Value::Bytes(a), Value::Bytes(b)) => a.partial_cmp(b),
            (Value::Timestamp(a), Value::Timestamp(b)) => a.nanos().partial_cmp(&b.nanos()),
            _ => None,
        }
    }

    /// Returns the work of reading an item from a tree. Lists are read lazily.
    fn item_work(&self) -> u64 {
        if let Self::List(_) = self {
            0
        } else {
            self.read_work() / 8
        }
    }

    fn work(&self) -> u64 {
        VALUE_BYTES
            + match self {
                Self::String(text) => text.len() as u64 / 8,
                Self::Bytes(bytes) => bytes.len() as u64 / 8,
                _ => 0,
            }
    }
}

fn equal<'a>(a: &Value<'a>, b: &Value<'a>, meter: &mut Meter, depth: usize) -> Result<bool, Error> {
    meter.reserve(a.work().min(b.work()) + a.item_work() + b.item_work())?;
    match (a, b) {
        _ if depth > MAX_DEPTH => Err(Error::cost_limit()),
        (Value::Invalid(error), _) | (_, Value::Invalid(error)) => Err(error.clone()),
        (Value::Null, Value::Null) | (Value::Optional(None), Value::Optional(None)) => Ok(true),
        (Value::Optional(Some(a)), Value::Optional(Some(b))) => equal(a, b, meter, depth + 1),
        (Value::Type(a), Value::Type(b)) => Ok(a == b),
        (Value::Opaque(a), Value::Opaque(b)) => Ok(a.equals(&**b as &dyn Any)),
        (Value::List(a), Value::List(b)) => equal_lists(a, b, meter, depth + 1),
        (Value::Map(a), Value::Map(b)) => equal_maps(a, b, meter, depth + 1),
        _ => Ok(a.compare(b) == Some(Ordering::Equal)),
    }
}

fn same_length(a: usize, b: usize, meter: &mut Meter) -> Result<bool, Error> {
    meter.reserve((a + b) as u64).map(|()| a == b)
}

fn equal_lists<'a>(
    a: &List<'a>,
    b: &List<'a>,
    meter: &mut Meter,
    depth: usize,
) -> Result<bool, Error> {
    if !same_length(a.len(), b.len(), meter)? {
        return Ok(false);
    }
    let index = a
        .unordered()
        .map(|declaration| Index::new(declaration, a, meter))
        .transpose()?;
    for (own, other) in a.iter().zip(b.iter()) {
        let is_equal = match &index {
            None => equal(&own, &other, meter, depth)?,
            Some(index) => match index.find(&other, meter, depth)? {
                Some(place) => {
                    index.keys.is_empty() || equal(&index.items[place], &other, meter, depth)?
                }
                None => false,
            },
        };
        if !is_equal {
            return Ok(false);
        }
    }
    Ok(true)
}

fn equal_maps<'a>(
    a: &Map<'a>,
    b: &Map<'a>,
    meter: &mut Meter,
    depth: usize,
) -> Result<bool, Error> {
    if !same_length(a.len(), b.len(), meter)? {
        return Ok(false);
    }
    // Equal maps mostly have the same order, and then need no index.
    let mut by_key = None;
    for ((key, own), (other_key, other)) in a.iter().zip(b.iter()) {
        meter.reserve(key.work())?;
        let key = Key::of(&key);
        let other = if key == Key::of(&other_key) {
            Some(&other)
        } else {
            if by_key.is_none() {
                meter.reserve(b.len() as u64 * size_of::<Value<'_>>() as u64)?;
            }
            by_key
                .get_or_insert_with(|| {
                    BTreeMap::from_iter(b.iter().map(|(key, value)| (Key::of(&key), value)))
                })
                .get(&key)
        };
        if !other.map_or(Ok(false), |other| equal(&own, other, meter, depth))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The items of a set or a map list, by their identity.
pub(super) struct Index<'a> {
    /// The fields that identify an item of a map list; none for a set.
    keys: &'a [String],
    pub(super) items: Vec<Value<'a>>,
    places: BTreeMap<Vec<Option<Key<'a>>>, Vec<usize>>,
}

impl<'a> Index<'a> {
    pub(super) fn new(
        declaration: &'a Declaration,
        list: &List<'a>,
        meter: &mut Meter,
    ) -> Result<Self, Error> {
        let mut index = Self {
            keys: declaration.map_keys(),
            items: Vec::new(),
            places: BTreeMap::new(),
        };
        list.iter().try_for_each(|item| index.push(item, meter))?;
        Ok(index)
    }

    pub(super) fn push(&mut self, item: Value<'a>, meter: &mut Meter) -> Result<(), Error> {
        meter.reserve(item.work() + 4 * size_of::<Value<'_>>() as u64)?;
        let bucket = self.identity(&item).iter().map(Key::of).collect();
        self.places
            .entry(bucket)
            .or_default()
            .push(self.items.len());
        self.items.push(item);
        Ok(())
    }

    /// Returns the place of the item with the same identity.
    pub(super) fn find(
        &self,
        item: &Value<'a>,
        meter: &mut Meter,
        depth: usize,
    ) -> Result<Option<usize>, Error> {
        let identity = self.identity(item);
        let bucket = self
            .places
            .get(&Vec::from_iter(identity.iter().map(Key::of)));
        let identity = Value::list(identity);
        for place in bucket.into_iter().flatten() {
            if equal(
                &Value::list(self.identity(&self.items[*place])),
                &identity,
                meter,
                depth,
            )? {
                return Ok(Some(*place));
            }
        }
        Ok(None)
    }

    fn identity(&self, item: &Value<'a>) -> Vec<Value<'a>> {
        let (Value::Map(map), [_, ..]) = (item, self.keys) else {
            return vec![item.clone()];
        };
        let field = |name: &String| {
            map.iter()
                .find(|(key, _)| key.as_str() == Some(name))
                .map_or(Value::Null, |(_, value)| value)
        };
        self.keys.iter().map(field).collect()
    }
}
