//! Limits on the time, memory and stack of an expression. Any user who can create a claim can write
//! one, and the interpreter has no limits of its own.

use super::Function;
use cel::{
    ExecutionError, IdedExpr,
    common::{
        ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, ListExpr, LiteralValue},
        types::{CelInt, CelMap, CelOptional},
        value::Val,
    },
};
use std::{
    mem::take,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
};

/// Maximum cost of evaluating one device. Each computed value costs its [`size`].
const MAX_COST: i64 = 100_000;
/// Maximum size of one value, because a single call can multiply the sizes of its arguments.
const MAX_VALUE_SIZE: i64 = 8_192;
/// The cost of compiling a regular expression.
const REGEX_COST: i64 = 1_000;
/// Maximum depth of the expression after macro expansion.
const MAX_DEPTH: usize = 64;

/// The metering function: `@charge(value, extra)` returns `value`. Source text cannot name it.
const CHARGE: &str = "@charge";

/// Rewrites `e` so that every value it computes is charged to the [`Meter`]. `variables` are the
/// names that enclosing macros bind.
pub(super) fn instrument(e: &mut IdedExpr, variables: &[&str], depth: usize) -> Result<(), String> {
    expand_bind(&mut e.expr);
    instrument_parts(&mut e.expr, variables, depth)?;
    let extra = match &e.expr {
        // Other names may be types or namespaces, which are not values.
        Expr::Ident(name) if !variables.contains(&name.as_str()) => return Ok(()),
        Expr::Call(call) if call.func_name == "matches" => REGEX_COST,
        _ => 0,
    };
    let extra = node(Expr::Literal(LiteralValue::Int(extra.into())));
    *e = node(Expr::Call(CallExpr {
        func_name: CHARGE.into(),
        target: None,
        args: vec![take(e), extra],
    }));
    Ok(())
}

fn instrument_parts(e: &mut Expr, variables: &[&str], depth: usize) -> Result<(), String> {
    if depth > MAX_DEPTH {
        return Err(format!("nested more than {MAX_DEPTH} deep"));
    }
    let part = |e: &mut IdedExpr| instrument(e, variables, depth + 1);
    match e {
        Expr::Ident(_) | Expr::Literal(_) => Ok(()),
        // The size of its result is not bounded by the size of its arguments.
        Expr::Call(call) if call.func_name == "format" => Err("format() is not supported".into()),
        Expr::Call(call) => call
            .args
            .iter_mut()
            .chain(call.target.as_deref_mut())
            .try_for_each(part),
        Expr::Select(select) => part(&mut select.operand),
        Expr::List(list) => list.elements.iter_mut().try_for_each(part),
        Expr::Map(map) => map.entries.iter_mut().try_for_each(|e| match &mut e.expr {
            EntryExpr::MapEntry(entry) => part(&mut entry.key).and(part(&mut entry.value)),
            EntryExpr::StructField(field) => part(&mut field.value),
        }),
        Expr::Comprehension(c) => {
            part(&mut c.iter_range)?;
            part(&mut c.accu_init)?;
            // The interpreter recognizes `all` and `exists` by the shape of the step, so the step
            // itself is not wrapped.
            let inner = [variables, &[&c.iter_var]].concat();
            instrument_parts(&mut c.loop_step.expr, &inner, depth + 1)?;
            let inner = [variables, &[&c.accu_var]].concat();
            instrument(&mut c.result, &inner, depth + 1)
        }
        _ => Err("messages cannot be constructed".into()),
    }
}

/// Expands `cel.bind(name, value, body)` to a comprehension over an empty list, with the variable
/// as its accumulator.
fn expand_bind(e: &mut Expr) {
    if let Expr::Call(call) = e
        && call.func_name == "bind"
        && call
            .target
            .as_ref()
            .is_some_and(|t| t.expr == Expr::Ident("cel".into()))
        && let [variable, value, body] = &mut call.args[..]
        && let Expr::Ident(name) = &variable.expr
    {
        *e = Expr::Comprehension(Box::new(ComprehensionExpr {
            iter_range: node(Expr::List(ListExpr::default())),
            accu_var: name.clone(),
            accu_init: take(value),
            loop_cond: node(Expr::Literal(LiteralValue::Boolean(false.into()))),
            loop_step: take(variable),
            result: take(body),
            ..ComprehensionExpr::default()
        }));
    }
}

fn node(expr: Expr) -> IdedExpr {
    IdedExpr { id: 0, expr }
}

/// The accumulated cost of one evaluation.
#[derive(Clone, Default)]
pub(super) struct Meter(Arc<AtomicI64>);

impl Meter {
    /// Returns the metering function that [`instrument`] inserts calls to.
    pub(super) fn function(&self) -> (&'static str, Function) {
        let meter = self.clone();
        let charge: Function = Box::new(move |call| {
            let extra = call.args[1]
                .downcast_ref::<CelInt>()
                .map_or(0, |n| *n.inner());
            let value = call.args.swap_remove(0);
            let cost = match size(&*value) {
                size @ ..=MAX_VALUE_SIZE => size + extra,
                _ => MAX_COST + 1,
            };
            meter.0.fetch_add(cost, Relaxed);
            meter
                .check()
                .map_err(|e| ExecutionError::function_error(CHARGE, e))?;
            Ok(value)
        });
        (CHARGE, charge)
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        match self.0.load(Relaxed) {
            ..=MAX_COST => Ok(()),
            _ => Err("actual cost limit exceeded"),
        }
    }
}

/// Returns the size of a value: 1, plus its characters or the sizes of its elements.
fn size(value: &dyn Val) -> i64 {
    1 + if let Some(map) = value.downcast_ref::<CelMap>() {
        map.iter().map(|(k, v)| size(k.inner()) + size(&**v)).sum()
    } else if let Some(optional) = value.downcast_ref::<CelOptional>() {
        optional.inner().map_or(0, size)
    } else if let Some(list) = value.as_iterable() {
        let mut items = list.iter();
        std::iter::from_fn(|| items.next().map(size)).sum()
    } else {
        value.as_sizer().map_or(0, |text| *text.size().inner())
    }
}
