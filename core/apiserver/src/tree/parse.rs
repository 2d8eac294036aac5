//! From text to nodes, in one pass and without recursion.

use super::{Form, NONE, Node, Tree, hash, text};
use bytes::Bytes;
use std::fmt;

/// How deep arrays and objects may nest.
pub const MAX_DEPTH: usize = 500;

/// Text that is not JSON, said in the words of Go's `encoding/json`, which clients know.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SyntaxError {
    /// What is wrong.
    pub message: String,
    /// Bytes read before it was seen.
    pub offset: usize,
}

impl fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for SyntaxError {}

pub(super) fn document(text: Bytes) -> Result<Tree, SyntaxError> {
    let text = match std::str::from_utf8(&text) {
        Ok(_) => text,
        Err(_) => String::from_utf8_lossy(&text).into_owned().into(),
    };
    let mut tree = Tree {
        added: Vec::new(),
        nodes: Vec::with_capacity(text.len() / 20 + 4),
        duplicates: Vec::new(),
        duplicate_offsets: Vec::new(),
        text: Bytes::new(),
    };
    let mut parser = Parser::new(&text, 0, text.len(), &mut tree);
    parser.run()?;
    tree.text = text;
    Ok(tree)
}

/// Adds the nodes of `json` to the tree, linked to nothing, and gives the first one.
pub(super) fn fragment(tree: &mut Tree, json: &[u8]) -> Result<super::At, SyntaxError> {
    let json = String::from_utf8_lossy(json);
    let base = tree.text.len() + tree.added.len();
    tree.added.extend_from_slice(json.as_bytes());
    let (nodes, added) = (tree.nodes.len(), tree.added.len());
    let text_len = tree.text.len();
    let mut parser = Parser::new(json.as_bytes(), base, text_len, tree);
    parser.fragment = true;
    let done = parser.run();
    if done.is_err() {
        tree.nodes.truncate(nodes);
        tree.added.truncate(added - json.len());
    }
    done.map(|()| super::At(nodes as u32))
}

struct Parser<'a> {
    s: &'a [u8],
    i: usize,
    /// Address of `s` in the tree.
    base: usize,
    /// Address of the first byte of `added`.
    text_len: usize,
    tree: &'a mut Tree,
    open: Vec<Open>,
    /// Hashes of the names in all open objects.
    hashes: Vec<u32>,
    fragment: bool,
    spaces: usize,
    /// The object that will be kept as text: node, start, `spaces` seen before it.
    raw: Option<(u32, usize, usize)>,
}

struct Open {
    node: u32,
    last: u32,
    hashes: usize,
    object: bool,
}

#[derive(Copy, Clone, Default)]
struct Key {
    start: u32,
    len: u32,
    hash: u32,
}

const FIELDS_V1: u32 = hash(b"fieldsV1");
const MANAGED_FIELDS: u32 = hash(b"managedFields");

impl<'a> Parser<'a> {
    fn new(s: &'a [u8], base: usize, text_len: usize, tree: &'a mut Tree) -> Self {
        Self {
            s,
            i: 0,
            base,
            text_len,
            tree,
            open: Vec::with_capacity(8),
            hashes: Vec::with_capacity(32),
            fragment: false,
            spaces: 0,
            raw: None,
        }
    }

    fn run(&mut self) -> Result<(), SyntaxError> {
        if self.base + self.s.len() > 0x0fff_ffff {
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

    /// Reads a value, or the beginning of one that is not empty: then true.
    fn value(&mut self, key: Key) -> Result<bool, SyntaxError> {
        self.space();
        let id = self.tree.nodes.len() as u32;
        let Some(&first) = self.s.get(self.i) else {
            return self.unexpected("");
        };
        let start = self.i;
        let (form, a, b) = match first {
            b'"' => {
                let escaped = self.string()?;
                let form = if escaped { Form::Escaped } else { Form::Plain };
                (form, start + 1, self.i - start - 2)
            }
            b'{' => (Form::Object, 0, 0),
            b'[' => (Form::Array, 0, 0),
            b'-' | b'0'..=b'9' => {
                self.number()?;
                (Form::Number, start, self.i - start)
            }
            b't' => (self.literal("true", Form::True)?, start, 4),
            b'f' => (self.literal("false", Form::False)?, start, 5),
            b'n' => (self.literal("null", Form::Null)?, 0, 0),
            _ => return self.unexpected("looking for beginning of value"),
        };
        let mut node = Node::new(form, (self.base + a) as u32, b as u32);
        node.key = key.start;
        node.shape |= key.len;
        node.hash = key.hash;
        if let Some(open) = self.open.last_mut() {
            match open.last {
                NONE => self.tree.nodes[open.node as usize].a = id,
                last => self.tree.nodes[last as usize].next = id,
            }
            open.last = id;
        }
        if !node.is_container() {
            self.tree.nodes.push(node);
            return Ok(false);
        }
        (node.a, node.b) = (NONE, NONE);
        self.tree.nodes.push(node);
        if self.open.len() >= MAX_DEPTH {
            return self.fail("exceeded max depth");
        }
        if self.raw.is_none() && form == Form::Object && self.is_fields(key) {
            self.raw = Some((id, start, self.spaces));
        }
        self.open.push(Open {
            node: id,
            last: NONE,
            hashes: self.hashes.len(),
            object: form == Form::Object,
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

    /// Whether this is the key of `managedFields[*].fieldsV1`.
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
        self.tree.nodes[open.node as usize].b = open.last;
        if open.object {
            if any_twice(&self.hashes[open.hashes..]) {
                self.drop_duplicates(&open);
            }
            self.hashes.truncate(open.hashes);
        }
        if let Some((node, start, spaces)) = self.raw
            && node == open.node
        {
            self.raw = None;
            self.tree.nodes.truncate(node as usize + 1);
            let (mut a, mut len) = (self.base + start, self.i - start);
            if self.spaces != spaces {
                a = self.text_len + self.tree.added.len();
                let before = self.tree.added.len();
                without_space(&self.s[start..self.i], &mut self.tree.added);
                len = self.tree.added.len() - before;
            }
            self.tree.nodes[node as usize].set_form(Form::Raw, a as u32, len as u32);
        }
    }

    /// Keeps the last of the fields that share a name.
    #[cold]
    fn drop_duplicates(&mut self, open: &Open) {
        let name = |p: &Self, id: u32| {
            let n = &p.tree.nodes[id as usize];
            let (key, len) = (n.key as usize, n.key_len() as usize);
            let in_source = key >= p.base && key + len <= p.base + p.s.len();
            let text = if in_source {
                &p.s[key - p.base..][..len]
            } else {
                &p.tree.added[key - p.text_len..][..len]
            };
            String::from_utf8_lossy(text).into_owned()
        };
        let mut place: std::collections::BTreeMap<String, usize> = Default::default();
        let mut kept: Vec<Option<u32>> = Vec::new();
        let mut twice = Vec::new();
        let mut i = self.tree.nodes[open.node as usize].a;
        while i != NONE {
            let n = name(self, i);
            if let Some(earlier) = place.insert(n.clone(), kept.len()) {
                kept[earlier] = None;
                if !twice.contains(&n) {
                    twice.push(n);
                    let offset = self.tree.nodes[i as usize].key;
                    self.tree.duplicate_offsets.push(offset);
                }
            }
            kept.push(Some(i));
            i = self.tree.nodes[i as usize].next;
        }
        let kept: Vec<u32> = kept.into_iter().flatten().collect();
        for (k, id) in kept.iter().enumerate() {
            self.tree.nodes[*id as usize].next = kept.get(k + 1).copied().unwrap_or(NONE);
        }
        let parent = &mut self.tree.nodes[open.node as usize];
        parent.a = kept.first().copied().unwrap_or(NONE);
        parent.b = kept.last().copied().unwrap_or(NONE);
        let mut path = String::new();
        for (k, o) in self.open.iter().enumerate() {
            let child = self.open.get(k + 1).map_or(open.node, |o| o.node);
            if o.object {
                if !path.is_empty() {
                    path.push('.');
                }
                path.push_str(&name(self, child));
            } else {
                let (mut index, mut i) = (0, self.tree.nodes[o.node as usize].a);
                while i != child && i != NONE {
                    index += 1;
                    i = self.tree.nodes[i as usize].next;
                }
                path.push_str(&format!("[{index}]"));
            }
        }
        for n in twice {
            let path = if path.is_empty() {
                n
            } else {
                format!("{path}.{n}")
            };
            self.tree.duplicates.push(path);
        }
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
            let name = text::unescape(raw);
            let at = self.text_len + self.tree.added.len();
            self.tree.added.extend_from_slice(name.as_bytes());
            Key {
                start: at as u32,
                len: name.len() as u32,
                hash: hash(name.as_bytes()),
            }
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
        self.spaces += self.i - start;
    }

    /// Skips a string, quotes included; true if it has escapes.
    fn string(&mut self) -> Result<bool, SyntaxError> {
        self.i += 1;
        let mut escaped = false;
        loop {
            self.i += plain_prefix(&self.s[self.i..]);
            match self.s.get(self.i) {
                Some(b'"') => {
                    self.i += 1;
                    return Ok(escaped);
                }
                Some(b'\\') => {
                    escaped = true;
                    self.i += 1;
                    match self.s.get(self.i) {
                        Some(b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"') => self.i += 1,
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

/// The number of bytes before the first quote, backslash or control character.
fn plain_prefix(s: &[u8]) -> usize {
    const ONES: u64 = 0x0101_0101_0101_0101;
    const TOPS: u64 = 0x8080_8080_8080_8080;
    let zero = |w: u64| w.wrapping_sub(ONES) & !w & TOPS;
    let mut i = 0;
    for word in s.chunks_exact(8) {
        let w = u64::from_le_bytes(word.try_into().expect("eight bytes"));
        let special = zero(w ^ (ONES * u64::from(b'"')))
            | zero(w ^ (ONES * u64::from(b'\\')))
            | w.wrapping_sub(ONES * 0x20) & !w & TOPS;
        if special != 0 {
            return i + special.trailing_zeros() as usize / 8;
        }
        i += 8;
    }
    let rest = s[i..].iter();
    i + rest
        .take_while(|b| !matches!(b, b'"' | b'\\' | 0..0x20))
        .count()
}

fn any_twice(hashes: &[u32]) -> bool {
    if hashes.len() <= 24 {
        return (1..hashes.len()).any(|i| hashes[..i].contains(&hashes[i]));
    }
    let mut sorted = hashes.to_vec();
    sorted.sort_unstable();
    sorted.windows(2).any(|w| w[0] == w[1])
}

fn without_space(json: &[u8], out: &mut Vec<u8>) {
    let (mut quoted, mut escaped) = (false, false);
    for &b in json {
        if quoted || !matches!(b, b' ' | b'\t' | b'\r' | b'\n') {
            out.push(b);
        }
        match b {
            _ if escaped => escaped = false,
            b'\\' => escaped = quoted,
            b'"' => quoted = !quoted,
            _ => {}
        }
    }
}
