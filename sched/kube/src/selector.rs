//! Device selectors in the Common Expression Language, as resource.k8s.io/v1 defines them.
//!
//! Source: `k8s.io/dynamic-resource-allocation/cel/compile.go`.

use luthier_cel::{Program, Value, allowance, device};
use luthier_sched::devices::{Attribute, Device, DeviceSelector};
use std::sync::{Arc, OnceLock};

/// Maximum length of an expression, as in the API.
const MAX_EXPRESSION_BYTES: usize = 10 * 1024;
/// More than any valid expression of that length costs.
const MAX_COMPILATION_COST: u64 = 50_000_000;

#[derive(Debug)]
pub(crate) struct CelSelector {
    source: Arc<str>,
    /// Compiled lazily, because most claims repeat a selector whose results are cached.
    compiled: OnceLock<Result<Program, String>>,
}

impl CelSelector {
    pub(crate) fn new(source: &str) -> Self {
        Self {
            source: source.into(),
            compiled: OnceLock::new(),
        }
    }
}

impl DeviceSelector for CelSelector {
    fn key(&self) -> &Arc<str> {
        &self.source
    }

    fn matches(&self, driver: &str, device: &Device) -> Result<bool, String> {
        if allowance::remaining() == 0 {
            return Err("the budget for selectors is exhausted".into());
        }
        let compiled = self.compiled.get_or_init(|| compile(&self.source)).as_ref();
        let expression = compiled.map_err(|e| format!("CEL compile error: {e}"))?;
        evaluate(expression, driver, device).map_err(|e| format!("CEL runtime error: {e}"))
    }
}

fn compile(source: &str) -> Result<Program, String> {
    if !(1..=MAX_EXPRESSION_BYTES).contains(&source.len()) {
        return Err(format!(
            "the expression must have 1 to {MAX_EXPRESSION_BYTES} bytes"
        ));
    }

    // The result is kept, so it must not depend on what this attempt has left. It is charged after.
    let mut remaining = MAX_COMPILATION_COST;
    let compiled = allowance::within(&mut remaining, || device::environment().compile(source));
    allowance::spend(MAX_COMPILATION_COST - remaining);
    compiled.map_err(|error| error.to_string().lines().take(1).collect())
}

fn evaluate(program: &Program, driver: &str, device: &Device) -> Result<bool, String> {
    let attributes = device.attributes.iter().map(|(name, attribute)| {
        let value = match attribute {
            Attribute::Int(number) => Value::Int(*number),
            Attribute::Bool(flag) => Value::Bool(*flag),
            Attribute::String(text) => Value::from(&**text),
            Attribute::Version(text) => device::version(text),
        };
        (&**name, value)
    });
    let capacity = device
        .capacity
        .iter()
        .map(|(name, text)| (&**name, device::capacity(text)));
    let (attributes, capacity) = (attributes.collect(), capacity.collect());
    device::matches_with_sharing(program, driver, device.shareable, attributes, capacity)
}

#[cfg(test)]
mod tests;
