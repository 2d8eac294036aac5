//! YAML as Kubernetes reads it: version 1.1, in which `on` and `y` are booleans, and only the first
//! document.

use granit_parser::{Event, Parser, ScalarStyle};

use crate::limits::{
    MAX_BODY_BYTES, MAX_PATH_BYTES, MAX_PROBLEMS, MAX_VALUES, abridged, max_indented_bytes,
};
use crate::tree::{Kind, MAX_DEPTH, Measure, NodeId, Tree, quote};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// Converts the first document to JSON. Also returns the duplicate keys, which strict validation
/// rejects.
///
/// # Errors
/// A message that starts with `yaml: line N: ` if the text is not valid YAML, or has more than
/// 250,000 keys and values.
pub fn read(text: &str) -> Result<(Vec<u8>, Vec<String>), String> {
    let mut reader = Reader::default();
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|error| {
            format!(
                "yaml: line {}: {}",
                error.marker().line(),
                known(&error.info(), text)
            )
        })?;
        reader.line = span.start.line();
        if reader.take(event)? {
            break;
        }
        // Checked here, because parsing the rest would take far longer than in JSON.
        if reader.nodes - reader.aliased_nodes > MAX_VALUES {
            return Err(format!(
                "yaml: line {}: too many keys and values, limit is {MAX_VALUES}",
                reader.line
            ));
        }
    }
    if reader.out.is_empty() {
        reader.out.extend_from_slice(b"null");
    }
    Ok((reader.out, reader.twice))
}

/// Runs [`read`] on UTF-8, or on UTF-16 with a byte order mark. Unlike JSON, YAML with invalid
/// bytes is rejected.
pub(crate) fn read_bytes(bytes: &[u8]) -> Result<(Vec<u8>, Vec<String>), String> {
    let (unit, rest): (fn([u8; 2]) -> u16, _) = match bytes {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        _ => {
            let text = std::str::from_utf8(bytes);
            return read(text.map_err(|error| format!("yaml: {error}"))?);
        }
    };
    let pairs = rest.chunks_exact(2);
    let units: Vec<u16> = pairs.map(|pair| unit([pair[0], pair[1]])).collect();
    match String::from_utf16(&units) {
        Ok(text) if rest.len() % 2 == 0 => read(&text),
        _ => Err("yaml: invalid UTF-16".to_owned()),
    }
}

/// Replaces common parser errors with the messages that Kubernetes users are used to.
fn known<'a>(info: &'a str, text: &str) -> &'a str {
    if info.starts_with("unclosed bracket") {
        return match text.trim_end().ends_with(['[', ',', '{', ':']) {
            true => "did not find expected node content",
            false => "did not find expected ',' or ']'",
        };
    }
    if info.contains("tab") {
        return "found character that cannot start any token";
    }
    info
}

#[derive(Default)]
struct Reader {
    out: Vec<u8>,
    open: Vec<Open>,
    /// For each anchor, where its value is in `out`, which only grows, and its number of nodes.
    anchors: BTreeMap<usize, (Range<usize>, usize)>,
    /// Keys and values so far, with those that aliases stand for.
    nodes: usize,
    aliased_nodes: usize,
    aliased_bytes: usize,
    line: usize,
    twice: Vec<String>,
}

/// A sequence or mapping that has not ended.
struct Open {
    anchor: usize,
    start: usize,
    /// `Reader::nodes` before it.
    nodes_before: usize,
    count: usize,
    /// Keys so far; `None` for a sequence.
    keys: Option<BTreeSet<String>>,
}

/// The maximum size of the JSON that all aliases of a document may stand for.
const MAX_ALIASED_BYTES: usize = MAX_BODY_BYTES;
/// The largest share of a document's nodes that may come from aliases, as in Go.
const MAX_ALIASED_PERCENT: usize = 99;
/// The share is not limited in a document of up to this many nodes.
const SMALL_DOCUMENT_NODES: usize = 1000;
/// A written line is broken at the first space after this column.
const FOLD_COLUMNS: usize = 80;

impl Reader {
    /// Processes one event. Returns true at the end of the document.
    fn take(&mut self, event: Event<'_>) -> Result<bool, String> {
        match event {
            Event::Scalar(text, style, anchor, _) => {
                let start = self.begin();
                if self.is_key() {
                    // In YAML 1.1 `on` is a boolean, also as a key.
                    let mut plain = Vec::new();
                    if style == ScalarStyle::Plain {
                        resolve(&text, &mut plain);
                    }
                    match &plain[..] {
                        b"true" => self.key("true"),
                        b"false" => self.key("false"),
                        _ => self.key(&text),
                    }
                } else if style == ScalarStyle::Plain {
                    resolve(&text, &mut self.out);
                } else {
                    quote(&text, &mut self.out);
                }
                self.anchor(anchor, start, 1);
            }
            Event::SequenceStart(_, anchor, _) => self.open(anchor, b'[', None)?,
            Event::MappingStart(_, anchor, _) => self.open(anchor, b'{', Some(BTreeSet::new()))?,
            Event::SequenceEnd => self.close(b']'),
            Event::MappingEnd => self.close(b'}'),
            Event::Alias(anchor) => {
                let Some((value, nodes)) = self.anchors.get(&anchor).cloned() else {
                    return Err(format!("yaml: line {}: unknown anchor", self.line));
                };
                self.begin();
                self.count_alias(value.len(), nodes)?;
                self.out.extend_from_within(value);
            }
            Event::DocumentEnd => return Ok(true),
            _ => {}
        }
        Ok(false)
    }

    fn count_alias(&mut self, bytes: usize, nodes: usize) -> Result<(), String> {
        self.nodes += nodes;
        self.aliased_nodes += nodes;
        self.aliased_bytes += bytes;
        let is_mostly_aliased = self.nodes > SMALL_DOCUMENT_NODES
            && self.aliased_nodes * 100 > self.nodes * MAX_ALIASED_PERCENT;
        if is_mostly_aliased || self.aliased_bytes > MAX_ALIASED_BYTES {
            return Err(format!(
                "yaml: document contains excessive aliasing, limit is {MAX_ALIASED_PERCENT}% of the nodes and {MAX_ALIASED_BYTES} bytes"
            ));
        }
        Ok(())
    }

    fn is_key(&self) -> bool {
        self.open
            .last()
            .is_some_and(|open| open.keys.is_some() && open.count % 2 == 1)
    }

    /// Writes the separator before a key or value, and returns the offset at which that begins.
    fn begin(&mut self) -> usize {
        self.nodes += 1;
        if let Some(open) = self.open.last_mut() {
            let mapping = open.keys.is_some();
            if open.count > 0 {
                self.out.push(if mapping && open.count % 2 == 1 {
                    b':'
                } else {
                    b','
                });
            }
            open.count += 1;
        }
        self.out.len()
    }

    fn key(&mut self, text: &str) {
        let line = self.line;
        let keys = self.open.last_mut().and_then(|open| open.keys.as_mut());
        if keys.is_some_and(|keys| !keys.insert(text.to_owned())) && self.twice.len() < MAX_PROBLEMS
        {
            let text = abridged(text, MAX_PATH_BYTES);
            self.twice
                .push(format!("  line {line}: key {text:?} already set in map"));
        }
        quote(text, &mut self.out);
    }

    fn open(
        &mut self,
        anchor: usize,
        bracket: u8,
        keys: Option<BTreeSet<String>>,
    ) -> Result<(), String> {
        if self.open.len() >= MAX_DEPTH {
            return Err(format!("yaml: line {}: exceeded max depth", self.line));
        }
        let start = self.begin();
        if self.is_key() {
            return Err(format!("yaml: line {}: a key must be a scalar", self.line));
        }
        self.out.push(bracket);
        self.open.push(Open {
            anchor,
            start,
            nodes_before: self.nodes - 1,
            count: 0,
            keys,
        });
        Ok(())
    }

    fn close(&mut self, bracket: u8) {
        self.out.push(bracket);
        if let Some(open) = self.open.pop() {
            self.anchor(open.anchor, open.start, self.nodes - open.nodes_before);
        }
    }

    fn anchor(&mut self, anchor: usize, start: usize, nodes: usize) {
        if anchor > 0 {
            self.anchors.insert(anchor, (start..self.out.len(), nodes));
        }
    }
}

/// Resolves a plain scalar by the rules of YAML 1.1 and appends it as JSON.
fn resolve(text: &str, out: &mut Vec<u8>) {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => out.extend_from_slice(b"null"),
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "true" | "True" | "TRUE" => {
            out.extend_from_slice(b"true");
        }
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" | "false" | "False" | "FALSE" => {
            out.extend_from_slice(b"false");
        }
        _ => match number(text) {
            Some(number) => out.extend_from_slice(number.as_bytes()),
            None => quote(text, out),
        },
    }
}

fn number(text: &str) -> Option<String> {
    let plain = text.replace('_', "");
    let (sign, digits) = match plain.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", plain.strip_prefix('+').unwrap_or(&plain)),
    };
    if !digits.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        return None;
    }
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2)] {
        if let Some(digits) = digits.strip_prefix(prefix) {
            return u64::from_str_radix(digits, radix)
                .ok()
                .map(|number| format!("{sign}{number}"));
        }
    }
    if digits.len() > 1 && digits.bytes().all(|b| b.is_ascii_digit()) && digits.starts_with('0') {
        return u64::from_str_radix(digits, 8)
            .ok()
            .map(|number| format!("{sign}{number}"));
    }
    if let Ok(number) = digits.parse::<u64>() {
        return Some(format!("{sign}{number}"));
    }
    let number: f64 = digits.parse().ok()?;
    let written = serde_json::to_string(&number)
        .ok()
        .filter(|_| number.is_finite())?;
    Some(format!("{sign}{written}"))
}

/// Serializes a node as YAML: sorted keys, block style, lines folded after 80 columns.
///
/// A node that would consist mostly of indentation is written as JSON, which is YAML too.
pub fn write(tree: &Tree, at: NodeId) -> String {
    let json = tree.bytes_at(at);
    if indentation_bytes(tree, at) > max_indented_bytes(json.len()) {
        return format!("{}\n", String::from_utf8_lossy(&json));
    }
    let mut out = String::new();
    value(tree, at, 0, &mut out);
    if !out.ends_with('\n') {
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
                scalar(name, indent, out);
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
                if !out.ends_with('\n') {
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
        _ => out.push_str(&String::from_utf8_lossy(&tree.bytes_at(at))),
    }
}

fn has_fields(tree: &Tree, at: NodeId) -> bool {
    tree.raw(at).map_or(!tree.is_empty(at), |raw| raw != b"{}")
}

/// Returns whether YAML 1.1 could take the text for a date or a time.
fn is_timestamp(text: &str) -> bool {
    let date = text.get(..10).map(str::parse::<jiff::civil::Date>);
    matches!(date, Some(Ok(_))) && (text.len() == 10 || text.parse::<jiff::Timestamp>().is_ok())
}

fn scalar(text: &str, indent: usize, out: &mut String) {
    let mut resolved = Vec::new();
    resolve(text, &mut resolved);
    if resolved.first() != Some(&b'"')
        || is_timestamp(text)
        || text.contains(|c: char| c.is_control() && c != '\n')
    {
        let mut quoted = Vec::new();
        quote(text, &mut quoted);
        return out.push_str(&String::from_utf8_lossy(&quoted));
    }
    if text.contains('\n') {
        return literal(text, indent, out);
    }
    let special = text.starts_with(|c| "-?:,[]{}#&*!|>'\"%@` ".contains(c)) && !is_plain_dash(text);
    if special || text.ends_with([' ', ':']) || text.contains(": ") || text.contains(" #") {
        fold(&format!("'{}'", text.replace('\'', "''")), indent, out);
    } else {
        fold(text, indent, out);
    }
}

/// Returns whether the text has the form `-x`, `?x` or `:x`, which needs no quotes.
fn is_plain_dash(text: &str) -> bool {
    let mut letters = text.chars();
    matches!(letters.next(), Some('-' | '?' | ':'))
        && letters.next().is_some_and(|c| c != ' ')
        && text != "---"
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
