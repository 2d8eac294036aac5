//! The results of decoding recent create requests. A controller sends the same body for each of
//! its pods, with at most another name.

use crate::request::Request;
use http::header;
use luthier_env::lock;
use luthier_object::tree::Tree;
use memchr::memmem;
use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

const MAX_ENTRIES: usize = 32;
const MAX_REQUEST_BYTES: usize = 16 << 10;
const MAX_OBJECT_BYTES: usize = 96 << 10;

/// The latest objects by their request, each after the length of its body. The oldest is dropped
/// first.
#[derive(Default)]
pub(crate) struct Decoded(Mutex<VecDeque<(usize, Arc<Entry>)>>);

struct Entry {
    attributes: [Box<str>; 4],
    body: Box<[u8]>,
    /// The place of `metadata.name` in the body; empty if there is no name.
    name: Range<usize>,
    object: Tree,
}

impl Decoded {
    /// Returns the object of an equal request, with the name in this body.
    pub(crate) fn get(&self, request: &Request, body: &[u8]) -> Option<Tree> {
        let attributes = attributes(request);
        let (entry, name) = self
            .entries()
            .iter()
            .filter(|(length, _)| *length == body.len())
            .find_map(|(_, entry)| {
                let name = entry.name_in(attributes, body)?;
                Some((entry.clone(), name))
            })?;

        let mut object = entry.object.clone();
        if !name.is_empty() {
            let metadata = object.object_at(object.root(), "metadata");
            object.set(metadata, "name", name);
        }
        Some(object)
    }

    /// Keeps the object of a request, unless it is large or its name cannot be located.
    pub(crate) fn insert(&self, request: &Request, body: &[u8], object: &Tree) {
        let attributes = attributes(request);
        let bytes = body.len() + attributes.iter().map(|text| text.len()).sum::<usize>();
        if bytes > MAX_REQUEST_BYTES || object.heap_bytes() > MAX_OBJECT_BYTES {
            return;
        }
        let name = object.text(object.root(), &["metadata", "name"]);
        let Some(name) = locate(&name, request, body) else {
            return;
        };
        let entry = Arc::new(Entry {
            attributes: attributes.map(Box::from),
            body: body.into(),
            name,
            object: object.clone(),
        });

        let mut entries = self.entries();
        entries.truncate(MAX_ENTRIES - 1);
        entries.push_front((body.len(), entry));
    }

    fn entries(&self) -> MutexGuard<'_, VecDeque<(usize, Arc<Entry>)>> {
        lock(&self.0)
    }
}

impl Entry {
    /// Returns the name in a body of the same length, if the request differs in nothing else.
    fn name_in<'a>(&self, attributes: [&str; 4], body: &'a [u8]) -> Option<&'a str> {
        let Range { start, end } = self.name;
        let is_same = body[..start] == self.body[..start]
            && body[end..] == self.body[end..]
            && self.attributes.iter().map(|text| &**text).eq(attributes);
        let name = str::from_utf8(&body[start..end]).ok()?;
        (is_same && is_plain(name)).then_some(name)
    }
}

/// Returns all but the body and the time that decoding and field ownership depend on.
fn attributes(request: &Request) -> [&str; 4] {
    [
        &request.info.namespace,
        request.query.raw(),
        request.header(header::CONTENT_TYPE).unwrap_or_default(),
        request.header(header::USER_AGENT).unwrap_or_default(),
    ]
}

/// Returns the place in a body from which an object has its name, if that is certain.
fn locate(name: &str, request: &Request, body: &[u8]) -> Option<Range<usize>> {
    if name.is_empty() {
        return Some(0..0);
    }
    // Without `\u`, JSON has only one way to write a plain string.
    let is_literal = request.header(header::CONTENT_TYPE) == Some("application/json")
        && is_plain(name)
        && memmem::find(body, br"\u").is_none();
    let quoted = format!("\"{name}\"");
    let at = memmem::find(body, quoted.as_bytes())?;
    let is_unique = memmem::rfind(body, quoted.as_bytes()) == Some(at);
    (is_literal && is_unique).then(|| at + 1..at + 1 + name.len())
}

fn is_plain(name: &str) -> bool {
    name.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'))
}
