//! The general JSON parser: one pass, without recursion.

use super::compact::{self, Mode};
use super::{Form, Key, NONE, Node, NodeId, Source, Tree, hash, measure, scan, text};
use crate::limit_values::{MAX_PATH_BYTES, MAX_PROBLEMS, abridged};
use std::{borrow::Cow, collections::BTreeMap, fmt};

/// The maximum nesting depth of arrays and objects.
pub const MAX_DEPTH: usize = 500;
/// Earlier releases stored up to [`MAX_DEPTH`] levels, and as many again inside `fieldsV1`.
pub(super) const MAX_STORED_DEPTH: usize = 2 * MAX_DEPTH + 24;
/// The largest text of a tree.
pub(super) const MAX_TEXT_BYTES: usize = 0x0fff_ffff;

/// A JSON syntax error, with the message of Go's `encoding/json`, which clients expect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SyntaxError {
    /// The description of the error.
    pub message: String,
    /// The number of bytes read before the error was detected.
    pub offset: usize,
}

impl fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for SyntaxError {}

pub(super) fn document(text: &[u8], max_depth: usize) -> Result<Tree, SyntaxError> {
    let text = text::to_utf8(text);
    let mut tree = Tree::over(&text);
    // Go's encoder ends a document with a line break.
    let trimmed = text.strip_suffix('\n').unwrap_or(&text);
    match compact::parse(&mut tree, trimmed, 0, Mode::Document) {
        Some(depth) => tree.source.depth = depth,
        None => tree.source = Parser::new(text.as_bytes(), 0, max_depth, &mut tree).finish()?,
    }
    tree.source.irregular |= trimmed.len() < text.len() || matches!(text, Cow::Owned(_));
    Ok(tree)
}

/// Parses `json` into unlinked nodes of the tree, and returns their root.
pub(super) fn fragment(tree: &mut Tree, json: &str, mode: Mode) -> Result<NodeId, SyntaxError> {
    let (nodes, added) = (tree.nodes.len(), tree.added.len());
    let base = tree.append(json) as usize;
    if compact::parse(tree, json, base, mode).is_none() {
        let mut parser = Parser::new(json.as_bytes(), base, MAX_DEPTH, tree);
        parser.fragment = true;
        if let Err(error) = parser.finish() {
            tree.nodes.truncate(nodes);
            tree.added.truncate(added);
            return Err(error);
        }
    }
    Ok(NodeId(nodes as u32))
}

struct Parser<'a> {
    s: &'a [u8],
    i: usize,
    /// Address of `s` in the tree.
    base: usize,
    max_depth: usize,
    tree: &'a mut Tree,
    open: Vec<Open>,
    /// Hashes of the names in all open objects.
    hashes: Vec<u32>,
    fragment: bool,
    /// Counts the places where the text is not what the tree would write.
    irregularities: usize,
    source: Source,
    /// The object that will be kept as text.
    raw: Option<u32>,
}

struct Open {
    node: u32,
    last: u32,
    hashes: usize,
    object: bool,
    /// `Parser::irregularities` before it.
    irregularities: usize,
}

pub(super) const FIELDS_V1: u32 = hash(b"fieldsV1");
pub(super) const MANAGED_FIELDS: u32 = hash(b"managedFields");

impl<'a> Parser<'a> {
    fn new(s: &'a [u8], base: usize, max_depth: usize, tree: &'a mut Tree) -> Self {
        Self {
            s,
            i: 0,
            base,
            max_depth,
            tree,
            open: Vec::with_capacity(8),
            hashes: Vec::with_capacity(32),
            fragment: false,
            irregularities: 0,
            source: Source::default(),
            raw: None,
        }
    }

    fn finish(mut self) -> Result<Source, SyntaxError> {
        let done = self.run();
        self.tree.invalidated = NONE;
        self.tree.had_wide_number |= self.source.number_out_of_range;
        done.map(|()| Source {
            irregular: self.irregularities > 0,
            ..self.source
        })
    }

    fn run(&mut self) -> Result<(), SyntaxError> {
        if self.base + self.s.len() > MAX_TEXT_BYTES {
            return self.fail("document too large");
        }
        let mut key = Key::default();
        'value: loop {
            if self.value(key)? {
                key = match self.open.last() {
                    Some(o) if o.object => self.key()?,
                    _ => Key::default(),
                };
                continue 'value;
            }
            loop {
                self.space();
                let Some(open) = self.open.last() else {
                    break 'value;
                };
                let object = open.object;
                match (self.s.get(self.i), object) {
                    (Some(b','), _) => {
                        self.i += 1;
                        key = if object { self.key()? } else { Key::default() };
                        continue 'value;
                    }
                    (Some(b'}'), true) | (Some(b']'), false) => {
                        self.i += 1;
                        self.close();
                    }
                    (_, true) => return self.unexpected("after object key:value pair"),
                    (_, false) => return self.unexpected("after array element"),
                }
            }
        }
        match self.s.get(self.i) {
            None => Ok(()),
            Some(_) => self.unexpected("after top-level value"),
        }
    }

    /// Reads a value. Returns true if it only opened a non-empty array or object.
    fn value(&mut self, key: Key) -> Result<bool, SyntaxError> {
        self.space();
        let id = self.tree.nodes.len() as u32;
        let Some(&first) = self.s.get(self.i) else {
            return self.unexpected("");
        };
        let start = self.i;
        let (form, a, b) = match first {
            b'"' => self.string_value()?,
            b'{' => (Form::Object, self.address(start), 0),
            b'[' => (Form::Array, self.address(start), 0),
            b'-' | b'0'..=b'9' => self.number_value()?,
            b't' => (self.literal("true", Form::True)?, 0, 0),
            b'f' => (self.literal("false", Form::False)?, 0, 0),
            b'n' => (self.literal("null", Form::Null)?, 0, 0),
            _ => return self.unexpected("looking for beginning of value"),
        };
        let mut node = Node::new(form, a, b).with_key(key);
        if let Some(open) = self.open.last_mut() {
            node.parent = open.node;
            match open.last {
                NONE => self.tree.nodes[open.node as usize].first = id,
                last => self.tree.nodes[last as usize].next = id,
            }
            open.last = id;
        }
        if !node.is_container() {
            self.tree.nodes.push(node);
            return Ok(false);
        }
        self.tree.nodes.push(node);
        if self.open.len() >= self.max_depth {
            return self.fail("exceeded max depth");
        }
        self.source.depth = self.source.depth.max(self.open.len() + 1);
        if self.raw.is_none() && form == Form::Object && self.is_fields(key) {
            self.raw = Some(id);
        }
        self.open.push(Open {
            node: id,
            last: NONE,
            hashes: self.hashes.len(),
            object: form == Form::Object,
            irregularities: self.irregularities,
        });
        self.i += 1;
        self.space();
        let end = if form == Form::Object { b'}' } else { b']' };
        if self.s.get(self.i) == Some(&end) {
            self.i += 1;
            self.close();
            return Ok(false);
        }
        Ok(true)
    }

    fn address(&self, offset: usize) -> u32 {
        (self.base + offset) as u32
    }

    /// Reads a string, and rewrites it if its escapes are not the canonical ones.
    fn string_value(&mut self) -> Result<(Form, u32, u32), SyntaxError> {
        let start = self.i + 1;
        let before = self.irregularities;
        let escaped = self.string()?;
        let written = &self.s[start..self.i - 1];
        if self.irregularities == before {
            let form = if escaped { Form::Escaped } else { Form::Plain };
            return Ok((form, self.address(start), written.len() as u32));
        }
        let node = self.tree.new_string(&text::unescape(written));
        Ok((node.form, node.start, node.len))
    }

    fn number_value(&mut self) -> Result<(Form, u32, u32), SyntaxError> {
        let mut start = self.i;
        self.number()?;
        // Go reads `-0` as an integer, serde_json as a float.
        if &self.s[start..self.i] == b"-0" {
            start += 1;
            self.irregularities += 1;
        }
        self.source.number_out_of_range |= !measure::is_in_range(&self.s[start..self.i]);
        Ok((Form::Number, self.address(start), (self.i - start) as u32))
    }

    /// Returns whether this is the key of `managedFields[*].fieldsV1`.
    fn is_fields(&self, key: Key) -> bool {
        let n = self.open.len();
        key.hash == FIELDS_V1
            && n >= 2
            && !self.open[n - 2].object
            && (self.tree.nodes[self.open[n - 2].node as usize].hash == MANAGED_FIELDS
                || self.fragment && n == 2)
    }

    fn close(&mut self) {
        let Some(open) = self.open.pop() else { return };
        self.tree.nodes[open.node as usize].last = open.last;
        if open.object {
            if any_twice(&self.hashes[open.hashes..]) {
                self.drop_duplicates(&open);
            }
            self.hashes.truncate(open.hashes);
        }
        let end = self.address(self.i);
        let is_compact = self.irregularities == open.irregularities;
        let node = &mut self.tree.nodes[open.node as usize];
        if is_compact {
            node.len = end - node.start;
        }
        if self.raw.take_if(|raw| *raw == open.node).is_some() {
            let mut raw = Node::new(Form::Raw, node.start, node.len);
            if !is_compact {
                let canonical = self.tree.string_at(NodeId(open.node));
                raw = self.tree.new_text(Form::Raw, &canonical);
            }
            self.tree.nodes.truncate(open.node as usize + 1);
            self.tree.nodes[open.node as usize].set_value(raw);
        }
    }

    /// Keeps the last of the fields that share a name.
    #[cold]
    fn drop_duplicates(&mut self, open: &Open) {
        let object = NodeId(open.node);
        let tree = &*self.tree;
        let room = MAX_PROBLEMS.saturating_sub(tree.duplicates.len());
        // The last field of each name, and whether it had a predecessor.
        let mut seen: BTreeMap<&str, (NodeId, bool)> = BTreeMap::new();
        let (mut dropped, mut reported) = (Vec::new(), Vec::new());
        for (name, at) in tree.fields(object) {
            let (last, repeated) = seen.entry(name).or_insert((at, false));
            if *last == at {
                continue;
            }
            dropped.push((std::mem::replace(last, at), at));
            if !std::mem::replace(repeated, true) && reported.len() < room {
                reported.push((tree.node(at).key, self.path_to(object, name)));
            }
        }
        self.irregularities += dropped.len();
        self.tree.unlink_all(
            object,
            dropped.iter().map(|(earlier, _)| *earlier).collect(),
        );
        if self.raw.is_none() && !self.fragment {
            dropped.truncate(MAX_PROBLEMS - self.tree.shadowed.len());
            self.tree.shadowed.append(&mut dropped);
        }
        for (offset, path) in reported {
            self.tree.duplicate_offsets.push(offset);
            self.tree.duplicates.push(path);
        }
    }

    /// Returns the path of a field of the object that has just ended.
    fn path_to(&self, object: NodeId, name: &str) -> String {
        let mut path = String::new();
        let push_name = |path: &mut String, name: &str| {
            path.push_str(if path.is_empty() { "" } else { "." });
            path.push_str(name);
        };
        for (level, parent) in self.open.iter().enumerate() {
            let child = self.open.get(level + 1).map_or(object, |o| NodeId(o.node));
            if parent.object {
                push_name(&mut path, self.tree.key(child));
            } else {
                // The open item is the last one.
                path += &format!("[{}]", self.tree.len(NodeId(parent.node)) - 1);
            }
        }
        push_name(&mut path, name);
        abridged(&path, MAX_PATH_BYTES).into_owned()
    }

    /// Reads `"name":`.
    fn key(&mut self) -> Result<Key, SyntaxError> {
        self.space();
        if self.s.get(self.i) != Some(&b'"') {
            return self.unexpected("looking for beginning of object key string");
        }
        let start = self.i + 1;
        let escaped = self.string()?;
        let raw = &self.s[start..self.i - 1];
        let key = if escaped {
            self.tree.new_key(&text::unescape(raw))
        } else {
            Key {
                start: (self.base + start) as u32,
                len: raw.len() as u32,
                hash: hash(raw),
            }
        };
        self.hashes.push(key.hash);
        self.space();
        if self.s.get(self.i) != Some(&b':') {
            return self.unexpected("after object key");
        }
        self.i += 1;
        Ok(key)
    }

    fn space(&mut self) {
        let start = self.i;
        while let Some(b' ' | b'\t' | b'\r' | b'\n') = self.s.get(self.i) {
            self.i += 1;
        }
        self.irregularities += self.i - start;
    }

    /// Skips a string, quotes included; true if it has escapes.
    fn string(&mut self) -> Result<bool, SyntaxError> {
        self.i += 1;
        let mut escaped = false;
        loop {
            self.i = scan::plain_end(self.s, self.i);
            match self.s.get(self.i) {
                Some(b'"') => {
                    self.i += 1;
                    return Ok(escaped);
                }
                Some(b'\\') => {
                    escaped = true;
                    self.i += 1;
                    match self.s.get(self.i) {
                        Some(b'n' | b'r' | b't' | b'\\' | b'"') => self.i += 1,
                        Some(b'b' | b'f' | b'/') => {
                            self.i += 1;
                            self.irregularities += 1;
                        }
                        Some(b'u') => {
                            self.i += 1;
                            for _ in 0..4 {
                                match self.s.get(self.i) {
                                    Some(d) if d.is_ascii_hexdigit() => self.i += 1,
                                    _ => {
                                        return self
                                            .unexpected("in \\u hexadecimal character escape");
                                    }
                                }
                            }
                            let digits = &self.s[self.i - 4..self.i];
                            self.irregularities += usize::from(!text::is_canonical_unit(digits));
                        }
                        _ => return self.unexpected("in string escape code"),
                    }
                }
                _ => return self.unexpected("in string literal"),
            }
        }
    }

    fn number(&mut self) -> Result<(), SyntaxError> {
        if self.s[self.i] == b'-' {
            self.i += 1;
        }
        match self.s.get(self.i) {
            Some(b'0') => self.i += 1,
            Some(b'1'..=b'9') => self.digits(),
            _ => return self.unexpected("in numeric literal"),
        }
        if self.s.get(self.i) == Some(&b'.') {
            self.i += 1;
            if !matches!(self.s.get(self.i), Some(b'0'..=b'9')) {
                return self.unexpected("after decimal point in numeric literal");
            }
            self.digits();
        }
        if let Some(b'e' | b'E') = self.s.get(self.i) {
            self.i += 1;
            if let Some(b'+' | b'-') = self.s.get(self.i) {
                self.i += 1;
            }
            if !matches!(self.s.get(self.i), Some(b'0'..=b'9')) {
                return self.unexpected("in exponent of numeric literal");
            }
            self.digits();
        }
        Ok(())
    }

    fn digits(&mut self) {
        while let Some(b'0'..=b'9') = self.s.get(self.i) {
            self.i += 1;
        }
    }

    fn literal(&mut self, word: &str, form: Form) -> Result<Form, SyntaxError> {
        for c in word.chars() {
            if self.s.get(self.i) != Some(&(c as u8)) {
                return self.unexpected(&format!("in literal {word} (expecting '{c}')"));
            }
            self.i += 1;
        }
        Ok(form)
    }

    #[cold]
    fn unexpected<T>(&self, context: &str) -> Result<T, SyntaxError> {
        match self.s.get(self.i) {
            None => self.fail("unexpected end of JSON input"),
            Some(&b) => {
                let shown = match b {
                    b'\'' => r"\'".to_owned(),
                    b'\n' => r"\n".to_owned(),
                    b'\r' => r"\r".to_owned(),
                    b'\t' => r"\t".to_owned(),
                    b'\\' => r"\\".to_owned(),
                    0..0x20 | 0x7f => format!("\\x{b:02x}"),
                    b => char::from(b).to_string(),
                };
                self.fail(&format!("invalid character '{shown}' {context}"))
            }
        }
    }

    fn fail<T>(&self, message: &str) -> Result<T, SyntaxError> {
        Err(SyntaxError {
            message: message.to_owned(),
            offset: self.i,
        })
    }
}

pub(super) fn any_twice(hashes: &[u32]) -> bool {
    if hashes.len() <= 24 {
        return (1..hashes.len()).any(|i| hashes[..i].contains(&hashes[i]));
    }
    let mut sorted = hashes.to_vec();
    sorted.sort_unstable();
    sorted.windows(2).any(|w| w[0] == w[1])
}
