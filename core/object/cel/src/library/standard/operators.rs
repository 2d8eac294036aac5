//! The operators that evaluate all of their operands.

use super::{ITEM_BYTES, Result, lists, or_fail, time};
use crate::{
    error::Error,
    library::{Meter, Overloads},
    value::{
        self,
        Value::{
            self, Bool, Bytes, Double, Duration, Int, List, Map, String as Text, Timestamp, Uint,
        },
    },
};
use std::cmp::Ordering;

const ORDERED: &str = "{bool|int|uint|double|string|bytes|timestamp|duration} T, T -> bool; \
    {uint|double} int, T -> bool; {int|double} uint, T -> bool; {int|uint} double, T -> bool";
const ARITHMETIC: &str = "{int|uint|double} T, T -> T";

pub(super) const FUNCTIONS: &[Overloads] = &[
    overloads!("!_", "bool -> bool", |_| [Bool(a)] => Bool(!a),),
    overloads!("@not_strictly_false", "bool -> bool", |_| [a] => Bool(a.as_bool() != Some(false)),),
    overloads!("_==_", "A, A -> bool", |meter| [a, b] => Bool(equals(a, b, meter)?),),
    overloads!("_!=_", "A, A -> bool", |meter| [a, b] => Bool(!equals(a, b, meter)?),),
    overloads!("_<_", ORDERED, |meter| [a, b] => Bool(order(a, b, meter)?.is_lt()),),
    overloads!("_<=_", ORDERED, |meter| [a, b] => Bool(order(a, b, meter)?.is_le()),),
    overloads!("_>_", ORDERED, |meter| [a, b] => Bool(order(a, b, meter)?.is_gt()),),
    overloads!("_>=_", ORDERED, |meter| [a, b] => Bool(order(a, b, meter)?.is_ge()),),
    overloads!("-_", "{int|double} T -> T", |_|
        [Int(a)] => Int(signed(a.checked_neg())?),
        [Double(a)] => Double(-a),
    ),
    overloads!("_+_", "{int|uint|double|string|bytes|duration} T, T -> T; \
        list(A), list(A) -> list(A); timestamp, duration -> timestamp; \
        duration, timestamp -> timestamp", |meter|
        [x @ Text(a), y @ Text(b)] => {
            meter.traverse(x.size() + y.size())?;
            [&**a, &**b].concat().into()
        },
        [Bytes(a), Bytes(b)] => {
            meter.traverse((a.len() + b.len()) as u64)?;
            Bytes([&**a, &**b].concat().into())
        },
        [List(a), List(b)] => a.concat(b, meter)?,
        [Timestamp(a), Duration(b)] | [Duration(b), Timestamp(a)] => {
            time::after(*a, i128::from(*b))?
        },
        [a, b] => add(a, b)?,
    ),
    overloads!("_-_", "{int|uint|double|duration} T, T -> T; timestamp, duration -> timestamp; \
        timestamp, timestamp -> duration", |_|
        [Int(a), Int(b)] => Int(signed(a.checked_sub(*b))?),
        [Uint(a), Uint(b)] => Uint(unsigned(a.checked_sub(*b))?),
        [Double(a), Double(b)] => Double(a - b),
        [Duration(a), Duration(b)] => Duration(signed(a.checked_sub(*b))?),
        [Timestamp(a), Duration(b)] => time::after(*a, -i128::from(*b))?,
        [Timestamp(a), Timestamp(b)] => {
            Duration(signed((a.nanos() - b.nanos()).try_into().ok())?)
        },
    ),
    overloads!("_*_", ARITHMETIC, |_|
        [Int(a), Int(b)] => Int(signed(a.checked_mul(*b))?),
        [Uint(a), Uint(b)] => Uint(unsigned(a.checked_mul(*b))?),
        [Double(a), Double(b)] => Double(a * b),
    ),
    overloads!("_/_", ARITHMETIC, |_|
        [Int(_), Int(0)] | [Uint(_), Uint(0)] => return Err(Error::failed("division by zero")),
        [Int(a), Int(b)] => Int(signed(a.checked_div(*b))?),
        [Uint(a), Uint(b)] => Uint(a / b),
        [Double(a), Double(b)] => Double(a / b),
    ),
    overloads!("_%_", "{int|uint} T, T -> T", |_|
        [Int(_), Int(0)] | [Uint(_), Uint(0)] => return Err(Error::failed("modulus by zero")),
        [Int(a), Int(b)] => Int(signed(a.checked_rem(*b))?),
        [Uint(a), Uint(b)] => Uint(a % b),
    ),
    overloads!("@in", "A, list(A) -> bool; A, map(A, B) -> bool", |meter|
        [item, List(list)] => {
            meter.charge(list.len() as u64)?;
            Bool(lists::position(&mut list.iter(), item, meter)?.is_some())
        },
        [key, Map(map)] => Bool(map.get(key, meter)?.is_some()),
    ),
    overloads!("size", "{string|bytes} T -> int; list(A) -> int; map(A, B) -> int; \
        {string|bytes} .T -> int; .list(A) -> int; .map(A, B) -> int", |meter|
        [a @ (Text(_) | Bytes(_) | List(_) | Map(_))] => Int(a.count(meter)? as i64),
    ),
    overloads!("cel.@mapInsert", "map(A, B), A, B -> map(A, B); \
        map(A, B), map(A, B) -> map(A, B)", |meter|
        [Map(map), key, value] => insert(map, vec![(key.clone(), value.clone())], meter)?,
        [Map(map), Map(more)] => insert(map, more.iter().collect(), meter)?,
    ),
];

pub(super) fn signed(number: Option<i64>) -> Result<i64> {
    or_fail(number, "integer overflow")
}

pub(super) fn unsigned(number: Option<u64>) -> Result<u64> {
    or_fail(number, "unsigned integer overflow")
}

/// Adds two numbers or durations.
pub(super) fn add(a: &Value<'_>, b: &Value<'_>) -> Result<Value<'static>> {
    Ok(match (a, b) {
        (Int(a), Int(b)) => Int(signed(a.checked_add(*b))?),
        (Uint(a), Uint(b)) => Uint(unsigned(a.checked_add(*b))?),
        (Double(a), Double(b)) => Double(a + b),
        (Duration(a), Duration(b)) => Duration(signed(a.checked_add(*b))?),
        _ => return Err(Error::no_such_overload()),
    })
}

fn charge_comparison(a: &Value<'_>, b: &Value<'_>, meter: &mut Meter) -> Result<()> {
    let shorter = a.count(meter)?.min(b.count(meter)?);
    meter.traverse(shorter)
}

fn equals<'a>(a: &Value<'a>, b: &Value<'a>, meter: &mut Meter) -> Result<bool> {
    charge_comparison(a, b, meter)?;
    a.equals(b, meter)
}

fn order<'a>(a: &Value<'a>, b: &Value<'a>, meter: &mut Meter) -> Result<Ordering> {
    charge_comparison(a, b, meter)?;
    compare(a, b)
}

pub(super) fn compare<'a>(a: &Value<'a>, b: &Value<'a>) -> Result<Ordering> {
    a.compare(b).ok_or_else(|| match (a, b) {
        (Double(x), _) | (_, Double(x)) if x.is_nan() => {
            Error::failed("NaN values cannot be ordered")
        }
        _ => Error::no_such_overload(),
    })
}

fn insert<'a>(
    map: &value::Map<'a>,
    entries: Vec<(Value<'a>, Value<'a>)>,
    meter: &mut Meter,
) -> Result<Value<'a>> {
    meter.reserve((map.len() + entries.len()) as u64 * ITEM_BYTES)?;
    let mut map = map.clone();
    for (key, value) in entries {
        if !map.insert(key.clone(), value) {
            let key = super::conversions::string(&key)?.unwrap_or_default();
            return Err(Error::failed(format!(
                "insert failed: key {key} already exists"
            )));
        }
    }
    Ok(Map(map))
}
