//! Optional values.

use super::{ITEM_BYTES, Result, or_fail};
use crate::{
    error::Error,
    library::{Meter, Overloads},
    value::{
        self,
        Value::{self, Bool, List, Optional},
    },
};

pub(super) const FUNCTIONS: &[Overloads] = &[
    overloads!("optional.none", "-> optional_type(A)", |_| [] => Optional(None),),
    overloads!("optional.of", "A -> optional_type(A)", |meter|
        [a] => a.measure(meter).map(|_| Value::optional(Some(a.clone())))?,
    ),
    overloads!("optional.ofNonZeroValue", "A -> optional_type(A)", |meter|
        [a] => a.measure(meter).map(|_| Value::optional((!is_zero(a)).then(|| a.clone())))?,
    ),
    overloads!("hasValue", ".optional_type(A) -> bool", |_| [Optional(a)] => Bool(a.is_some()),),
    overloads!("value", ".optional_type(A) -> A", |_|
        [Optional(a)] => or_fail(a.as_deref(), "optional.none() dereference")?.clone().checked()?,
    ),
    overloads!("or", ".optional_type(A), optional_type(A) -> optional_type(A)", |_|
        [a @ Optional(Some(_)), _] | [Optional(None), a] => a.clone(),
    ),
    overloads!("orValue", ".optional_type(A), A -> A", |_|
        [Optional(a), b] => a.as_deref().unwrap_or(b).clone(),
    ),
    overloads!("first", ".list(A) -> optional_type(A)", |meter|
        [List(list)] => Value::optional(list.get(0, meter)?),
    ),
    overloads!("last", ".list(A) -> optional_type(A)", |meter|
        [List(list)] => Value::optional(list.get(list.len().saturating_sub(1), meter)?),
    ),
    overloads!("optional.unwrap", "list(optional_type(A)) -> list(A)", |meter|
        [List(list)] => present(list, meter)?,
    ),
    overloads!("unwrapOpt", ".list(optional_type(A)) -> list(A)", |meter|
        [List(list)] => present(list, meter)?,
    ),
];

fn is_zero(value: &Value<'_>) -> bool {
    match value {
        Value::Null
        | Bool(false)
        | Value::Int(0)
        | Value::Uint(0)
        | Value::Double(0.0)
        | Value::Duration(0) => true,
        Value::String(text) => text.is_empty(),
        Value::Timestamp(time) => time.plus(-1).is_none(),
        Value::Map(map) => map.iter().next().is_none(),
        Value::Bytes(_) | List(_) => value.size() == 0,
        _ => false,
    }
}

fn present<'a>(list: &value::List<'a>, meter: &mut Meter) -> Result<Value<'a>> {
    meter.reserve(list.len() as u64 * ITEM_BYTES)?;
    let values = list.iter().filter_map(|item| match item {
        Optional(value) => value.as_deref().cloned().map(Ok),
        _ => Some(Err(Error::no_such_overload())),
    });
    values.collect::<Result<_>>().map(Value::list)
}
