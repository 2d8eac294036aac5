//! Device selectors in the Common Expression Language, as resource.k8s.io/v1 defines them.

use cel::{Context, Env, ExecutionError, FunctionContext, IdedExpr, Value, common::value::CowVal};
use luthier_sched::devices::{Device, DeviceSelector};
use std::sync::{Arc, LazyLock, OnceLock};

mod cost;
mod library;
mod variable;

/// Maximum length of an expression, as in the API.
const MAX_EXPRESSION_BYTES: usize = 10 * 1024;
/// Maximum nesting depth that the parser accepts.
const MAX_PARSE_DEPTH: u16 = 32;

/// A function that expressions can call.
type Function = Box<
    dyn for<'c, 'v> Fn(&mut FunctionContext<'c, 'v>) -> Result<CowVal<'c, 'v>, ExecutionError>
        + Send
        + Sync,
>;

/// The immutable CEL environment: the standard library and the string extensions.
static LANGUAGE: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut language = Env::stdlib();
    language
        .add_extension(cel::extensions::strings)
        .expect("the string extensions do not conflict with the standard library");
    Arc::new(language)
});

#[derive(Debug)]
pub(crate) struct CelSelector {
    source: Arc<str>,
    /// Compiled lazily, because most claims repeat a selector whose results are cached.
    compiled: OnceLock<Result<IdedExpr, String>>,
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
        let compiled = self.compiled.get_or_init(|| compile(&self.source)).as_ref();
        let expression = compiled.map_err(|e| format!("CEL compile error: {e}"))?;
        evaluate(expression, driver, device).map_err(|e| format!("CEL runtime error: {e}"))
    }
}

fn compile(source: &str) -> Result<IdedExpr, String> {
    if !(1..=MAX_EXPRESSION_BYTES).contains(&source.len()) {
        return Err(format!(
            "the expression must have 1 to {MAX_EXPRESSION_BYTES} bytes"
        ));
    }
    let parsed = LANGUAGE
        .parser()
        .max_recursion_depth(MAX_PARSE_DEPTH)
        .parse(source);
    let first_line = |e: cel::ParseErrors| e.to_string().lines().take(1).collect::<String>();
    let mut expression = parsed.map_err(first_line)?;
    cost::instrument(&mut expression, &[], 0)?;
    Ok(expression)
}

fn evaluate(expression: &IdedExpr, driver: &str, device: &Device) -> Result<bool, String> {
    let meter = cost::Meter::default();
    let mut context = Context::with_env(LANGUAGE.clone());
    for (name, function) in library::functions().chain([meter.function()]) {
        context
            .add_function(name, function)
            .map_err(|e| e.to_string())?;
    }
    context.add_variable_as_val("device", variable::device(driver, device)?);
    let result = context.resolve(expression);
    // `||` and `&&` absorb errors, so the result may hide an exceeded cost limit.
    meter.check()?;
    match result.map_err(|e| e.to_string())? {
        Value::Bool(answer) => Ok(answer),
        other => Err(format!(
            "the result is of type {}, not bool",
            other.type_of()
        )),
    }
}

#[cfg(test)]
mod tests;
