//! Reads the signatures of functions, whose notation `library::Overloads` describes.

use crate::declaration::Type;

/// The number of type parameters that a signature can have: `A` and `B`.
pub(super) const PARAMETERS: usize = 2;

/// Returns the argument types and the result type of each method, or of each function. Their type
/// parameters are numbered from `first`, anew for each signature.
pub(super) fn read(
    signatures: &'static str,
    is_method: bool,
    first: usize,
) -> Vec<(Vec<Type>, Type)> {
    let mut all = Vec::new();
    for text in signatures.split(';').map(str::trim) {
        let (choices, text) = text
            .strip_prefix('{')
            .and_then(|rest| rest.split_once('}'))
            .unwrap_or(("", text));
        let Some((arguments, result)) = text
            .trim()
            .split_once("->")
            .filter(|(start, _)| start.starts_with('.') == is_method)
        else {
            continue;
        };
        for choice in choices.split('|') {
            let first = first + all.len() * PARAMETERS;
            let arguments = list(arguments.trim_start_matches('.'), choice, first);
            all.push((arguments, named(result, choice, first)));
        }
    }
    all
}

fn list(text: &'static str, choice: &'static str, first: usize) -> Vec<Type> {
    let mut depth = 0;
    let parts = text.split(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        c == ',' && depth == 0
    });
    parts
        .filter(|part| !part.trim().is_empty())
        .map(|part| named(part, choice, first))
        .collect()
}

fn named(text: &'static str, choice: &'static str, first: usize) -> Type {
    let text = text.trim();
    let (name, inner) = text
        .strip_suffix(')')
        .and_then(|rest| rest.split_once('('))
        .unwrap_or((text, ""));
    match (name, &list(inner, choice, first)[..]) {
        ("list", [items]) => Type::list(items.clone()),
        ("map", [keys, values]) => Type::map(keys.clone(), values.clone()),
        ("optional_type", [value]) => Type::Optional(value.clone().into()),
        ("T", _) => named(choice, "", first),
        ("A", _) => Type::Parameter(first),
        ("B", _) => Type::Parameter(first + 1),
        _ => simple(name).unwrap_or(Type::Opaque(name)),
    }
}

pub(super) fn simple(name: &str) -> Option<Type> {
    Some(match name {
        "dyn" => Type::Dyn,
        "null" | "null_type" => Type::Null,
        "bool" => Type::Bool,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "double" => Type::Double,
        "string" => Type::String,
        "bytes" => Type::Bytes,
        "duration" => Type::Duration,
        "timestamp" => Type::Timestamp,
        "type" => Type::Meta,
        _ => return None,
    })
}
