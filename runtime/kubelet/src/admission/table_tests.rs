//! Tests that compare the table of pod fields with the API schema and with its page in `docs/`.

use super::{
    fields::ROWS,
    table::{Row, Support, TABLE, When},
};
use k8s_openapi::{api::core::v1::PodSpec, schemars::SchemaGenerator};
use serde_json::{Map, Value};
use std::{collections::BTreeSet, fmt::Write, fs};

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/pod-fields.md"
);
const MARKER: &str = "<!-- Generated from runtime/kubelet/src/admission/table.rs. -->\n";

/// Returns the name and the fields of the object type that a field has, or is a list of.
fn object_type<'a>(
    definitions: &'a Map<String, Value>,
    field: &'a Value,
) -> Option<(&'a str, &'a Map<String, Value>)> {
    let reference = field.get("items").unwrap_or(field).get("$ref")?.as_str()?;
    let definition = &definitions[reference.rsplit('/').next()?];
    let fields = definition.get("properties")?.as_object()?;
    Some((reference.rsplit('.').next()?, fields))
}

#[test]
fn table_has_a_row_for_each_field_of_the_schema_and_for_no_other() {
    let mut generator = SchemaGenerator::default();
    let root = generator.subschema_for::<PodSpec>().to_value();
    let definitions = generator.definitions();
    let mut pending = vec![object_type(definitions, &root).unwrap()];
    let mut reached = BTreeSet::from(["annotations"]);
    while let Some((type_name, fields)) = pending.pop() {
        if !reached.insert(type_name) {
            continue;
        }
        let rows = ROWS
            .get(type_name)
            .unwrap_or_else(|| panic!("no rows for {type_name}"));
        let in_schema: BTreeSet<_> = fields.keys().map(String::as_str).collect();
        let in_table: BTreeSet<_> = rows.keys().copied().collect();
        assert_eq!(in_table, in_schema, "the fields of {type_name}");
        for (field, schema) in fields {
            let general: Vec<_> = rows[&**field].iter().filter(|r| r.1 == When::Set).collect();
            let [Row(_, _, support, _)] = general[..] else {
                panic!("{type_name}.{field} needs exactly one row for any value");
            };
            match (*support, object_type(definitions, schema)) {
                (Support::Fields(name), Some(inner)) if name == inner.0 => pending.push(inner),
                (
                    Support::Elsewhere | Support::Refused | Support::Warned | Support::NeedsDra,
                    _,
                ) => {}
                (Support::Implemented | Support::Needs(_), None) => {}
                (_, inner) => {
                    let inner = inner.map(|(name, _)| name);
                    panic!("{type_name}.{field} is {support:?}, and its type is {inner:?}");
                }
            }
        }
    }
    assert_eq!(reached, ROWS.keys().copied().collect(), "the types");
}

fn render() -> String {
    let code = |words: &str| format!("`{}`", words.replace(' ', "`, `"));
    let mut text = "\n| Type | Fields | Support | Note |\n|---|---|---|---|\n".to_owned();
    for section in TABLE {
        for (index, Row(fields, when, support, note)) in section.rows.iter().enumerate() {
            let types = if index == 0 { section.types } else { "" }.replace(' ', ", ");
            let when = match when {
                When::Set => String::new(),
                When::Is(value) => format!(" = `{value}`"),
                When::IsNot(value) => format!(" other than `{value}`"),
                When::HasPrefix(prefix) => format!(" with `{prefix}*`"),
                When::Has(key) => format!(" with `{key}`"),
            };
            let support = match support {
                Support::Implemented => "implemented".to_owned(),
                Support::Fields(name) => format!("see {name}"),
                Support::Needs(feature) => format!("needs `{feature:?}`"),
                Support::Elsewhere => "elsewhere".to_owned(),
                Support::NeedsDra => "implemented; **warned** on a simulated node".to_owned(),
                Support::Warned => "**warned**".to_owned(),
                Support::Refused => "**refused**".to_owned(),
            };
            let fields = code(fields);
            writeln!(text, "| {types} | {fields}{when} | {support} | {note} |").unwrap();
        }
    }
    text
}

#[test]
fn page_of_pod_fields_shows_the_table() {
    let page = fs::read_to_string(PAGE).unwrap();
    let (introduction, shown) = page.split_once(MARKER).unwrap();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return fs::write(PAGE, format!("{introduction}{MARKER}{}", render())).unwrap();
    }
    assert!(
        shown == render(),
        "docs/reference/pod-fields.md is out of date: run this test with UPDATE_DOCS=1"
    );
}
