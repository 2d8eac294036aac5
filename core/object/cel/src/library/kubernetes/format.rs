//! Named formats of strings.
//!
//! Source: `k8s.io/apiserver/pkg/cel/library/format.go`.

use super::{Called, Meter, Overloads, entry, url};
use crate::{
    formats::{
        is_base64, is_date, is_date_time, is_uri, is_uuid,
        name::{self, Faults},
    },
    value::Value,
};

#[derive(Clone, Copy, Debug)]
struct Format {
    name: &'static str,
    /// The length of the regular expression that Kubernetes charges for.
    pattern_length: u64,
    faults: fn(&str) -> Faults,
}

opaque!(Format, "kubernetes.NamedFormat");

impl PartialEq for Format {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

/// Defines the formats, and the function `format.NAME` for each.
macro_rules! formats {
    ($(($name:literal, $length:literal, $faults:expr),)*) => {
        const FORMATS: &[Format] = &[$(Format { name: $name, pattern_length: $length, faults: $faults }),*];
        pub(super) const FUNCTIONS: &[Overloads] = &[
            $(entry(concat!("format.", $name), " -> kubernetes.NamedFormat", |_, _| Ok(find($name))),)*
            entry("format.named", "string -> optional_type(kubernetes.NamedFormat)", named),
            entry("validate", ".kubernetes.NamedFormat, string -> optional_type(list(string))", validate),
        ];
    };
}

formats![
    ("dns1123Label", 30, name::label),
    ("dns1123Subdomain", 60, name::subdomain),
    ("dns1035Label", 30, name::label_1035),
    ("qualifiedName", 60, name::qualified),
    ("dns1123LabelPrefix", 30, |text| name::label(&completed(
        text
    ))),
    ("dns1123SubdomainPrefix", 60, |text| name::subdomain(
        &completed(text)
    )),
    ("dns1035LabelPrefix", 30, |text| name::label_1035(
        &completed(text)
    )),
    ("labelValue", 40, name::label_value),
    ("uri", 1103, |text| unless(is_uri(text), &url::fault(text))),
    ("uuid", 70, |text| unless(
        is_uuid(text),
        "does not match the UUID format"
    )),
    ("byte", 84, |text| unless(is_base64(text), "invalid base64")),
    ("date", 71, |text| unless(is_date(text), "invalid date")),
    ("datetime", 71, |text| unless(
        is_date_time(text),
        "invalid datetime"
    )),
];

fn find(name: &str) -> Option<Value<'static>> {
    FORMATS
        .iter()
        .find(|format| format.name == name)
        .copied()
        .map(Value::opaque)
}

fn named<'a>(args: &[Value<'a>], _: &mut Meter) -> Called<'a> {
    Ok(args
        .first()
        .and_then(Value::as_str)
        .map(|name| Value::optional(find(name))))
}

fn validate<'a>(args: &[Value<'a>], meter: &mut Meter) -> Called<'a> {
    let [format, Value::String(text)] = args else {
        return Ok(None);
    };
    let Some(format) = format.downcast::<Format>() else {
        return Ok(None);
    };
    meter.charge((1 + args[1].size()).div_ceil(10) * format.pattern_length.div_ceil(4))?;
    let faults = Vec::from_iter((format.faults)(text).into_iter().map(Value::from));
    Ok(Some(Value::optional(
        (!faults.is_empty()).then(|| Value::list(faults)),
    )))
}

/// Replaces the final dash of a prefix with a letter. Kubernetes drops the byte before it too.
fn completed(prefix: &str) -> String {
    match prefix.as_bytes() {
        [start @ .., _, b'-'] => String::from_utf8_lossy(start).into_owned() + "a",
        _ => prefix.to_owned(),
    }
}

fn unless(is_valid: bool, fault: &str) -> Faults {
    Faults::from_iter((!is_valid).then(|| fault.to_owned()))
}
