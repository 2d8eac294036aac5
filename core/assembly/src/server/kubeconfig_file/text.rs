//! The text of a kubeconfig. A change keeps the other lines, with their comments and their order.

use luthier_object::{
    tree::Tree,
    wire::{read_manifests, to_yaml},
};
use serde_json::{Map, Value, json};
use std::{collections::BTreeSet, fmt::Display, io, ops::Range};

const MAX_VALUES: usize = 2_000_000;

/// The top-level fields of a kubeconfig.
pub(super) type Fields = Map<String, Value>;

pub(super) fn parse(text: &str) -> io::Result<Fields> {
    let mut documents = read_manifests(text, MAX_VALUES).map_err(invalid)?;
    match documents.pop() {
        None => Ok(Fields::new()),
        Some(Value::Object(fields)) if documents.is_empty() => Ok(fields),
        Some(_) => Err(invalid("expected one YAML or JSON mapping")),
    }
}

pub(super) fn invalid(why: impl Display) -> io::Error {
    let text = format!("not a valid kubeconfig ({why}): correct it, or move it away");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Returns `source`, which has the fields `old`, with the fields `new`.
pub(super) fn render(source: &str, old: &Fields, new: &Fields) -> io::Result<String> {
    if source.trim_start().starts_with('{') {
        return Ok(serde_json::to_string_pretty(new)? + "\n");
    }

    let mut lines = Vec::from_iter(source.lines().map(str::to_owned));
    for key in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        if old.get(key) != new.get(key) {
            change_field(&mut lines, key, old.get(key), new.get(key))?;
        }
    }
    let newline = if source.contains("\r\n") {
        "\r\n"
    } else {
        "\n"
    };
    let edited = lines.join(newline) + newline;

    // The edit knows only the usual layout. Any other is written anew, as kubectl would write it.
    if parse(&edited).is_ok_and(|found| found == *new) {
        Ok(edited)
    } else {
        Ok(yaml_lines(&json!(new), "")?.join("\n") + "\n")
    }
}

fn change_field(
    lines: &mut Vec<String>,
    key: &str,
    old: Option<&Value>,
    new: Option<&Value>,
) -> io::Result<()> {
    let label = format!("{key}:");
    let field = match lines.iter().rposition(|line| line.starts_with(&label)) {
        Some(start) => block(lines, start, |line| line.starts_with([' ', '-'])),
        None => lines.len()..lines.len(),
    };

    let items = items_in(lines, field.clone());
    let replacement = match (old, new) {
        (Some(Value::Array(old)), Some(Value::Array(new)))
            if !old.is_empty() && !new.is_empty() && items.len() == old.len() =>
        {
            return change_items(lines, &items, old, new);
        }
        (_, Some(value)) => yaml_lines(&json!({ key: value }), "")?,
        (_, None) => Vec::new(),
    };
    lines.splice(field, replacement);
    Ok(())
}

/// Edits a list of named entries. `items` has the lines of each one in `old`.
fn change_items(
    lines: &mut Vec<String>,
    items: &[Range<usize>],
    old: &[Value],
    new: &[Value],
) -> io::Result<()> {
    let indent = " ".repeat(indent_of(&lines[items[0].start]));
    let mut wanted = new.iter().peekable();
    let mut edits = Vec::new();
    for (item, entry) in items.iter().zip(old) {
        match wanted.next_if(|next| next["name"] == entry["name"]) {
            Some(next) if next == entry => {}
            Some(next) => edits.push((item.clone(), yaml_lines(&json!([next]), &indent)?)),
            None => edits.push((item.clone(), Vec::new())),
        }
    }
    let end = items[items.len() - 1].end;
    for added in wanted {
        edits.push((end..end, yaml_lines(&json!([added]), &indent)?));
    }

    // From the end, so that the earlier positions stay valid.
    for (range, replacement) in edits.into_iter().rev() {
        lines.splice(range, replacement);
    }
    Ok(())
}

/// Returns the lines of each item of a list in block style.
fn items_in(lines: &[String], field: Range<usize>) -> Vec<Range<usize>> {
    let mut items: Vec<Range<usize>> = Vec::new();
    for index in field {
        let is_nested = items.last().is_some_and(|item| item.contains(&index));
        if !is_nested && lines[index].trim_start().starts_with('-') {
            let indent = indent_of(&lines[index]);
            items.push(block(lines, index, |line| indent_of(line) > indent));
        }
    }
    items
}

/// Returns the line `start` and those that continue it, without the comments after them.
fn block(lines: &[String], start: usize, continues: impl Fn(&str) -> bool) -> Range<usize> {
    let mut end = start + 1;
    for (index, line) in lines.iter().enumerate().skip(start + 1) {
        if line.trim().is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        if !continues(line) {
            break;
        }
        end = index + 1;
    }
    start..end
}

fn indent_of(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

fn yaml_lines(value: &Value, indent: &str) -> io::Result<Vec<String>> {
    let tree = Tree::parse(value.to_string().into()).map_err(invalid)?;
    let text = to_yaml(&tree, tree.root());
    Ok(text.lines().map(|line| format!("{indent}{line}")).collect())
}
