//! Encodes stored JSON as protobuf in one pass, without a tree.
//!
//! Fields keep the order of the JSON. A message that JSON shows inline may therefore come in several
//! parts, which protobuf decoders merge.

mod index;

use index::{Encoding, INDEX, Index, signature};

use super::field::{bytes, integer, varint};
use super::{TYPES, write};
use crate::kinds::Kind;
use crate::schema::{Schema, Shape, TypeId};
use crate::tree::{Tree, scan, unescape};

/// The number of `resourceVersion` in ObjectMeta.
const RESOURCE_VERSION: u32 = 6;
/// A string up to this length is copied as a block of this size, without a call of `memcpy`.
const SHORT_BYTES: usize = 32;

/// Appends the message of a built-in object, without an envelope. `stored_json` is compact and
/// normalized, and has no `resourceVersion`.
pub fn transcode(kind: &Kind, stored_json: &[u8], revision: u64, out: &mut Vec<u8>) {
    let start = out.len();
    out.reserve(stored_json.len());
    let mut transcoder = Transcoder {
        schema: &kind.schema,
        index: &INDEX,
        text: stored_json,
        out: std::mem::take(out),
    };
    let end = kind
        .schema
        .is_builtin
        .then(|| transcoder.fields(kind.root, 0, Some(revision)));
    *out = transcoder.out;
    if end.flatten() == Some(stored_json.len()) {
        return;
    }
    out.truncate(start);
    if let Ok(mut tree) = Tree::parse_stored(stored_json.to_vec().into())
        && tree.kind(tree.root()) == crate::tree::Kind::Object
    {
        let metadata = tree.object_at(tree.root(), "metadata");
        tree.set(metadata, "resourceVersion", &revision.to_string());
        write::message(&kind.schema, kind.root, &tree, tree.root(), out);
    }
}

/// Its methods take the offset of a value and return the offset after it, or `None` for text that
/// only a tree can encode.
struct Transcoder<'a> {
    schema: &'a Schema,
    index: &'a Index,
    text: &'a [u8],
    out: Vec<u8>,
}

impl Transcoder<'_> {
    /// Appends the fields of an object. The outermost one has a `revision`.
    fn fields(&mut self, of: TypeId, mut at: usize, revision: Option<u64>) -> Option<usize> {
        let (index, text) = (self.index, self.text);
        if *text.get(at + 1)? == b'}' {
            return Some(at + 2);
        }
        // The inline messages that are open: their numbers, and their offsets in the output.
        let mut within = 0;
        let mut inline = [None; 2];
        loop {
            let rest = text.get(at + 2..)?;
            let len = scan::plain_end(rest, 0);
            let &[b'"', b':', first, ..] = rest.get(len..)? else {
                return None;
            };
            at += len + 4;
            at = match index.get(signature(of, rest, len)?) {
                Some(field) if first != b'n' => {
                    if field.within != within {
                        within = field.within;
                        inline = self.switch(inline, within);
                    }
                    let number = u32::from(field.number);
                    match (field.encoding, first, revision) {
                        (Encoding::String, b'"', _) => self.string(number, at)?,
                        (Encoding::Metadata, b'{', Some(revision)) => {
                            self.metadata(number, at, revision)?
                        }
                        (Encoding::FieldsV1, b'{', _) => {
                            self.embedded(number, at, scan::fields_v1_end(text, at))
                        }
                        (Encoding::Unsupported, ..) => return None,
                        _ => self.value(field.of, number, at)?,
                    }
                }
                _ => scan::value_end(text, at),
            };
            if *text.get(at)? != b',' {
                break;
            }
        }
        if within != 0 {
            self.switch(inline, 0);
        }
        Some(at + 1)
    }

    /// Closes the inline messages that are open, and opens those of `within`.
    #[inline(never)]
    fn switch(&mut self, open: [Option<usize>; 2], within: u16) -> [Option<usize>; 2] {
        open.into_iter()
            .rev()
            .flatten()
            .for_each(|start| self.close(start));
        within
            .to_le_bytes()
            .map(|number| (number != 0).then(|| self.open(number.into())))
    }

    #[inline(never)]
    fn metadata(&mut self, number: u32, at: usize, revision: u64) -> Option<usize> {
        let start = self.open(number);
        bytes(
            RESOURCE_VERSION,
            revision.to_string().as_bytes(),
            &mut self.out,
        );
        let end = self.fields(TYPES.object_meta, at, None)?;
        self.close(start);
        Some(end)
    }

    #[inline(never)]
    fn embedded(&mut self, number: u32, at: usize, end: usize) -> usize {
        let len = (end - at) as u64;
        varint(u64::from(number) << 3 | 2, &mut self.out);
        varint(len + 2 + u64::from(len.ilog2() / 7), &mut self.out);
        bytes(1, &self.text[at..end], &mut self.out);
        end
    }

    #[inline(always)]
    fn value(&mut self, of: TypeId, number: u32, at: usize) -> Option<usize> {
        match (*self.text.get(at)?, self.schema.shape(of)) {
            (b'"', Shape::String) => self.string(number, at),
            (b'{', Shape::Struct { .. }) => {
                let start = self.open(number);
                let end = self.fields(of, at, None)?;
                self.close(start);
                Some(end)
            }
            (b'[', Shape::List { item, .. }) => self.items(*item, number, at),
            (b'{', Shape::Map { value, .. }) => self.entries(*value, number, at),
            _ => self.scalar(of, number, at),
        }
    }

    #[inline(always)]
    fn string(&mut self, number: u32, at: usize) -> Option<usize> {
        if let Some(block) = self.text.get(at + 1..)?.first_chunk::<SHORT_BYTES>()
            && let len = scan::plain_end(block, 0)
            && block.get(len) == Some(&b'"')
        {
            let start = self.open(number);
            self.out[start - 1] = len as u8;
            self.out.extend_from_slice(block);
            self.out.truncate(start + len);
            return Some(at + len + 2);
        }
        self.long_string(number, at)
    }

    #[inline(never)]
    fn long_string(&mut self, number: u32, at: usize) -> Option<usize> {
        let mut end = scan::plain_end(self.text, at + 1);
        if *self.text.get(end)? == b'"' {
            bytes(number, &self.text[at + 1..end], &mut self.out);
        } else {
            end = scan::string_end(self.text, end);
            bytes(
                number,
                unescape(&self.text[at + 1..end]).as_bytes(),
                &mut self.out,
            );
        }
        Some(end + 1)
    }

    fn items(&mut self, of: TypeId, number: u32, mut at: usize) -> Option<usize> {
        at += usize::from(*self.text.get(at + 1)? == b']');
        while *self.text.get(at)? != b']' {
            at = self.value(of, number, at + 1)?;
        }
        Some(at + 1)
    }

    fn entries(&mut self, of: TypeId, number: u32, mut at: usize) -> Option<usize> {
        if matches!(self.schema.shape(of), Shape::List { .. }) {
            return None;
        }
        at += usize::from(*self.text.get(at + 1)? == b'}');
        while *self.text.get(at)? != b'}' {
            let start = self.open(number);
            let colon = self.string(1, at + 1)?;
            at = self.value(of, 2, colon + 1)?;
            self.close(start);
        }
        Some(at + 1)
    }

    #[inline(never)]
    fn scalar(&mut self, of: TypeId, number: u32, at: usize) -> Option<usize> {
        let text = self.text;
        match (self.schema.shape(of), text[at]) {
            (Shape::Bool, first @ (b't' | b'f')) => {
                integer(number, i64::from(first == b't'), &mut self.out);
                Some(
                    at + if first == b't' {
                        "true".len()
                    } else {
                        "false".len()
                    },
                )
            }
            (Shape::Int32 | Shape::Int64, b'0'..=b'9') => self.natural(number, at),
            (shape @ (Shape::Quantity { .. } | Shape::Time | Shape::MicroTime), b'"')
            | (shape @ Shape::IntOrString, b'"' | b'0'..=b'9') => {
                let start = self.open(number);
                let end = match shape {
                    Shape::Quantity { .. } => self.string(1, at)?,
                    Shape::IntOrString => self.int_or_string(at)?,
                    _ => self.time(at)?,
                };
                self.close(start);
                Some(end)
            }
            _ => {
                let end = scan::value_end(text, at);
                let tree = Tree::parse_stored(text[at..end].to_vec().into()).ok()?;
                write::value(self.schema, of, number, &tree, tree.root(), &mut self.out);
                Some(end)
            }
        }
    }

    fn natural(&mut self, number: u32, mut at: usize) -> Option<usize> {
        let mut value = 0i64;
        while let digit @ b'0'..=b'9' = *self.text.get(at)? {
            value = value
                .checked_mul(10)?
                .checked_add(i64::from(digit - b'0'))?;
            at += 1;
        }
        integer(number, value, &mut self.out);
        matches!(self.text[at], b',' | b'}' | b']').then_some(at)
    }

    fn int_or_string(&mut self, at: usize) -> Option<usize> {
        let is_string = self.text[at] == b'"';
        integer(1, i64::from(is_string), &mut self.out);
        if is_string {
            integer(2, 0, &mut self.out);
            return self.string(3, at);
        }
        let end = self.natural(2, at);
        bytes(3, b"", &mut self.out);
        end
    }

    fn time(&mut self, at: usize) -> Option<usize> {
        let end = scan::string_end(self.text, at + 1);
        let (seconds, nanos) = write::unix_time(str::from_utf8(&self.text[at + 1..end]).ok()?)?;
        integer(1, seconds, &mut self.out);
        integer(2, nanos, &mut self.out);
        Some(end + 1)
    }

    /// Starts a message with one byte for its length, and returns the offset of its content.
    #[inline(always)]
    fn open(&mut self, number: u32) -> usize {
        match number << 3 | 2 {
            tag @ ..0x80 => self.out.extend_from_slice(&[tag as u8, 0]),
            _ => bytes(number, b"", &mut self.out),
        }
        self.out.len()
    }

    #[inline(always)]
    fn close(&mut self, start: usize) {
        match self.out.len() - start {
            length @ ..0x80 => self.out[start - 1] = length as u8,
            length => self.close_long(start, length),
        }
    }

    #[inline(never)]
    fn close_long(&mut self, start: usize, length: usize) {
        let extra = length.ilog2() as usize / 7;
        self.out.resize(start + extra + length, 0);
        self.out.copy_within(start..start + length, start + extra);
        for (index, byte) in self.out[start - 1..start + extra].iter_mut().enumerate() {
            *byte = (length >> (7 * index)) as u8 & 0x7f | u8::from(index < extra) << 7;
        }
    }
}
