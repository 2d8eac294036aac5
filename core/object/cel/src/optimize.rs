//! Prepares a checked expression for evaluation. It folds what cel-go folds, which then has no cost.

use crate::{
    declaration::Type,
    library::constant_pattern,
    meter::Meter,
    syntax::{Expr, Node},
    value::Value,
};

/// Rewrites a node whose children are already rewritten. `types` are those of all nodes, by ID.
pub(crate) fn optimize(expr: &mut Expr, types: &[Type], meter: &mut Meter) {
    if let Some(value) = constant(expr, meter) {
        *expr = Expr::Literal(value);
    }
    let Expr::Call {
        function,
        is_method,
        args,
        fixed_cost,
    } = expr
    else {
        return;
    };
    let is_dynamic = |node: &Node| matches!(types[node.id], Type::Dyn | Type::Any);
    let has_dynamic_items =
        |node: &Node| is_dynamic(node) || types[node.id] == Type::list(Type::Dyn);
    // cel-go prices a call by its overload, and at 1 if that is chosen at run time.
    *fixed_cost = match (function.name, &mut args[..]) {
        ("@in", [_, list]) if is_dynamic(list) => Some(1),
        ("@in", [_, list]) => as_set(list).map(|set| {
            list.expr = Expr::Literal(set);
            0
        }),
        ("_+_" | "_<_" | "_<=_" | "_>_" | "_>=_" | "bytes" | "string", all)
            if all.iter().all(is_dynamic) =>
        {
            Some(1)
        }
        ("sort" | "@sortByAssociatedKeys", [.., keys]) if has_dynamic_items(keys) => Some(1),
        ("matches", _) if !*is_method => Some(1),
        _ => None,
    };
    if let ("matches" | "find" | "findAll", [_, source, ..]) = (function.name, &mut args[..])
        && let Some(pattern) = source
            .literal()
            .and_then(|text| constant_pattern(text, meter))
    {
        source.expr = Expr::Literal(pattern);
    }
    if function.name == "sum" {
        let expr = Expr::Literal(empty_sum(&types[args[0].id]));
        args.push(Node { expr, ..args[0] });
    }
}

/// Returns the value of a list, a map or a conversion of literals.
fn constant(expr: &Expr, meter: &mut Meter) -> Option<Value<'static>> {
    let member = |node: &Node, is_optional: bool| node.literal().filter(|_| !is_optional).cloned();
    match expr {
        Expr::List(items) => {
            let items = items
                .iter()
                .map(|(item, is_optional)| member(item, *is_optional));
            items.collect::<Option<_>>().map(Value::list)
        }
        Expr::Map(entries) => {
            let entries = entries.iter().map(|(key, value, is_optional)| {
                member(key, false).zip(member(value, *is_optional))
            });
            Value::map(entries.collect::<Option<_>>()?).ok()
        }
        Expr::Call { function, args, .. } if function.is_conversion() => {
            let argument = [member(&args[0], false)?];
            function
                .overloads
                .iter()
                .find_map(|own| (own.call)(&argument, meter).ok()?)
        }
        _ => None,
    }
}

/// Returns a constant list of scalars as the keys of a map.
fn as_set(list: &Node) -> Option<Value<'static>> {
    let items = list.literal()?.to_list()?.into_iter();
    Value::map(items.map(|item| (item, Value::Null)).collect()).ok()
}

/// Returns the sum of no items, which depends on the static type of the list.
fn empty_sum(list: &Type) -> Value<'static> {
    match list {
        Type::List(items) if **items == Type::Uint => Value::Uint(0),
        Type::List(items) if **items == Type::Double => Value::Double(0.0),
        Type::List(items) if **items == Type::Duration => Value::Duration(0),
        _ => Value::Int(0),
    }
}
