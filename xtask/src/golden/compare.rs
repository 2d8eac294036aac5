//! Normalizes responses and compares them with the recorded ones, by the rules in the README of the
//! recordings.

use super::{
    digest,
    http::Response,
    placeholders::{Binding, Diff},
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// A recorded response.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Expected {
    pub(crate) status: u16,
    #[serde(default)]
    pub(crate) headers: Map<String, Value>,
    #[serde(default)]
    pub(crate) body: Value,
}

/// The comparison rules of one step.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Rules {
    pub(crate) digest: Option<String>,
    pub(crate) ignore: Vec<String>,
    pub(crate) unordered: Vec<String>,
    pub(crate) ignore_body: bool,
}

/// The comparison rules for all steps of a scenario.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Mode {
    /// Whether `managedFields` are compared.
    pub(crate) managed: bool,
    /// Whether the texts of errors and warnings are ignored.
    pub(crate) lenient: bool,
}

const HEADERS: [&str; 6] = [
    "content-type",
    "warning",
    "allow",
    "www-authenticate",
    "retry-after",
    "location",
];

pub(crate) fn response(
    want: &Expected,
    got: &Response,
    binding: &mut Binding,
    location: &str,
    rules: &Rules,
    mode: Mode,
) -> Result<(), Diff> {
    let mut body = body(got);
    if got.status != want.status {
        let got = format!("{} {}", got.status, short(&body));
        return Err(Diff::new(format!("{location}.status"), want.status, got));
    }
    for name in HEADERS {
        let absent = json!("(absent)");
        let (want, got) = (want.headers.get(name), header(got, name));
        if name == "warning" && mode.lenient {
            if want.is_some() != got.is_some() {
                let (want, got) = (
                    want.cloned().unwrap_or(absent.clone()),
                    got.unwrap_or(absent),
                );
                return Err(Diff::new(format!("{location}.headers.warning"), want, got));
            }
        } else if want.is_some() || got.is_some() {
            let location = format!("{location}.headers.{name}");
            binding.compare(
                want.unwrap_or(&absent),
                &got.unwrap_or(absent.clone()),
                &location,
            )?;
        }
    }
    if let Some(digest) = &rules.digest {
        body = digest::of(digest, body);
    }
    if rules.ignore_body {
        return Ok(());
    }
    let [want, body] = [&want.body, &body].map(|v| {
        let mut v = canonical(v, mode.managed);
        for path in &rules.ignore {
            drop_path(&mut v, &path.split('.').collect::<Vec<_>>());
        }
        for path in &rules.unordered {
            sort_path(&mut v, &path.split('.').collect::<Vec<_>>());
        }
        if mode.lenient { strip_messages(v) } else { v }
    });
    let location = format!("{location}.body");
    let mut bound = binding.clone();
    if let Err(diff) = bound.compare(&want, &body, &location) {
        let (Some(want), Some(body)) = (unordered(&want), unordered(&body)) else {
            return Err(diff);
        };
        bound = binding.clone();
        bound.compare(&want, &body, &location).map_err(|_| diff)?;
    }
    *binding = bound;
    Ok(())
}

pub(crate) fn short(v: &Value) -> String {
    let text = v.as_str().map_or_else(|| text(v), str::to_owned);
    match text.char_indices().nth(400) {
        Some((end, _)) => format!("{}...({})", &text[..end], text.chars().count()),
        None => text,
    }
}

fn header(got: &Response, name: &str) -> Option<Value> {
    let mut values: Vec<_> = got.headers(name).collect();
    // Kubernetes enforces these restrictions, so its records have no such warning.
    values.retain(|value| name != "warning" || !value.contains("is stored but not enforced"));
    let first = *values.first()?;
    Some(match name {
        "warning" => {
            values.sort_unstable();
            json!(values)
        }
        "content-type" => json!(
            first
                .split(';')
                .map(str::trim)
                .collect::<Vec<_>>()
                .join(";")
        ),
        _ => json!(first),
    })
}

fn body(got: &Response) -> Value {
    if got.body.is_empty() {
        return Value::Null;
    }
    let kind = got.headers("content-type").next().unwrap_or("");
    let kind = kind.split(';').next().unwrap_or("").trim();
    if kind.contains("protobuf")
        && let Some(message) = got.body.strip_prefix(b"k8s\0")
    {
        let meta = field(message, 1).unwrap_or_default();
        let text = |n| String::from_utf8_lossy(field(meta, n).unwrap_or_default()).into_owned();
        return json!({"$protobuf": {"apiVersion": text(1), "kind": text(2)}});
    }
    if kind.ends_with("json")
        && let Ok(v) = serde_json::from_slice(&got.body)
    {
        return v;
    }
    match std::str::from_utf8(&got.body) {
        Ok(text) => json!(text),
        Err(_) => json!({"$bytes": got.body.len()}),
    }
}

/// Returns a length-delimited field of a protobuf message. If it is repeated, the last one counts.
fn field(mut b: &[u8], number: u64) -> Option<&[u8]> {
    fn varint(b: &mut &[u8]) -> Option<u64> {
        let (mut n, mut shift) = (0, 0);
        loop {
            let (first, rest) = b.split_first()?;
            *b = rest;
            n |= u64::from(first & 127).checked_shl(shift)?;
            shift += 7;
            if first & 128 == 0 {
                return Some(n);
            }
        }
    }
    let mut found = None;
    while let Some(tag) = varint(&mut b) {
        let n = varint(&mut b)?;
        match tag & 7 {
            0 => {}
            2 => {
                let value = b.get(..usize::try_from(n).ok()?)?;
                b = &b[value.len()..];
                if tag >> 3 == number {
                    found = Some(value);
                }
            }
            _ => break,
        }
    }
    found
}

/// Normalizes a body for comparison. Drops or sorts `managedFields`, drops other scenarios' API
/// groups from lists of all groups, and drops what the recorded build adds to upstream's responses.
pub(crate) fn canonical(v: &Value, managed: bool) -> Value {
    let foreign = |g: &Value, at: &str| {
        g.pointer(at)
            .and_then(Value::as_str)
            .is_some_and(|n| n.ends_with(".example.com"))
    };
    match v {
        Value::Object(o) => {
            let kind = o.get("kind").and_then(Value::as_str);
            // The requester of a certificate is the client's identity, which differs between runs.
            let request = o.contains_key("signerName") && o.contains_key("request");
            let mut out = Map::new();
            for (k, x) in o {
                if request && matches!(&k[..], "username" | "uid" | "groups" | "extra") {
                    continue;
                }
                let x = match (&k[..], x) {
                    ("managedFields", Value::Array(_)) if !managed => continue,
                    ("managedFields", Value::Array(entries)) => {
                        let mut entries = entries.clone();
                        entries.sort_by_key(|e| {
                            let part =
                                |k| e.get(k).and_then(Value::as_str).unwrap_or("").to_owned();
                            let fields = text(e.get("fieldsV1").unwrap_or(&Value::Null));
                            (
                                part("operation"),
                                part("manager"),
                                part("apiVersion"),
                                part("subresource"),
                                fields,
                            )
                        });
                        Value::Array(entries)
                    }
                    ("groups", Value::Array(a)) if kind == Some("APIGroupList") => {
                        a.iter().filter(|g| !foreign(g, "/name")).cloned().collect()
                    }
                    ("items", Value::Array(a)) if kind == Some("APIGroupDiscoveryList") => a
                        .iter()
                        .filter(|g| !foreign(g, "/metadata/name"))
                        .cloned()
                        .collect(),
                    (_, x) => x.clone(),
                };
                out.insert(k.clone(), canonical(&x, managed));
            }
            Value::Object(out)
        }
        Value::Array(a) => {
            let added = |x: &&Value| {
                x.pointer("/configMap/name") != Some(&json!("openshift-service-ca.crt"))
            };
            a.iter()
                .filter(added)
                .map(|x| canonical(x, managed))
                .collect()
        }
        v => v.clone(),
    }
}

fn drop_path(v: &mut Value, path: &[&str]) {
    match (v, path.split_first()) {
        (Value::Array(a), Some((&"*", rest))) => a.iter_mut().for_each(|x| drop_path(x, rest)),
        (Value::Object(o), Some((last, []))) => drop(o.remove(*last)),
        (Value::Object(o), Some((first, rest))) => {
            if let Some(inner) = o.get_mut(*first) {
                drop_path(inner, rest);
            }
        }
        _ => {}
    }
}

/// Sorts the list at `path` by the JSON text of its items. `*` in a path selects every item of a
/// list.
fn sort_path(v: &mut Value, path: &[&str]) {
    match (v, path.split_first()) {
        (Value::Array(a), None) => a.sort_by_key(text),
        (Value::Array(a), Some((&"*", rest))) => a.iter_mut().for_each(|x| sort_path(x, rest)),
        (Value::Object(o), Some((first, rest))) => {
            if let Some(inner) = o.get_mut(*first) {
                sort_path(inner, rest);
            }
        }
        _ => {}
    }
}

fn causes(status: &mut Map<String, Value>) -> Option<&mut Vec<Value>> {
    status.get_mut("details")?.get_mut("causes")?.as_array_mut()
}

/// Reduces a Status to its code, its reason, and the field and reason of each cause.
pub(crate) fn strip_messages(v: Value) -> Value {
    let Value::Object(mut o) = v else { return v };
    if o.get("kind") == Some(&json!("Status")) && o.get("apiVersion") == Some(&json!("v1")) {
        o.remove("message");
        if let Some(causes) = causes(&mut o) {
            for cause in causes.iter_mut().filter_map(Value::as_object_mut) {
                cause.remove("message");
            }
            causes.sort_by_key(text);
        }
    }
    Value::Object(o)
}

/// Normalizes a Status with several errors, whose causes and message parts may be in any order.
fn unordered(v: &Value) -> Option<Value> {
    let mut o = v.as_object()?.clone();
    if o.get("kind")? != "Status" {
        return None;
    }
    let message = o
        .get("message")?
        .as_str()?
        .replace(", ", "\0")
        .replace(": ", "\0");
    let mut parts: Vec<_> = message.split(['\0', '[', ']']).collect();
    parts.sort_unstable();
    o.insert("message".to_owned(), json!(parts.join(" ")));
    if let Some(causes) = causes(&mut o) {
        causes.sort_by_key(text);
    }
    Some(Value::Object(o))
}

/// Encodes ASCII-only JSON with a space after each `,` and `:`. The recorded lists were sorted by
/// this form.
pub(crate) fn text(v: &Value) -> String {
    write(v, ", ", ": ")
}

/// Encodes JSON without spaces, for request bodies.
pub(crate) fn compact_json(v: &Value) -> String {
    write(v, ",", ":")
}

fn write(v: &Value, comma: &str, colon: &str) -> String {
    let list = |parts: Vec<String>| parts.join(comma);
    match v {
        Value::Array(a) => format!(
            "[{}]",
            list(a.iter().map(|x| write(x, comma, colon)).collect())
        ),
        Value::Object(o) => {
            let mut keys: Vec<_> = o.iter().collect();
            keys.sort_by_key(|(k, _)| *k);
            let pair = |(k, x): (&String, &Value)| {
                format!("{}{colon}{}", quote(k), write(x, comma, colon))
            };
            format!("{{{}}}", list(keys.into_iter().map(pair).collect()))
        }
        Value::String(s) => quote(s),
        v => v.to_string(),
    }
}

fn quote(s: &str) -> String {
    let mut out = String::new();
    for c in Value::from(s).to_string().chars() {
        if c.is_ascii() {
            out.push(c);
        } else {
            let mut units = [0; 2];
            for unit in c.encode_utf16(&mut units) {
                out.push_str(&format!("\\u{unit:04x}"));
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_causes_match_in_any_order() {
        let status = |message: &str, causes: [&str; 2]| {
            let causes = causes.map(|c| json!({"message": c}));
            json!({"kind": "Status", "message": message, "details": {"causes": causes}})
        };
        let one = status("invalid: [a: no, b: no]", ["a", "b"]);
        let other = status("invalid: [b: no, a: no]", ["b", "a"]);
        assert_eq!(unordered(&one), unordered(&other));
        assert_ne!(
            unordered(&one),
            unordered(&status("invalid: [b: no, c: no]", ["b", "a"]))
        );
        assert_eq!(unordered(&json!({"kind": "Pod"})), None);
    }

    #[test]
    fn requests_are_ascii_without_spaces() {
        assert_eq!(
            compact_json(&json!({"b": [1, "ü😀\n"], "a": null})),
            r#"{"a":null,"b":[1,"\u00fc\ud83d\ude00\n"]}"#
        );
    }

    #[test]
    fn the_envelope_of_a_protobuf_object_is_read() {
        let envelope = [&b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod"[..], b"\x12\x00"].concat();
        let received = Response::new(
            200,
            vec![("Content-Type", "application/vnd.kubernetes.protobuf")],
            envelope,
        );
        assert_eq!(
            body(&received),
            json!({"$protobuf": {"apiVersion": "v1", "kind": "Pod"}})
        );
    }
}
