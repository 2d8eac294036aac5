//! The libraries that Kubernetes adds to CEL, each with a type of its own.
//!
//! Source: `k8s.io/apiserver/pkg/cel/environment/base.go`.

/// Makes a type that can be compared a type of CEL.
macro_rules! opaque {
    ($type:ty, $name:literal) => {
        impl crate::value::Opaque for $type {
            fn type_name(&self) -> &'static str {
                $name
            }

            fn equals(&self, other: &dyn std::any::Any) -> bool {
                other.downcast_ref() == Some(self)
            }
        }
    };
}

pub mod authorizer;
mod format;
mod network;
pub(crate) mod quantity;
mod url;
pub(crate) mod version;

use super::{Called, Meter, Overloads};
use crate::{
    error::Error,
    value::{Opaque, Value},
};
use quantity::Quantity;
use std::cmp::Ordering;
use version::Version;

pub(crate) const LIBRARIES: &[&[Overloads]] = &[
    authorizer::FUNCTIONS,
    format::FUNCTIONS,
    network::FUNCTIONS,
    quantity::FUNCTIONS,
    url::FUNCTIONS,
    version::FUNCTIONS,
    FUNCTIONS,
];

/// The types that an expression can name.
pub(crate) const TYPE_NAMES: &[&str] = &["net.IP", "net.CIDR"];

const FUNCTIONS: &[Overloads] = &[
    entry(
        "compareTo",
        "{kubernetes.Quantity|kubernetes.Semver} .T, T -> int",
        |args, meter| Ok(order(args, meter)?.map(|order| Value::Int(order as i64))),
    ),
    entry(
        "isLessThan",
        "{kubernetes.Quantity|kubernetes.Semver} .T, T -> bool",
        |args, meter| Ok(order(args, meter)?.map(|order| order.is_lt().into())),
    ),
    entry(
        "isGreaterThan",
        "{kubernetes.Quantity|kubernetes.Semver} .T, T -> bool",
        |args, meter| Ok(order(args, meter)?.map(|order| order.is_gt().into())),
    ),
    entry("jsonpatch.escapeKey", "string -> string", |args, meter| {
        Ok(text(args, meter)?.map(|key| key.replace('~', "~0").replace('/', "~1").into()))
    }),
];

const fn entry(
    name: &'static str,
    signatures: &'static str,
    call: for<'a> fn(&[Value<'a>], &mut Meter) -> Called<'a>,
) -> Overloads {
    Overloads {
        name,
        signatures,
        call,
    }
}

/// Returns the only argument if it is a string, and charges for reading it.
fn text<'v>(args: &'v [Value<'_>], meter: &mut Meter) -> Result<Option<&'v str>, Error> {
    let [Value::String(text)] = args else {
        return Ok(None);
    };
    meter.traverse(args[0].size())?;
    Ok(Some(text))
}

/// Converts a string to a library's type.
fn convert<T: Opaque>(
    args: &[Value<'_>],
    meter: &mut Meter,
    parse: fn(&str) -> Result<T, String>,
) -> Called<'static> {
    text(args, meter)?
        .map(|text| parse(text).map(Value::opaque).map_err(Error::failed))
        .transpose()
}

/// Returns whether [`convert`] would succeed.
fn converts<T>(
    args: &[Value<'_>],
    meter: &mut Meter,
    parse: fn(&str) -> Result<T, String>,
) -> Called<'static> {
    Ok(text(args, meter)?.map(|text| parse(text).is_ok().into()))
}

/// Calls a method that has no argument.
fn get<T: Opaque>(args: &[Value<'_>], read: fn(&T) -> Value<'static>) -> Called<'static> {
    let [receiver] = args else { return Ok(None) };
    receiver
        .downcast()
        .map(|receiver| read(receiver).checked())
        .transpose()
}

fn order(args: &[Value<'_>], meter: &mut Meter) -> Result<Option<Ordering>, Error> {
    let [a, b] = args else { return Ok(None) };
    if let (Some(Version(a)), Some(Version(b))) = (a.downcast(), b.downcast()) {
        meter.reserve(a.pre.len() as u64)?;
        return Ok(Some(a.cmp(b)));
    }
    Ok(a.downcast()
        .zip(b.downcast())
        .map(|(a, b)| Quantity::compare(a, b)))
}

#[cfg(test)]
mod tests {
    use crate::{Budget, Environment, REQUEST_COST_BUDGET};

    /// Each line of the table is true, or fails with the text after ` => `.
    #[test]
    fn functions_return_the_results_and_errors_of_kubernetes() {
        for line in include_str!("kubernetes/cases.txt").lines() {
            let (source, fault) = line.split_once(" => ").unwrap_or((line, ""));
            let program = Environment::new()
                .compile(source)
                .unwrap_or_else(|error| panic!("{error}"));
            match program.evaluate(&[], &mut Budget::new(REQUEST_COST_BUDGET)) {
                Ok(value) => assert!(value.as_bool() == Some(true) && fault.is_empty(), "{line}"),
                Err(error) => assert!(
                    !fault.is_empty() && error.to_string().contains(fault),
                    "{line}: {error}"
                ),
            };
        }
    }
}
