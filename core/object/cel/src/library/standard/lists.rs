//! Functions of lists: Kubernetes' own, cel-go's extension in version 3, and sets.
//!
//! Sources: `k8s.io/apiserver/pkg/cel/library/lists.go` and
//! `vendor/github.com/google/cel-go/ext/lists.go`.

use super::{
    ITEM_BYTES, Result,
    operators::{add, compare},
};
use crate::{
    error::Error,
    library::{Meter, Overloads},
    value::{
        self,
        Value::{self, Bool, Int, List},
    },
};
use std::cmp::Ordering;

/// The cost of a call that creates a list, besides that of the items.
const CREATION_COST: u64 = 11;
const EXTREME: &str = "{int|uint|double|bool|duration|timestamp|string|bytes} .list(T) -> T";
const SETS: &str = "list(A), list(A) -> bool";

pub(super) const FUNCTIONS: &[Overloads] = &[
    overloads!("isSorted",
        "{int|uint|double|bool|duration|timestamp|string|bytes} .list(T) -> bool", |meter|
        [List(list)] => {
            let items = traverse(list, meter)?;
            check_comparable(&items)?;
            Bool(items.is_sorted_by(|a, b| a.compare(b) != Some(Ordering::Greater)))
        },
    ),
    overloads!("sum", "{int|uint|double|duration} .list(T) -> T", |meter|
        // The compiler adds the zero of the items' type.
        [List(list), zero] => match traverse(list, meter)?.split_first() {
            Some((first, rest)) => rest.iter().try_fold(first.clone(), |a, b| add(&a, b))?,
            None => zero.clone(),
        },
    ),
    overloads!("min", EXTREME, |meter| [List(a)] => extreme(a, "min", Ordering::Less, meter)?,),
    overloads!("max", EXTREME, |meter| [List(a)] => extreme(a, "max", Ordering::Greater, meter)?,),
    overloads!("indexOf", ".list(A), A -> int", |meter|
        [List(list), item] => {
            let found = position(&mut traverse(list, meter)?.into_iter(), item, meter)?;
            Int(found.map_or(-1, |index| index as i64))
        },
    ),
    overloads!("lastIndexOf", ".list(A), A -> int", |meter|
        [List(list), item] => {
            let found = position(&mut traverse(list, meter)?.into_iter().rev(), item, meter)?;
            Int(found.map_or(-1, |index| (list.len() - 1 - index) as i64))
        },
    ),
    overloads!("slice", ".list(A), int, int -> list(A)", |meter|
        [List(list), Int(start), Int(end)] => slice(list, *start, *end, meter)?,
    ),
    overloads!("flatten", ".list(list(A)) -> list(A); .list(dyn), int -> list(dyn)", |meter|
        [List(list)] => flatten(list, 1, meter)?,
        [List(_), Int(..0)] => return Err(Error::failed("level must be non-negative")),
        [List(list), Int(depth)] => flatten(list, *depth as u64, meter)?,
    ),
    overloads!("lists.range", "int -> list(int)", |meter|
        [Int(end)] => {
            meter.charge(CREATION_COST + (*end).max(0) as u64)?;
            Value::list((0..*end).map(Int).collect())
        },
    ),
    overloads!("reverse", ".list(A) -> list(A)", |meter|
        [List(list)] => {
            meter.charge(CREATION_COST + list.len() as u64)?;
            Value::list(items(list)?.into_iter().rev().collect())
        },
    ),
    overloads!("distinct", ".list(A) -> list(A)", |meter| [List(list)] => distinct(list, meter)?,),
    overloads!("sort",
        "{int|uint|double|bool|duration|timestamp|string|bytes} .list(T) -> list(T)", |meter|
        [List(list)] => sort(list, list, meter)?,
    ),
    overloads!("@sortByAssociatedKeys",
        "{int|uint|double|bool|duration|timestamp|string|bytes} .list(A), list(T) -> list(A)",
        |meter| [List(list), List(keys)] => sort(list, keys, meter)?,
    ),
    overloads!("sets.contains", SETS, |meter|
        [List(a), List(b)] => {
            meter.charge(1 + (a.len() * b.len()) as u64)?;
            Bool(!any(b, false, a, meter)?)
        },
    ),
    overloads!("sets.equivalent", SETS, |meter|
        [List(a), List(b)] => {
            meter.charge(1 + 2 * (a.len() * b.len()) as u64)?;
            Bool(!any(b, false, a, meter)? && !any(a, false, b, meter)?)
        },
    ),
    overloads!("sets.intersects", SETS, |meter|
        [List(a), List(b)] => {
            meter.charge(1 + (a.len() * b.len()) as u64)?;
            Bool(b.len() > 0 && any(a, true, b, meter)?)
        },
    ),
];

/// Returns the index of the first item that equals `wanted`.
pub(super) fn position<'a>(
    items: &mut dyn Iterator<Item = Value<'a>>,
    wanted: &Value<'a>,
    meter: &mut Meter,
) -> Result<Option<usize>> {
    for (index, item) in items.enumerate() {
        if wanted.equals(&item, meter)? {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// Returns whether `list` has an item that is, or is not, in `other`.
fn any<'a>(
    list: &value::List<'a>,
    is_in: bool,
    other: &value::List<'a>,
    meter: &mut Meter,
) -> Result<bool> {
    for item in list.iter() {
        if position(&mut other.iter(), &item, meter)?.is_some() == is_in {
            return Ok(true);
        }
    }
    Ok(false)
}

fn items<'a>(list: &value::List<'a>) -> Result<Vec<Value<'a>>> {
    list.iter().map(Value::checked).collect()
}

/// Charges one pass over all that a list contains, and returns its items.
fn traverse<'a>(list: &value::List<'a>, meter: &mut Meter) -> Result<Vec<Value<'a>>> {
    fn charge(value: &Value<'_>, meter: &mut Meter) -> Result<()> {
        meter.reserve(ITEM_BYTES)?;
        match value {
            Value::String(text) => meter.charge(text.len() as u64 / 10),
            Value::Bytes(bytes) => meter.charge(bytes.len() as u64 / 10),
            List(list) => list.iter().try_for_each(|item| charge(&item, meter)),
            Value::Map(map) => map.iter().try_for_each(|(key, value)| {
                charge(&key, meter).and_then(|()| charge(&value, meter))
            }),
            _ => meter.charge(1),
        }
    }
    meter.charge(0)?;
    charge(&List(list.clone()), meter)?;
    items(list)
}

/// Charges the comparison of every item with every other, and returns the items.
fn pair_up<'a>(list: &value::List<'a>, meter: &mut Meter) -> Result<Vec<Value<'a>>> {
    let pairs = (list.len() as u64).pow(2);
    let is_text = matches!(
        list.get(0, meter)?,
        Some(Value::String(_) | Value::Bytes(_))
    );
    meter.charge(CREATION_COST + 2 * pairs + if is_text { pairs / 10 } else { 0 })?;
    items(list)
}

fn check_comparable(items: &[Value<'_>]) -> Result<()> {
    items
        .iter()
        .try_for_each(|item| compare(item, &items[0]).map(drop))
}

fn extreme<'a>(
    list: &value::List<'a>,
    name: &str,
    better: Ordering,
    meter: &mut Meter,
) -> Result<Value<'a>> {
    let items = traverse(list, meter)?;
    check_comparable(&items)?;
    let best = items.into_iter().reduce(|best, item| {
        if item.compare(&best) == Some(better) {
            item
        } else {
            best
        }
    });
    best.ok_or_else(|| Error::failed(format!("{name} called on empty list")))
}

fn slice<'a>(list: &value::List<'a>, start: i64, end: i64, meter: &mut Meter) -> Result<Value<'a>> {
    let length = list.len() as i64;
    if ![0, start, end, length].is_sorted() {
        return Err(Error::failed(format!(
            "cannot slice({start}, {end}), list is length {length}"
        )));
    }
    meter.charge(CREATION_COST + (end - start) as u64)?;
    meter.reserve(start as u64)?;
    Ok(Value::list(
        list.iter()
            .take(end as usize)
            .skip(start as usize)
            .collect(),
    ))
}

fn flatten<'a>(list: &value::List<'a>, depth: u64, meter: &mut Meter) -> Result<Value<'a>> {
    fn append<'a>(
        list: &value::List<'a>,
        depth: u64,
        out: &mut Vec<Value<'a>>,
        meter: &mut Meter,
    ) -> Result<()> {
        meter.reserve(list.len() as u64 * ITEM_BYTES)?;
        for item in list.iter() {
            match item {
                List(inner) if depth > 0 => append(&inner, depth - 1, out, meter)?,
                item => {
                    meter.reserve(item.read_work())?;
                    out.push(item);
                }
            }
        }
        Ok(())
    }
    meter.charge(
        depth
            .saturating_mul(list.len() as u64)
            .saturating_add(CREATION_COST),
    )?;
    let mut flat = Vec::new();
    append(list, depth, &mut flat, meter)?;
    Ok(Value::list(flat))
}

fn distinct<'a>(list: &value::List<'a>, meter: &mut Meter) -> Result<Value<'a>> {
    let mut unique = Vec::new();
    for item in pair_up(list, meter)? {
        if position(&mut unique.iter().cloned(), &item, meter)?.is_none() {
            unique.push(item);
        }
    }
    Ok(Value::list(unique))
}

fn sort<'a>(
    list: &value::List<'a>,
    keys: &value::List<'a>,
    meter: &mut Meter,
) -> Result<Value<'a>> {
    let keys = pair_up(keys, meter)?;
    if keys
        .iter()
        .any(|key| key.type_name() != keys[0].type_name())
    {
        return Err(Error::failed("list elements must have the same type"));
    }
    keys.iter().try_for_each(|key| meter.reserve(key.size()))?;
    check_comparable(&keys)?;
    let mut pairs = Vec::from_iter(keys.into_iter().zip(list.iter()));
    pairs.sort_by(|a, b| a.0.compare(&b.0).unwrap_or(Ordering::Equal));
    Ok(Value::list(
        pairs.into_iter().map(|(_, item)| item).collect(),
    ))
}
