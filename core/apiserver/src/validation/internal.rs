//! Formats values as Go's internal types, absent fields included, for the Kubernetes messages that
//! print them. Clients compare these messages, and the diff of two specs in one shows users which
//! field is immutable.

use super::field::Field;
use crate::{status::BadValue, tree::Kind};
use std::{collections::BTreeMap, sync::LazyLock};

/// A field's Go name, JSON name and shape. The head of `internal.txt` lists the shapes.
type GoField = (&'static str, &'static str, &'static str);

static TYPES: LazyLock<BTreeMap<&str, Vec<GoField>>> = LazyLock::new(|| {
    let mut types = BTreeMap::new();
    let mut fields: &mut Vec<GoField> = &mut Vec::new();
    for line in include_str!("internal.txt").lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["#", ..] => {}
            [name] => fields = types.entry(name).or_default(),
            [go, json, shape] => fields.push((go, json, shape)),
            _ => {}
        }
    }
    types
});

/// JSON whose fields have an order.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Text(String),
    List(Vec<Value>),
    Map(Vec<(String, Value)>),
}

fn null() -> Value {
    Value::Text("null".into())
}

/// Returns a field's value as the Go type `go_type`, such as `core.PodSpec`.
pub(super) fn value(target: &Field<'_>, go_type: &str) -> Value {
    struct_value(target, target, go_type)
}

/// Formats a field's value on one line.
pub(super) fn show(target: &Field<'_>, go_type: &str) -> BadValue {
    value(target, go_type).shown()
}

/// Returns a map, which Go writes in the order of its keys; an absent one as `null`.
pub(super) fn map(target: &Field<'_>) -> BadValue {
    field_value(target, target, "M").shown()
}

fn struct_value(target: &Field<'_>, parent: &Field<'_>, go_type: &str) -> Value {
    let mut out = Vec::new();
    for (go, json, shape) in TYPES.get(go_type).into_iter().flatten() {
        if *shape == "m" {
            // Metadata is embedded, and prints only the fields that are set.
            let metadata = target.get(json);
            let fields = metadata.entries().filter(|(_, v)| !v.is_empty());
            out.extend(fields.map(|(k, v)| {
                (
                    k.to_owned(),
                    json_value(&v, k == "labels" || k == "annotations"),
                )
            }));
            continue;
        }
        // In the public API, the host namespace fields are in the pod's spec itself.
        let is_in_pod_spec = go_type == "core.PodSecurityContext"
            && [
                "hostNetwork",
                "hostPID",
                "hostIPC",
                "shareProcessNamespace",
                "hostUsers",
            ]
            .contains(json);
        let field = if is_in_pod_spec {
            parent.get(json)
        } else {
            target.get(json)
        };
        out.push(((*go).to_owned(), field_value(&field, target, shape)));
    }
    Value::Map(out)
}

fn field_value(field: &Field<'_>, parent: &Field<'_>, shape: &str) -> Value {
    let text = |text: &str| Value::Text(text.to_owned());
    match (shape.split_at(1), field.exists()) {
        (("p" | "l" | "r" | "M" | "R", _), false) => null(),
        (("v", go_type), _) | (("p", go_type), true) => struct_value(field, parent, go_type),
        (("l", go_type), true) => Value::List(
            field
                .items()
                .map(|item| struct_value(&item, parent, go_type))
                .collect(),
        ),
        (("s", _), false) => text("\"\""),
        (("n", _), false) => text("0"),
        (("b", _), false) => text("false"),
        (("q", _), false) => text("\"0\""),
        ((kind, _), true) => json_value(field, kind == "M"),
        _ => null(),
    }
}

/// Returns a value as clients see it. Go sorts maps.
fn json_value(target: &Field<'_>, sorted: bool) -> Value {
    match target.kind() {
        Some(Kind::Array) => Value::List(target.items().map(|i| json_value(&i, sorted)).collect()),
        Some(Kind::Object) => {
            let fields = target
                .entries()
                .map(|(k, v)| (k.to_owned(), json_value(&v, sorted)));
            let mut fields: Vec<_> = fields.collect();
            if sorted {
                fields.sort_by(|a, b| a.0.cmp(&b.0));
            }
            Value::Map(fields)
        }
        _ => Value::Text(target.json()),
    }
}

impl Value {
    /// Returns the value in one line.
    pub(super) fn shown(&self) -> BadValue {
        let mut out = String::new();
        self.line(&mut out);
        BadValue::plain(out)
    }

    /// Returns the field of a struct.
    pub(super) fn field(&mut self, name: &str) -> Option<&mut Self> {
        match self {
            Self::Map(fields) => fields.iter_mut().find(|(k, _)| k == name).map(|(_, v)| v),
            _ => None,
        }
    }

    /// Gives a field the value that it has in `other`.
    pub(super) fn copy(&mut self, name: &str, other: &mut Self) {
        if let (Some(own), Some(other)) = (self.field(name), other.field(name)) {
            own.clone_from(other);
        }
    }

    /// Clears the value of a field.
    pub(super) fn clear(&mut self, name: &str) {
        if let Some(field) = self.field(name) {
            *field = null();
        }
    }

    /// Returns the items of a field that is a list.
    pub(super) fn items_of(&mut self, name: &str) -> &mut [Self] {
        match self.field(name) {
            Some(Self::List(items)) => items,
            _ => &mut [],
        }
    }

    fn line(&self, out: &mut String) {
        let mut first = true;
        let mut comma = |out: &mut String| {
            if !std::mem::take(&mut first) {
                out.push(',');
            }
        };
        match self {
            Self::Text(text) => out.push_str(text),
            Self::List(items) => {
                out.push('[');
                for item in items {
                    comma(out);
                    item.line(out);
                }
                out.push(']');
            }
            Self::Map(fields) => {
                out.push('{');
                for (name, value) in fields {
                    comma(out);
                    out.push_str(&format!("\"{name}\":"));
                    value.line(out);
                }
                out.push('}');
            }
        }
    }

    /// Appends its lines, as Go's `MarshalIndent` does with one space a level.
    fn lines(&self, level: usize, start: String, end: &str, out: &mut Vec<String>) {
        let indent = " ".repeat(level);
        let last = |i: usize, count: usize| if i + 1 == count { "" } else { "," };
        match self {
            Self::List(items) if !items.is_empty() => {
                out.push(format!("{start}["));
                for (i, item) in items.iter().enumerate() {
                    item.lines(level + 1, format!("{indent} "), last(i, items.len()), out);
                }
                out.push(format!("{indent}]{end}"));
            }
            Self::Map(fields) if !fields.is_empty() => {
                out.push(format!("{start}{{"));
                for (i, (name, value)) in fields.iter().enumerate() {
                    let start = format!("{indent} \"{name}\": ");
                    value.lines(level + 1, start, last(i, fields.len()), out);
                }
                out.push(format!("{indent}}}{end}"));
            }
            other => {
                let mut text = start;
                other.line(&mut text);
                out.push(text + end);
            }
        }
    }
}

/// Returns a unified diff with three lines of context.
pub(super) fn difference(old: &Value, new: &Value) -> String {
    let text = |value: &Value| {
        let mut out = Vec::new();
        value.lines(0, String::new(), "", &mut out);
        out
    };
    unified(&text(old), &text(new))
}

/// Returns the pairs of unchanged lines, in order: a longest common subsequence.
fn common_lines(old: &[String], new: &[String]) -> Vec<(usize, usize)> {
    let head = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let rest = (old.len() - head).min(new.len() - head);
    let tail = (1..=rest)
        .take_while(|i| old[old.len() - i] == new[new.len() - i])
        .count();
    let (a, b) = (&old[head..old.len() - tail], &new[head..new.len() - tail]);
    let mut pairs: Vec<(usize, usize)> = (0..head).map(|i| (i, i)).collect();
    // Beyond a million cells everything between head and tail counts as changed.
    if a.len() * b.len() <= 1_000_000 {
        let width = b.len() + 1;
        let mut longest = vec![0u32; (a.len() + 1) * width];
        for i in (0..a.len()).rev() {
            for j in (0..b.len()).rev() {
                longest[i * width + j] = match a[i] == b[j] {
                    true => longest[(i + 1) * width + j + 1] + 1,
                    false => longest[(i + 1) * width + j].max(longest[i * width + j + 1]),
                };
            }
        }
        let (mut i, mut j) = (0, 0);
        while i < a.len() && j < b.len() {
            if a[i] == b[j] {
                pairs.push((head + i, head + j));
                (i, j) = (i + 1, j + 1);
            } else if longest[(i + 1) * width + j] >= longest[i * width + j + 1] {
                i += 1;
            } else {
                j += 1;
            }
        }
    }
    pairs.extend((1..=tail).rev().map(|i| (old.len() - i, new.len() - i)));
    pairs
}

fn unified(old: &[String], new: &[String]) -> String {
    const CONTEXT_LINES: usize = 3;
    // Each line with its sign, and its index in the old and in the new text.
    let mut all: Vec<(char, &str, usize, usize)> = Vec::new();
    let (mut i, mut j) = (0, 0);
    let end = (old.len(), new.len());
    for (a, b) in common_lines(old, new).into_iter().chain([end]) {
        while i < a {
            all.push(('-', &old[i], i, j));
            i += 1;
        }
        while j < b {
            all.push(('+', &new[j], i, j));
            j += 1;
        }
        if (a, b) != end {
            all.push((' ', &old[a], i, j));
            (i, j) = (i + 1, j + 1);
        }
    }
    let changes: Vec<usize> = (0..all.len()).filter(|i| all[*i].0 != ' ').collect();
    let mut out = String::new();
    let mut rest = &changes[..];
    while let Some(first) = rest.first() {
        let close = |pair: &[usize]| pair[1] - pair[0] <= 2 * CONTEXT_LINES + 1;
        let count = rest.windows(2).take_while(|pair| close(pair)).count() + 1;
        let last = rest[count - 1];
        rest = &rest[count..];
        let hunk =
            &all[first.saturating_sub(CONTEXT_LINES)..(last + CONTEXT_LINES + 1).min(all.len())];
        let range = |start: usize, without: char| {
            let len = hunk.iter().filter(|l| l.0 != without).count();
            match len {
                1 => format!("{}", start + 1),
                0 => format!("{start},0"),
                _ => format!("{},{len}", start + 1),
            }
        };
        let (before, after) = (range(hunk[0].2, '+'), range(hunk[0].3, '-'));
        out.push_str(&format!("@@ -{before} +{after} @@\n"));
        for (sign, line, ..) in hunk {
            out.push_str(&format!("{sign}{line}\n"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::Tree;

    #[test]
    fn diff_has_context_lines() {
        let claim = |mode: &str| {
            let text = format!(
                r#"{{"accessModes":["{mode}"],"resources":{{"requests":{{"storage":"1Gi"}}}}}}"#
            );
            let tree = Tree::parse(text.into()).unwrap();
            value(&Field::root(&tree), "core.PersistentVolumeClaimSpec")
        };
        assert_eq!(
            difference(&claim("ReadWriteOnce"), &claim("ReadWriteMany")),
            "@@ -1,6 +1,6 @@\n {\n  \"AccessModes\": [\n-  \"ReadWriteOnce\"\n+  \"ReadWriteMany\"\n  ],\n  \"Selector\": null,\n  \"Resources\": {\n"
        );
    }

    #[test]
    fn distant_changes_get_separate_hunks() {
        let lines = |text: &str| text.chars().map(String::from).collect::<Vec<_>>();
        assert_eq!(
            unified(&lines("abcdefghijklm"), &lines("xbcdefghijklmn")),
            "@@ -1,4 +1,4 @@\n-a\n+x\n b\n c\n d\n@@ -11,3 +11,4 @@\n k\n l\n m\n+n\n"
        );
        assert_eq!(unified(&lines("ab"), &lines("ab")), "");
    }
}
