//! Writes YAML that readers of version 1.1 and 1.2 take for the same value.

use super::{is_allowed, scalar::Scalar};
use crate::limits::max_indented_bytes;
use crate::tree::{Kind, Measure, NodeId, Tree, escape_into};

/// A written line is broken at the first space after this column.
const FOLD_COLUMNS: usize = 80;
/// The longest key without a `?`. Readers look ahead 1,024 characters for the colon.
const MAX_SIMPLE_KEY_BYTES: usize = 128;

/// Serializes a node as YAML: sorted keys, block style, lines folded after 80 columns.
///
/// A node that would consist mostly of indentation is written as JSON, which is YAML too.
pub fn write(tree: &Tree, at: NodeId) -> String {
    let json = tree.string_at(at);
    if indentation_bytes(tree, at) > max_indented_bytes(json.len()) {
        return escape_special(&json) + "\n";
    }
    let mut out = String::new();
    value(tree, at, 0, &mut out);
    if !has_fields(tree, at) {
        out.push('\n');
    }
    out
}

/// Estimates the spaces with which the lines of a node begin in block style.
fn indentation_bytes(tree: &Tree, at: NodeId) -> usize {
    let of_node = |(at, level): (NodeId, usize)| {
        let indent = 2 * level;
        if let Some(raw) = tree.raw(at) {
            let lines = raw.iter().filter(|b| matches!(**b, b':' | b',')).count();
            return lines * (indent + 2 * Measure::of(raw).depth);
        }
        let breaks = |text: &str| {
            let folds = text.len() / FOLD_COLUMNS.saturating_sub(indent).max(1);
            text.matches('\n').count() + text.matches(' ').take(folds).count()
        };
        indent * (1 + breaks(tree.key(at)) + breaks(&tree.str(at).unwrap_or_default()))
    };
    tree.descendants(at).map(of_node).sum()
}

fn value(tree: &Tree, at: NodeId, indent: usize, out: &mut String) {
    let pad = " ".repeat(indent);
    match tree.kind(at) {
        Kind::Object if !tree.is_empty(at) => {
            let mut fields: Vec<_> = tree.fields(at).collect();
            fields.sort_unstable_by_key(|(name, _)| *name);
            for (i, (name, child)) in fields.into_iter().enumerate() {
                if i > 0 {
                    out.push_str(&pad);
                }
                let key = inline(name);
                if key.len() > MAX_SIMPLE_KEY_BYTES {
                    out.extend(["? ", &key, "\n", &pad]);
                } else {
                    out.push_str(&key);
                }
                out.push(':');
                match tree.kind(child) {
                    Kind::Object | Kind::Raw if has_fields(tree, child) => {
                        out.push('\n');
                        out.push_str(&pad);
                        out.push_str("  ");
                        value(tree, child, indent + 2, out);
                    }
                    Kind::Array if !tree.is_empty(child) => {
                        out.push('\n');
                        out.push_str(&pad);
                        value(tree, child, indent, out);
                    }
                    _ => {
                        out.push(' ');
                        value(tree, child, indent + 2, out);
                        out.push('\n');
                    }
                }
            }
        }
        Kind::Array if !tree.is_empty(at) => {
            for (i, child) in tree.items(at).enumerate() {
                if i > 0 {
                    out.push_str(&pad);
                }
                out.push_str("- ");
                value(tree, child, indent + 2, out);
                if !has_fields(tree, child) {
                    out.push('\n');
                }
            }
        }
        Kind::String => scalar(&tree.str(at).unwrap_or_default(), indent, out),
        Kind::Raw => {
            let text = tree.raw(at).unwrap_or_default().to_vec();
            if let Ok(inner) = Tree::parse_stored(text.into()) {
                value(&inner, inner.root(), indent, out);
            }
        }
        _ => tree.push_json(at, out),
    }
}

fn has_fields(tree: &Tree, at: NodeId) -> bool {
    tree.raw(at).map_or(!tree.is_empty(at), |raw| raw != b"{}")
}

/// Returns whether YAML 1.1 could take the text for a timestamp or a number in base 60.
fn is_time(text: &str) -> bool {
    let only = |others: &str| {
        text.chars()
            .all(|c| c.is_ascii_digit() || others.contains(c))
    };
    let is_date = text.as_bytes().get(4) == Some(&b'-') && only("-:.+TtZ ");
    let is_base_60 = text.contains(':') && text.matches('.').count() < 2 && only(":._+-");
    (is_date || is_base_60) && text.starts_with(|c| matches!(c, '0'..='9' | '+' | '-'))
}

/// Returns whether a character is forbidden, or a line break in only one version of YAML.
fn is_special(c: char) -> bool {
    !is_allowed(c)
        || matches!(
            c,
            '\t' | '\r' | '\u{85}' | '\u{2028}' | '\u{2029}' | '\u{feff}'
        )
}

fn escape_special(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        if is_special(c) {
            out += &format!("\\u{:04X}", u32::from(c));
        } else {
            out.push(c);
        }
    }
    out
}

fn scalar(text: &str, indent: usize, out: &mut String) {
    let has_trailing_space = || text.ends_with(' ') || text.contains(" \n");
    if text.contains('\n')
        && indent > 0
        && !text.trim().is_empty()
        && !text.contains(is_special)
        && !has_trailing_space()
    {
        return literal(text, indent, out);
    }
    match inline(text) {
        quoted if quoted.starts_with('"') => out.push_str(&quoted),
        line => fold(&line, indent.max(2), out),
    }
}

/// Returns a string on one line, with the least quoting that preserves it.
fn inline(text: &str) -> String {
    if Scalar::typed(text).is_some()
        || text == "="
        || is_time(text)
        || text.contains(|c| c == '\n' || is_special(c))
    {
        let mut json = String::new();
        escape_into(text, &mut json);
        return format!("\"{}\"", escape_special(&json));
    }
    let has_indicator =
        text.starts_with(|c| "-?:,[]{}#&*!|>'\"%@` ".contains(c)) && !is_plain_dash(text);
    if has_indicator
        || text.starts_with("...")
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #")
    {
        format!("'{}'", text.replace('\'', "''"))
    } else {
        text.to_owned()
    }
}

/// Returns whether the text has the form `-x`, `?x` or `:x`, which needs no quotes.
fn is_plain_dash(text: &str) -> bool {
    let mut letters = text.chars();
    matches!(letters.next(), Some('-' | '?' | ':'))
        && letters.next().is_some_and(|c| c != ' ')
        && !text.starts_with("---")
}

/// Breaks a line at a space after its 80th column.
fn fold(text: &str, indent: usize, out: &mut String) {
    let mut column = out.chars().rev().take_while(|c| *c != '\n').count();
    let letters: Vec<char> = text.chars().collect();
    for (i, letter) in letters.iter().enumerate() {
        let alone =
            i > 0 && letters[i - 1] != ' ' && letters.get(i + 1).is_some_and(|next| *next != ' ');
        if *letter == ' ' && column > FOLD_COLUMNS && alone {
            out.push('\n');
            out.push_str(&" ".repeat(indent));
            column = indent;
        } else {
            out.push(*letter);
            column += 1;
        }
    }
}

fn literal(text: &str, indent: usize, out: &mut String) {
    let end = match text.len() - text.trim_end_matches('\n').len() {
        0 => "-",
        1 => "",
        _ => "+",
    };
    out.push('|');
    if text.starts_with([' ', '\n']) {
        out.push('2');
    }
    out.push_str(end);
    let body = text.strip_suffix('\n').unwrap_or(text);
    for line in body.split('\n') {
        out.push('\n');
        if !line.is_empty() {
            out.push_str(&" ".repeat(indent.max(2)));
            out.push_str(line);
        }
    }
}
