//! Finds the calls that their literal arguments make fail for every input.

use crate::{
    declaration::Type,
    error::Issue,
    library::{Function, Meter},
    syntax::{Expr, Node},
    value::Value,
};

/// Tries a conversion, a pattern or a format string. `types` are those of all nodes, by their ID.
pub(super) fn fault(
    function: &Function,
    args: &[Node],
    types: &[Type],
    meter: &mut Meter,
) -> Option<Issue> {
    let (literal, values) = match (function.name, args) {
        ("bool" | "double" | "duration" | "int" | "timestamp" | "uint", [value]) => {
            (value, vec![value.literal()?.clone()])
        }
        ("matches" | "find" | "findAll", [_, pattern, ..]) => {
            (pattern, vec!["".into(), pattern.literal()?.clone()])
        }
        (
            "format",
            [
                template,
                Node {
                    expr: Expr::List(items),
                    ..
                },
            ],
        ) => {
            let text = template.literal()?.as_str()?;
            let count = items.len();
            let clauses = text.replace("%%", "").matches('%').count();
            if clauses != count {
                let message = format!(
                    "the format string has {clauses} clauses, but {count} arguments are supplied"
                );
                return Some(Issue {
                    offset: template.offset,
                    message,
                });
            }
            if let Some((item, _)) = items.iter().find(|(item, _)| {
                matches!(
                    types[item.id],
                    Type::Object(_) | Type::Opaque(_) | Type::Optional(_)
                )
            }) {
                let message = format!("a value of type {} cannot be formatted", types[item.id]);
                return Some(Issue {
                    offset: item.offset,
                    message,
                });
            }
            let samples = items.iter().map(|(item, _)| sample(&types[item.id]));
            (
                template,
                vec![text.into(), Value::list(samples.collect::<Option<_>>()?)],
            )
        }
        _ => return None,
    };
    let error = function
        .overloads
        .iter()
        .find_map(|own| (own.call)(&values, meter).err())?;
    Some(Issue {
        offset: literal.offset,
        message: format!("invalid {} argument: {error}", function.name),
    })
}

fn sample(of: &Type) -> Option<Value<'static>> {
    Some(match of {
        Type::Bool => true.into(),
        Type::Int => Value::Int(0),
        Type::Uint => Value::Uint(0),
        Type::Null => Value::Null,
        Type::Bytes => Value::Bytes([].into()),
        Type::Duration => Value::Duration(0),
        Type::Timestamp => Value::Timestamp(Default::default()),
        Type::List(_) => Value::list(Vec::new()),
        Type::Map(..) => Value::object("map", Vec::new()),

        Type::Double => Value::Double(0.0),
        // The clauses for doubles accept this string too.
        Type::String => "NaN".into(),
        _ => return None,
    })
}
