//! A cached object: its stored bytes, and the offsets of the values that selectors match.

use super::{
    fields::{Selectable, fields_of, has_selectable_member},
    layout::Layout,
    legacy,
    scan::{self, Span},
};
use crate::{request::Selector, storage::is_same};
use bytes::Bytes;
use luthier_object::tree::{NodeId, Tree, quote, unescape};
use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
};

const METADATA: &[u8] = br#""metadata":"#;
/// The initial size of the buffer in which an object is encoded.
const ENCODE_BUFFER_BYTES: usize = 16 << 10;
/// Room for the members of a pod's metadata, spec and status.
const USUAL_SPANS: usize = 48;

/// A stored object at one revision. It is cheap to share and is parsed only on demand.
#[derive(Clone)]
pub struct Object {
    key: Arc<str>,
    /// JSON without `resourceVersion`: `{"kind":..,"apiVersion":..,"metadata":{..},..}`.
    text: Bytes,
    revision: u64,
    layout: Layout,
    selectable: &'static [Selectable],
    /// Whether something had to be changed or left out, so that it can be decoded.
    lossy: bool,
    /// Whether this is a copy in the form that one request asked for.
    pub(crate) is_converted: bool,
    /// The size in protobuf, of which a streamed list must send the sum first.
    pub(crate) protobuf_bytes: OnceLock<u32>,
}

/// An object in its stored form, before it has a revision.
#[derive(Clone, Debug)]
pub(crate) struct Encoded(Arc<Object>);

impl Encoded {
    /// Encodes a normalized object. Returns `None` if it has no metadata.
    pub(crate) fn new(resource: &str, key: &str, tree: &Tree) -> Option<Self> {
        let (text, known) = encode_with_spans(tree, fields_of(resource))?;
        Object::locate(resource, key, text, 0, &known).map(|object| Self(Arc::new(object)))
    }

    pub(crate) fn text(&self) -> &Bytes {
        &self.0.text
    }

    pub(crate) fn at(self, revision: u64) -> Object {
        Object {
            revision,
            ..Arc::unwrap_or_clone(self.0)
        }
    }
}

impl Object {
    /// Creates an object from a value in the store. `resource` is `GROUP/PLURAL`; `key` is
    /// `NAMESPACE/NAME` or `NAME`.
    ///
    /// # Errors
    /// If the text is not a JSON object with metadata.
    pub fn new(resource: &str, key: &str, text: Bytes, revision: u64) -> Result<Self, String> {
        if let Some(object) = Self::locate(resource, key, text.clone(), revision, &[])
            && !object.layout.is_unusual
            && is_printable(&text)
            && !legacy::may_apply(resource, &text)
        {
            return Ok(object);
        }
        // An earlier release or another program may have written it.
        let mut tree = Tree::parse_stored(text.clone()).map_err(|e| e.to_string())?;
        let lossy = legacy::make_decodable(resource, &mut tree);
        legacy::normalise(resource, &mut tree);
        let current = encode(&tree).ok_or("no object with metadata")?;
        let object = Self::locate(resource, key, current, revision, &[])
            .ok_or("its kind is not a string")?;
        Ok(Self { lossy, ..object }.sharing(&text))
    }

    fn locate(
        resource: &str,
        key: &str,
        text: Bytes,
        revision: u64,
        known: &[Span],
    ) -> Option<Self> {
        let selectable = fields_of(resource);
        Some(Self {
            layout: Layout::of(&text, selectable, known)?,
            key: key.into(),
            text,
            revision,
            selectable,
            lossy: false,
            is_converted: false,
            protobuf_bytes: OnceLock::new(),
        })
    }

    /// Uses the memory of `value`, which the store holds anyway, if it has the same text.
    pub(in crate::storage) fn sharing(mut self, value: &Bytes) -> Self {
        if is_same(&self.text, value) {
            self.text = value.clone();
        }
        self
    }

    /// Returns a copy with another text. Until it has the original text again, only its key and
    /// revision may be read.
    pub(super) fn with_text(&self, text: Bytes) -> Self {
        Self {
            text,
            ..self.clone()
        }
    }

    /// Returns whether the stored object has a value that clients could not decode and that is
    /// therefore not served.
    pub(super) fn is_lossy(&self) -> bool {
        self.lossy
    }

    /// Returns `NAMESPACE/NAME`, or `NAME` for a cluster-scoped object.
    pub fn key(&self) -> &Arc<str> {
        &self.key
    }

    /// Returns the namespace, which is empty for a cluster-scoped object.
    pub fn namespace(&self) -> &str {
        self.key.split_once('/').map_or("", |(ns, _)| ns)
    }

    /// Returns the object's name.
    pub fn name(&self) -> &str {
        self.key.split_once('/').map_or(&self.key, |(_, name)| name)
    }

    /// Returns the revision of the last write, which is the `resourceVersion`.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the JSON that is stored, without a `resourceVersion`.
    pub fn stored(&self) -> &Bytes {
        &self.text
    }

    /// Appends the object's JSON to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.write_at(self.revision, out);
    }

    /// Appends the object's JSON with another `resourceVersion`, as a watch's deletion event needs.
    pub fn write_at(&self, revision: u64, out: &mut Vec<u8>) {
        let (head, rest) = self.text.split_at(self.layout.metadata.0 as usize);
        out.extend_from_slice(head);
        Self::write_revised(rest, revision, out);
    }

    /// Appends the object's JSON without `kind` and `apiVersion`, as in lists of built-in kinds.
    pub fn write_item(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        out.extend_from_slice(METADATA);
        Self::write_revised(
            &self.text[self.layout.metadata.0 as usize..],
            self.revision,
            out,
        );
    }

    /// Appends the JSON of the metadata, with this `resourceVersion`.
    pub(crate) fn write_metadata(&self, revision: u64, out: &mut Vec<u8>) {
        Self::write_revised(self.metadata(), revision, out);
    }

    /// Appends a text that begins with the metadata, and inserts `resourceVersion`.
    fn write_revised(text: &[u8], revision: u64, out: &mut Vec<u8>) {
        let rest = &text[1..];
        out.push(b'{');
        out.extend_from_slice(br#""resourceVersion":""#);
        let mut digits = [0; 20];
        let mut start = digits.len();
        let mut n = revision;
        loop {
            start -= 1;
            digits[start] = b'0' + (n % 10) as u8;
            n /= 10;
            if n == 0 {
                break;
            }
        }
        out.extend_from_slice(&digits[start..]);
        out.extend_from_slice(if rest.starts_with(b"}") {
            b"\""
        } else {
            b"\","
        });
        out.extend_from_slice(rest);
    }

    /// Returns the object's JSON.
    pub fn json(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.text.len() + 32);
        self.write(&mut out);
        out
    }

    /// Parses the object into a tree, including its `resourceVersion`.
    pub fn tree(&self) -> Tree {
        Tree::parse_canonical(&self.json()).expect("the text is valid JSON")
    }

    /// Deserializes the object into `T`.
    ///
    /// # Errors
    /// The error of `T`'s `Deserialize` implementation.
    pub fn to<T: serde::de::DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.json())
    }

    /// Returns the version in the stored `apiVersion`.
    pub(crate) fn version(&self) -> &str {
        self.scalar(self.layout.api_version)
            .rsplit('/')
            .next()
            .unwrap_or_default()
    }

    pub(crate) fn uid(&self) -> &str {
        self.scalar(self.layout.uid)
    }

    /// Returns whether the object has a `deletionTimestamp`.
    pub(crate) fn is_terminating(&self) -> bool {
        self.layout.is_terminating
    }

    /// Returns the JSON of the metadata, without a `resourceVersion`.
    pub(crate) fn metadata(&self) -> &[u8] {
        scan::slice(&self.text, self.layout.metadata)
    }

    /// Parses an object that has only the metadata.
    pub(crate) fn metadata_tree(&self) -> Tree {
        let mut text = [&b"{"[..], METADATA].concat();
        self.write_metadata(self.revision, &mut text);
        text.push(b'}');
        Tree::parse_canonical(&text).expect("the text is valid JSON")
    }

    /// Returns the JSON of a top-level field. `spec` is found without a search.
    pub(crate) fn member(&self, name: &str) -> Option<&[u8]> {
        match name {
            "spec" => {
                Some(scan::slice(&self.text, self.layout.spec)).filter(|spec| !spec.is_empty())
            }
            _ => scan::member(&self.text, name),
        }
    }

    /// Returns all labels.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let name = |span| str::from_utf8(scan::slice(&self.text, span)).unwrap_or_default();
        self.label_spans()
            .iter()
            .map(move |[key, value]| (name(*key), self.scalar(*value)))
    }

    /// Returns the JSON of the labels, which is empty if they are absent.
    pub(super) fn labels_text(&self) -> &[u8] {
        scan::slice(&self.text, self.layout.labels)
    }

    pub(super) fn label_count(&self) -> usize {
        self.label_spans().len()
    }

    fn label_spans(&self) -> &[[Span; 2]] {
        self.layout.spans[self.selectable.len()..].as_chunks().0
    }

    /// Returns `spec.nodeName` if selectors can match it, and otherwise nothing.
    pub(super) fn node(&self) -> Cow<'_, str> {
        match self.selectable.first() {
            Some(field) if field.name == "spec.nodeName" => self.field(field.name),
            _ => Cow::Borrowed(""),
        }
    }

    /// Returns the value of a label.
    pub fn label(&self, name: &str) -> Option<&str> {
        let mut labels = self.label_spans().iter();
        let [_, value] =
            labels.find(|[key, _]| scan::slice(&self.text, *key) == name.as_bytes())?;
        Some(self.scalar(*value))
    }

    /// Returns the value of a field for selectors, such as `spec.nodeName`; empty if it is absent.
    pub fn field(&self, path: &str) -> Cow<'_, str> {
        let value = match (
            path,
            self.selectable.iter().position(|field| field.name == path),
        ) {
            ("metadata.name", _) => return self.name().into(),
            ("metadata.namespace", _) => return self.namespace().into(),
            ("metadata.resourceVersion", _) => return self.revision.to_string().into(),
            (_, Some(i)) => match self.scalar(self.layout.spans[i]) {
                // An Event of events.k8s.io has no source, and is selected by its controller.
                "" if path == "source" => return self.field("reportingComponent"),
                "" => self.selectable[i].absent,
                value => value,
            },
            (_, None) => {
                let mut names = path.split('.').filter(|name| !name.is_empty());
                let outer = names.next().and_then(|name| self.member(name));
                outer
                    .and_then(|outer| names.try_fold(outer, scan::member))
                    .map_or("", unquoted)
            }
        };
        if value.contains('\\') {
            unescape(value.as_bytes()).into()
        } else {
            value.into()
        }
    }

    fn scalar(&self, span: Span) -> &str {
        unquoted(scan::slice(&self.text, span))
    }
}

impl Selector {
    /// Returns whether an object is selected.
    pub fn matches(&self, object: &Object) -> bool {
        self.matches_labels(|name| object.label(name))
            && self.matches_fields(|path| object.field(path))
    }
}

impl std::fmt::Debug for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} @{}", self.key, self.revision)
    }
}

/// Returns a JSON value as text, with its escapes. `null` is empty.
fn unquoted(json: &[u8]) -> &str {
    match json {
        b"null" => "",
        [b'"', text @ .., b'"'] | text => str::from_utf8(text).unwrap_or_default(),
    }
}

/// Returns whether a text is ASCII without control characters.
fn is_printable(text: &[u8]) -> bool {
    // Without an early exit, the loop is vectorized.
    text.iter()
        .fold(true, |all, byte| all & (b' '..=b'~').contains(byte))
}

/// Encodes an object for the store: `kind`, `apiVersion` and `metadata` first, without
/// `resourceVersion`. Returns `None` if the tree is not an object.
pub fn encode(tree: &Tree) -> Option<Bytes> {
    encode_with_spans(tree, &[]).map(|(text, _)| text)
}

/// Also returns the spans of the values that [`Layout::of`] then need not scan.
fn encode_with_spans(tree: &Tree, selectable: &[Selectable]) -> Option<(Bytes, Vec<Span>)> {
    let root = tree.root();
    let metadata = tree.get(root, "metadata")?;
    let mut writer = Writer {
        tree,
        out: Vec::with_capacity(ENCODE_BUFFER_BYTES),
        spans: Vec::with_capacity(USUAL_SPANS),
    };

    writer.out.push(b'{');
    for name in ["kind", "apiVersion"] {
        writer.name(name);
        match tree.get(root, name) {
            Some(at) => tree.write_at(at, &mut writer.out),
            None => writer.out.extend_from_slice(b"\"\""),
        }
    }
    writer.name("metadata");
    let fields = tree.fields(metadata);
    writer.object(fields.filter(|(name, _)| *name != "resourceVersion"));

    for (name, at) in tree.fields(root) {
        if matches!(name, "kind" | "apiVersion" | "metadata") {
            continue;
        }
        writer.name(name);
        if has_selectable_member(selectable, name.as_bytes()) && tree.fields(at).next().is_some() {
            writer.object(tree.fields(at));
        } else {
            writer.value(at);
        }
    }
    writer.out.push(b'}');

    // Shrinking the buffer in place would fragment the heap.
    Some((Bytes::copy_from_slice(&writer.out), writer.spans))
}

/// A text that is being encoded, and the spans of its values.
struct Writer<'a> {
    tree: &'a Tree,
    out: Vec<u8>,
    spans: Vec<Span>,
}

impl<'a> Writer<'a> {
    fn name(&mut self, name: &str) {
        if !self.out.ends_with(b"{") {
            self.out.push(b',');
        }
        quote(name, &mut self.out);
        self.out.push(b':');
    }

    fn value(&mut self, at: NodeId) {
        let start = self.out.len() as u32;
        self.tree.write_at(at, &mut self.out);
        self.spans.push((start, self.out.len() as u32));
    }

    fn object(&mut self, fields: impl Iterator<Item = (&'a str, NodeId)>) {
        self.out.push(b'{');
        for (name, at) in fields {
            self.name(name);
            self.value(at);
        }
        self.out.push(b'}');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_object_has_the_text_labels_and_fields_of_a_loaded_one() {
        let head = r#"{"kind":"K","apiVersion":"v1","metadata":{"labels":{"a":"1","b":""}}"#;
        for (resource, rest, field, value) in [
            (
                "/pods",
                r#""spec":{"x":[{}],"nodeName":"n"},"status":{}"#,
                "spec.nodeName",
                "n",
            ),
            (
                "/pods",
                r#""spec":null,"status":{"phase":"Failed"}"#,
                "status.phase",
                "Failed",
            ),
            (
                "/events",
                r#""source":{"component":"c"},"reason":"r""#,
                "reason",
                "r",
            ),
            (
                "/things",
                r#""data":{"a":{}},"spec":{"size":1}"#,
                "spec.size",
                "1",
            ),
        ] {
            let text = Bytes::from(format!("{head},{rest}}}"));
            let tree = Tree::parse(text.clone()).unwrap();
            let encoded = Encoded::new(resource, "ns/o", &tree).unwrap().at(1);
            let loaded = Object::new(resource, "ns/o", text.clone(), 1).unwrap();
            for object in [encoded, loaded] {
                assert_eq!(*object.stored(), text);
                assert_eq!(Vec::from_iter(object.labels()), [("a", "1"), ("b", "")]);
                assert_eq!(object.field(field), value);
            }
        }
    }
}
