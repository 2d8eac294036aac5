//! The CEL variable `device`.

use super::library;
use cel::{
    ExecutionError, Value,
    common::{
        traits::{Container, Indexer, Iterable, Sizer},
        types::{CelMap, CelMapKey, MAP_TYPE, Type},
        value::{CowVal, Val},
    },
};
use luthier_sched::devices::{Attribute, Device};
use std::{collections::BTreeMap, sync::Arc};

pub(super) fn device(driver: &str, device: &Device) -> Result<Box<dyn Val>, String> {
    let attributes = by_domain(&device.attributes, |attribute| match attribute {
        Attribute::Int(int) => Ok(Value::Int(*int)),
        Attribute::Bool(bool) => Ok(Value::Bool(*bool)),
        Attribute::String(text) => Ok(Value::from(&**text)),
        Attribute::Version(text) => library::version(text),
    })?;
    let capacity = by_domain(&device.capacity, |text| library::quantity(text))?;
    Ok(Box::new(map([
        ("driver", boxed(driver.into())?),
        ("attributes", attributes),
        ("capacity", capacity),
        // Devices that allow multiple allocations are never allocated.
        ("allowMultipleAllocations", boxed(false.into())?),
    ])))
}

fn by_domain<T>(
    named: &BTreeMap<Arc<str>, T>,
    read: impl Fn(&T) -> Result<Value, String>,
) -> Result<Box<dyn Val>, String> {
    let mut domains = BTreeMap::<_, Vec<_>>::new();
    for (qualified, value) in named {
        let value = read(value).map_err(|e| format!("{qualified}: {e}"))?;
        let (domain, name) = qualified.split_once('/').unwrap_or(("", qualified));
        domains
            .entry(domain)
            .or_default()
            .push((name, boxed(value)?));
    }
    let each = domains
        .into_iter()
        .map(|(domain, values)| (domain, Box::new(map(values)) as _));
    Ok(Box::new(Domains(Arc::new(map(each)))))
}

fn boxed(value: Value) -> Result<Box<dyn Val>, String> {
    value.try_into().map_err(|e: ExecutionError| e.to_string())
}

#[expect(
    clippy::disallowed_types,
    reason = "the interpreter requires a HashMap"
)]
fn map<'a>(entries: impl IntoIterator<Item = (&'a str, Box<dyn Val>)>) -> CelMap<'static> {
    let entries = entries
        .into_iter()
        .map(|(key, value)| (CelMapKey::from(key.to_owned()), value));
    entries.collect::<std::collections::HashMap<_, _>>().into()
}

/// A map that returns an empty map, instead of an error, for an unknown domain.
#[derive(Clone, Debug)]
struct Domains(Arc<CelMap<'static>>);

impl Val for Domains {
    fn get_type(&self) -> &Type {
        &MAP_TYPE
    }
    fn cel_type() -> &'static Type {
        &MAP_TYPE
    }
    fn as_container(&self) -> Option<&dyn Container> {
        Some(&*self.0)
    }
    fn as_sizer(&self) -> Option<&dyn Sizer> {
        Some(&*self.0)
    }
    fn as_iterable<'b, 'v>(&'b self) -> Option<&'b (dyn Iterable + 'v)>
    where
        Self: 'v,
    {
        Some(&*self.0)
    }
    fn as_indexer<'b, 'v>(&'b self) -> Option<&'b (dyn Indexer + 'v)>
    where
        Self: 'v,
    {
        Some(self)
    }
    fn into_indexer<'v>(self: Box<Self>) -> Option<Box<dyn Indexer + 'v>>
    where
        Self: 'v,
    {
        Some(self)
    }
    fn clone_as_boxed<'v>(&self) -> Box<dyn Val + 'v>
    where
        Self: 'v,
    {
        Box::new(self.clone())
    }
}

impl Indexer for Domains {
    fn get<'b, 'v>(&'b self, domain: &dyn Val) -> Result<CowVal<'b, 'v>, ExecutionError>
    where
        Self: 'v,
    {
        match Container::contains(&*self.0, domain)? {
            true => Indexer::get(&*self.0, domain),
            false => Ok(CowVal::owned(CelMap::default())),
        }
    }
    fn steal<'v>(self: Box<Self>, domain: &dyn Val) -> Result<Box<dyn Val + 'v>, ExecutionError>
    where
        Self: 'v,
    {
        self.get(domain).map(CowVal::into_owned)
    }
}
