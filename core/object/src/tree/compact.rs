//! The fast path of the parser, for JSON as a tree would write it.
//!
//! It reports no errors. At white space, a duplicate key or anything else unusual it gives up, and
//! the general parser starts again.

use super::parse::{FIELDS_V1, MANAGED_FIELDS, any_twice};
use super::{Form, Key, NONE, Node, NodeId, Tree, hash, scan, text};

/// The deepest recursion.
const MAX_DEPTH: usize = 64;
/// The levels around a `fieldsV1`: the object, `metadata`, `managedFields` and its entry.
const ENTRY_DEPTH: usize = 4;
/// A number with this many digits and no exponent fits an `f64`.
const MAX_DIGITS: usize = 100;
const METADATA: u32 = hash(b"metadata");

/// The origin of a text.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Mode {
    Document,
    /// A value for an existing tree, which may be a list of `managedFields`.
    Fragment,
    /// A normalized object that a tree has written.
    Canonical,
    /// A list of `managedFields` that this crate has written.
    Entries,
}

/// Appends the nodes of `text`, whose address in the tree is `base`, and returns its depth. On
/// failure the tree is unchanged.
pub(super) fn parse(tree: &mut Tree, text: &str, base: usize, mode: Mode) -> Option<usize> {
    let (nodes, added) = (tree.nodes.len(), tree.added.len());
    let mut parser = Parser {
        tree,
        text: text.as_bytes(),
        base: base as u32,
        mode,
        deepest: 0,
    };
    if base + text.len() <= super::parse::MAX_TEXT_BYTES
        && parser.value(0, Key::default(), NONE, 0) == Some(text.len())
    {
        return Some(parser.deepest);
    }
    tree.nodes.truncate(nodes);
    tree.added.truncate(added);
    None
}

/// Its methods take the offset of a token, and return the offset after it.
struct Parser<'a> {
    tree: &'a mut Tree,
    text: &'a [u8],
    base: u32,
    mode: Mode,
    deepest: usize,
}

impl Parser<'_> {
    #[inline(always)]
    fn value(&mut self, at: usize, key: Key, parent: u32, depth: usize) -> Option<usize> {
        let text = self.text;
        let (form, start, len, end) = match *text.get(at)? {
            b'"' => {
                let (form, end) = string(text, at + 1)?;
                (form, at + 1, end - at - 1, end + 1)
            }
            b'{' => (Form::Object, at, 0, at),
            b'[' => (Form::Array, at, 0, at),
            b't' if text[at..].starts_with(b"true") => (Form::True, at, 0, at + 4),
            b'f' if text[at..].starts_with(b"false") => (Form::False, at, 0, at + 5),
            b'n' if text[at..].starts_with(b"null") => (Form::Null, at, 0, at + 4),
            _ => {
                let end = number(text, at)?;
                (Form::Number, at, end - at, end)
            }
        };
        let node = Node::new(form, self.base + start as u32, len as u32).with_key(key);
        self.tree.nodes.push(Node { parent, ..node });
        match form {
            Form::Object if key.hash == FIELDS_V1 => self.fields_v1(at, parent, depth),
            Form::Object | Form::Array => self.container(at, depth + 1),
            _ => Some(end),
        }
    }

    /// Reads the children of the last node.
    fn container(&mut self, start: usize, depth: usize) -> Option<usize> {
        if depth > MAX_DEPTH {
            return None;
        }
        self.deepest = self.deepest.max(depth);
        let text = self.text;
        let id = self.tree.nodes.len() as u32 - 1;
        let closing = if text[start] == b'{' { b'}' } else { b']' };
        let mut at = start + 1;
        let mut last = NONE;
        // One bit for each key. Only keys that share a bit can be duplicates.
        let (mut seen, mut shared) = (0u64, 0u64);
        while last != NONE || *text.get(at)? != closing {
            let mut key = Key::default();
            if closing == b'}' {
                (key, at) = self.key(at)?;
                shared |= seen & 1 << (key.hash % 64);
                seen |= 1 << (key.hash % 64);
            }
            last = self.tree.nodes.len() as u32;
            at = self.value(at, key, id, depth)?;
            if *text.get(at)? != b',' {
                break;
            }
            at += 1;
            self.tree.nodes[last as usize].next = self.tree.nodes.len() as u32;
        }
        let node = &mut self.tree.nodes[id as usize];
        node.len = (at + 1 - start) as u32;
        if last != NONE {
            (node.first, node.last) = (id + 1, last);
        }
        let is_unique =
            shared == 0 || self.mode == Mode::Canonical || !self.repeats_a_hash(id, shared);
        (text[at] == closing && is_unique).then_some(at + 1)
    }

    #[inline(always)]
    fn key(&mut self, at: usize) -> Option<(Key, usize)> {
        let text = self.text;
        let (form, end) = string(text, at + 1)?;
        if text[at] != b'"' || *text.get(end + 1)? != b':' {
            return None;
        }
        let name = &text[at + 1..end];
        let key = match form {
            Form::Plain => Key {
                start: self.base + at as u32 + 1,
                len: name.len() as u32,
                hash: hash(name),
            },
            _ => self.tree.new_key(&text::unescape(name)),
        };
        Some((key, end + 2))
    }

    #[inline(never)]
    fn repeats_a_hash(&self, object: u32, shared: u64) -> bool {
        let hashes = self
            .tree
            .members(NodeId(object))
            .map(|at| self.tree.key_hash(at));
        any_twice(&Vec::from_iter(
            hashes.filter(|hash| shared & 1 << (hash % 64) != 0),
        ))
    }

    /// Reads an object with the key `fieldsV1`, as text if it is in an entry of `managedFields`.
    #[inline(never)]
    fn fields_v1(&mut self, start: usize, entry: u32, depth: usize) -> Option<usize> {
        let nodes = &self.tree.nodes;
        let is_fragment = matches!(self.mode, Mode::Fragment | Mode::Entries) && depth == 2;
        let list = nodes.get(nodes[entry as usize].parent as usize);
        let is_list =
            |list: &&Node| list.form == Form::Array && (list.hash == MANAGED_FIELDS || is_fragment);
        let Some(list) = list.filter(is_list) else {
            return self.container(start, depth + 1);
        };
        let is_trusted = match self.mode {
            Mode::Canonical => depth == ENTRY_DEPTH && nodes[list.parent as usize].hash == METADATA,
            mode => mode == Mode::Entries,
        };
        let count = nodes.len();
        let added = self.tree.added.len();
        let end = if is_trusted {
            scan::fields_v1_end(self.text, start)
        } else {
            self.container(start, depth + 1)?
        };
        self.tree.nodes.truncate(count);
        self.tree.added.truncate(added);
        let raw = Node::new(Form::Raw, self.base + start as u32, (end - start) as u32);
        self.tree.nodes[count - 1].set_value(raw);
        Some(end)
    }
}

/// Returns the form of the string whose content starts at `at`, and the offset of its last quote.
#[inline(always)]
fn string(text: &[u8], at: usize) -> Option<(Form, usize)> {
    let end = scan::plain_end(text, at);
    match *text.get(end)? {
        b'"' => Some((Form::Plain, end)),
        _ => Some((Form::Escaped, escaped_end(text, end)?)),
    }
}

#[inline(never)]
fn escaped_end(text: &[u8], mut at: usize) -> Option<usize> {
    while let [b'\\', b'"' | b'\\' | b'n' | b'r' | b't', ..] = text[at..] {
        at = scan::plain_end(text, at + 2);
    }
    (*text.get(at)? == b'"').then_some(at)
}

fn number(text: &[u8], start: usize) -> Option<usize> {
    let digits = |at: usize| {
        let count = text[at..]
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count();
        (1..=MAX_DIGITS).contains(&count).then_some(at + count)
    };
    let first = start + usize::from(text[start] == b'-');
    let end = digits(first)?;
    if text[first] == b'0' && end > start + 1 {
        return None;
    }
    match text.get(end) {
        Some(b'.') => digits(end + 1),
        _ => Some(end),
    }
}
