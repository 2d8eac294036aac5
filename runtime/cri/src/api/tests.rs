//! Compares the declarations of `api.rs` with upstream's field numbers and wire types.

use std::collections::BTreeSet;

/// The message, name, number and wire type of a field, with the names of this crate.
type Field = (&'static str, &'static str, u32, &'static str);

/// Reads the fields of the `messages!` blocks, each of which is `number name: Type [encoding],`.
fn declared_fields() -> BTreeSet<Field> {
    let mut fields = BTreeSet::new();
    let mut message = "";
    for line in include_str!("../api.rs").lines().map(str::trim) {
        if let Some(name) = line.strip_suffix(" {") {
            message = name;
        } else if line.starts_with(|first: char| first.is_ascii_digit()) {
            let (number, rest) = line.split_once(' ').unwrap();
            let (name, rest) = rest.split_once(':').unwrap();
            let (_, encoding) = rest.split_once('[').unwrap();
            fields.insert((message, name, number.parse().unwrap(), wire_type(encoding)));
        }
    }
    fields
}

/// Translates prost's attributes into the table's notation.
fn wire_type(encoding: &str) -> &'static str {
    let kind = encoding.split([',', ' ', ']']).next().unwrap();
    match (kind, encoding.contains("repeated")) {
        ("bool" | "int32" | "int64" | "uint32" | "uint64", false) => "varint",
        ("bool" | "int32" | "int64" | "uint32" | "uint64", true) => "varint*",
        ("string" | "bytes" | "message", false) => "len",
        ("string" | "bytes" | "message", true) | ("btree_map", _) => "len*",
        _ => panic!("the table has no notation for {kind}"),
    }
}

fn upstream_fields() -> BTreeSet<Field> {
    let mut fields = BTreeSet::new();
    let mut message = "";
    let table = include_str!("upstream_fields.txt");
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<_> = line.split_whitespace().collect();
        match words[..] {
            [name] | [_, "as", name] => message = name,
            [number, wire, name] | [number, wire, _, "as", name] => {
                fields.insert((message, name, number.parse().unwrap(), wire));
            }
            _ => panic!("expected a message or a field: {line}"),
        }
    }
    fields
}

#[test]
fn declared_fields_have_the_numbers_and_wire_types_of_upstream() {
    let declared = declared_fields();
    let upstream = upstream_fields();
    assert!(!declared.is_empty());

    let only_declared: Vec<_> = declared.difference(&upstream).collect();
    let only_upstream: Vec<_> = upstream.difference(&declared).collect();
    assert!(
        only_declared.is_empty() && only_upstream.is_empty(),
        "only in api.rs: {only_declared:?}\nonly in upstream_fields.txt: {only_upstream:?}"
    );
}
