//! The functions that Kubernetes adds to CEL for quantities and semantic versions.

use super::Function;
use cel::{ExecutionError, Value, common::value::CowVal, objects::Opaque};
use k8s_openapi::apimachinery::pkg::api::resource;
use luthier_kube::ParsedQuantity;
use std::{cmp::Ordering, sync::Arc};

#[rustfmt::skip]
const NAMES: [&str; 16] = [
    "quantity", "isQuantity", "sign", "isInteger", "asInteger", "asApproximateFloat", "add", "sub",
    "semver", "isSemver", "major", "minor", "patch",
    "compareTo", "isLessThan", "isGreaterThan",
];

/// A quantity in nano-units.
#[derive(Debug, PartialEq, Eq)]
struct Quantity(i128);

const ONE: i128 = ParsedQuantity::whole(1).to_nano();

/// A semantic version without build metadata, which comparisons ignore.
#[derive(Debug, PartialEq, Eq)]
struct Semver(semver::Version);

impl Opaque for Quantity {
    fn runtime_type_name(&self) -> &str {
        "kubernetes.Quantity"
    }
}

impl Opaque for Semver {
    fn runtime_type_name(&self) -> &str {
        "kubernetes.Semver"
    }
}

pub(super) fn quantity(text: &str) -> Result<Value, String> {
    let amount = ParsedQuantity::of(&resource::Quantity(text.into()));
    let amount = amount.ok_or_else(|| format!("{text:?} is not a quantity"))?;
    Ok(Value::Opaque(Arc::new(Quantity(amount.to_nano()))))
}

pub(super) fn version(text: &str) -> Result<Value, String> {
    let parsed = semver::Version::parse(text);
    let mut version = parsed.map_err(|e| format!("{text:?} is not a semantic version: {e}"))?;
    version.build = semver::BuildMetadata::EMPTY;
    Ok(Value::Opaque(Arc::new(Semver(version))))
}

/// Normalizes a version, such as `v1.02` to `1.2.0`.
fn normalized(text: &str) -> String {
    let parts = text.strip_prefix('v').unwrap_or(text).splitn(3, '.');
    let parts = parts.chain(["0", "0"]).take(3).map(|mut part| {
        while let [b'0', b'0'..=b'9', ..] = part.as_bytes() {
            part = &part[1..];
        }
        part
    });
    parts.collect::<Vec<_>>().join(".")
}

pub(super) fn functions() -> impl Iterator<Item = (&'static str, Function)> {
    NAMES.into_iter().map(|name| {
        let function: Function = Box::new(move |call| {
            let args = call.this.iter().chain(&call.args);
            let args: Result<Vec<_>, _> = args.map(|v| Value::try_from(&**v)).collect();
            let result = apply(name, &args?).unwrap_or_else(|| Err("no such overload".into()));
            let value = result.map_err(|e| ExecutionError::function_error(name, e))?;
            Ok(CowVal::Owned(value.try_into()?))
        });
        (name, function)
    })
}

/// Calls a function, with the receiver first in `args`. Returns `None` if no overload matches.
fn apply(name: &str, args: &[Value]) -> Option<Result<Value, String>> {
    let nanos = |v| opaque::<Quantity>(v).map(|q| q.0);
    let semver = |v| opaque::<Semver>(v).map(|v| &v.0);
    let whole = |n: i128| i64::try_from(n / ONE).ok().filter(|_| n % ONE == 0);
    let int = |n: Option<i64>| {
        n.map(Value::Int)
            .ok_or("cannot convert value to integer".into())
    };
    Some(match (name, args) {
        ("quantity", [Value::String(text)]) => quantity(text),
        ("isQuantity", _) => Ok(apply("quantity", args)?.is_ok().into()),
        ("sign", [q]) => Ok(Value::Int(nanos(q)?.signum() as i64)),
        ("isInteger", [q]) => Ok(whole(nanos(q)?).is_some().into()),
        ("asInteger", [q]) => int(whole(nanos(q)?)),
        ("asApproximateFloat", [q]) => Ok(Value::Float(nanos(q)? as f64 / ONE as f64)),
        ("add" | "sub", [a, b]) => {
            let b = match b {
                Value::Int(units) => ParsedQuantity::whole(*units).to_nano(),
                other => nanos(other)?,
            };
            let result = match name {
                "add" => nanos(a)?.checked_add(b),
                _ => nanos(a)?.checked_sub(b),
            };
            result
                .map(|n| Value::Opaque(Arc::new(Quantity(n))))
                .ok_or("overflow".into())
        }
        ("semver", [Value::String(text)] | [Value::String(text), Value::Bool(false)]) => {
            version(text)
        }
        ("semver", [Value::String(text), Value::Bool(true)]) => version(&normalized(text)),
        ("isSemver", _) => Ok(apply("semver", args)?.is_ok().into()),
        ("major", [v]) => int(semver(v)?.major.try_into().ok()),
        ("minor", [v]) => int(semver(v)?.minor.try_into().ok()),
        ("patch", [v]) => int(semver(v)?.patch.try_into().ok()),
        ("compareTo", [a, b]) => Ok(Value::Int(compare(a, b)? as i64)),
        ("isLessThan", [a, b]) => Ok(compare(a, b)?.is_lt().into()),
        ("isGreaterThan", [a, b]) => Ok(compare(a, b)?.is_gt().into()),
        _ => return None,
    })
}

fn compare(a: &Value, b: &Value) -> Option<Ordering> {
    Some(match opaque::<Quantity>(a) {
        Some(a) => a.0.cmp(&opaque::<Quantity>(b)?.0),
        None => opaque::<Semver>(a)?.0.cmp(&opaque::<Semver>(b)?.0),
    })
}

fn opaque<T: Opaque>(value: &Value) -> Option<&T> {
    match value {
        Value::Opaque(inner) => inner.downcast_ref(),
        _ => None,
    }
}
