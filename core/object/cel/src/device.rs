//! The selectors of devices in `resource.k8s.io`, for the API server and the scheduler.
//!
//! Source: `k8s.io/dynamic-resource-allocation/cel/compile.go`.

use crate::{
    Budget, Declaration, Environment, MAX_EXPRESSION_COST, Program, Type, Value,
    library::kubernetes::{quantity, version},
};
use std::collections::BTreeMap;

pub(crate) const TYPE_NAME: &str = "kubernetes.DRADevice";

/// Values by `DOMAIN/NAME`.
type Named<'a> = Vec<(&'a str, Value<'a>)>;

/// Compiles a new selector.
///
/// # Errors
/// If it is invalid, or its result cannot be a `bool`.
pub fn compile(source: &str) -> Result<Program, String> {
    let program = environment()
        .compile(source)
        .map_err(|why| format!("compilation failed: {why}"))?;
    match program.result_type() {
        Type::Bool | Type::Any => Ok(program),
        other => Err(format!(
            "must evaluate to bool or the unknown type, not {other}"
        )),
    }
}

/// Returns the environment with the variable `device`.
pub fn environment() -> Environment {
    // The limits of a ResourceSlice: entries, bytes of a domain, entries, of a name, of a value.
    const SIZES: [u64; 5] = [32, 63, 32, 32, 64];
    let by_domain = |values| {
        Declaration::sized(
            Type::map(Type::String, Type::map(Type::String, values)),
            &SIZES,
        )
    };
    let fields = vec![
        ("driver", Declaration::sized(Type::String, &[63])),
        ("allowMultipleAllocations", Declaration::of(Type::Bool)),
        ("attributes", by_domain(Type::Any)),
        ("capacity", by_domain(Type::Opaque("kubernetes.Quantity"))),
    ];
    Environment::new()
        .with_bindings()
        .with_variable("device", Declaration::object_of(TYPE_NAME, fields))
}

/// Returns the value of a capacity. If it is malformed, the expressions that read it fail.
pub fn capacity(text: &str) -> Value<'static> {
    quantity::parse(text).map_or_else(invalid, Value::opaque)
}

/// Returns the value of a version attribute. If it is malformed, the expressions that read it fail.
pub fn version(text: &str) -> Value<'static> {
    version::parse(text).map_or_else(invalid, Value::opaque)
}

/// Evaluates a selector for a device that allows one allocation. Names have the form `DOMAIN/NAME`.
///
/// # Errors
/// If the expression fails, exceeds its cost limit, or returns no `bool`.
pub fn matches(
    selector: &Program,
    driver: &str,
    attributes: Named<'_>,
    capacity: Named<'_>,
) -> Result<bool, String> {
    matches_with_sharing(selector, driver, false, attributes, capacity)
}

/// Evaluates a selector like [`matches()`], with the device's `allowMultipleAllocations`.
///
/// # Errors
/// If the expression fails, exceeds its cost limit, or returns no `bool`.
pub fn matches_with_sharing(
    selector: &Program,
    driver: &str,
    is_shareable: bool,
    attributes: Named<'_>,
    capacity: Named<'_>,
) -> Result<bool, String> {
    let fields = vec![
        ("driver", driver.into()),
        ("allowMultipleAllocations", is_shareable.into()),
        ("attributes", by_domain(attributes)),
        ("capacity", by_domain(capacity)),
    ];
    let result = selector.evaluate(
        &[Value::object(TYPE_NAME, fields)],
        &mut Budget::new(2 * MAX_EXPRESSION_COST),
    );
    let result = result.map_err(|why| why.to_string())?;
    result
        .as_bool()
        .ok_or_else(|| format!("the result is of type {}, not bool", result.type_name()))
}

/// Returns a map of maps, in which an unknown domain is empty.
fn by_domain(named: Named<'_>) -> Value<'_> {
    let mut domains = BTreeMap::<_, Vec<_>>::new();
    for (qualified, value) in named {
        let (domain, name) = qualified.split_once('/').unwrap_or(("", qualified));
        domains
            .entry(domain)
            .or_default()
            .push((name.into(), value));
    }
    let map = |entries| Value::map(entries).unwrap_or_else(Value::Invalid);
    match map(domains
        .into_iter()
        .map(|(domain, values)| (domain.into(), map(values)))
        .collect())
    {
        Value::Map(all) => Value::Map(all.with_default(map(Vec::new()))),
        invalid => invalid,
    }
}

fn invalid(why: String) -> Value<'static> {
    Value::Invalid(crate::Error::failed(why))
}
