//! Encoded parts of a document, which are joined without being decoded.
//!
//! A part is a run of object members in JSON, and a run of repeated fields in protobuf.

use super::protobuf;
use bytes::Bytes;
use flate2::{Compression, bufread::DeflateDecoder, write::DeflateEncoder};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    io::{Cursor, Read, Write},
    sync::Arc,
};

const CHUNK_BYTES: usize = 64 << 10;
const IN_MEMORY: &str = "compression in memory does not fail";

/// A version of OpenAPI and an encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Dialect {
    V2,
    V2Protobuf,
    V3,
    V3Protobuf,
}

/// Some paths and schemas of a document.
#[derive(Debug)]
pub(super) struct Part {
    /// The paths and the schemas, compressed.
    sections: [Bytes; 2],
    plain_bytes: [usize; 2],
    /// The names of its schemas.
    pub(super) defined: BTreeSet<String>,
    /// The names of the schemas that it refers to and lacks.
    pub(super) missing: BTreeSet<String>,
}

/// The builder of a [`Part`]. Each entry is encoded at once, as a `Value` is many times larger.
pub(super) struct Writer {
    dialect: Dialect,
    sections: [DeflateEncoder<Vec<u8>>; 2],
    plain_bytes: [usize; 2],
    defined: BTreeSet<String>,
}

impl Dialect {
    pub(super) fn is_v2(self) -> bool {
        matches!(self, Self::V2 | Self::V2Protobuf)
    }

    /// Returns the document that consists of `parts`.
    pub(super) fn join(self, parts: &[Arc<Part>]) -> Document {
        let lengths =
            [0, 1].map(|section| parts.iter().map(|part| part.plain_bytes[section]).sum());
        let (mut pieces, [start, middle, end]) = (Vec::new(), self.frame(lengths));
        for (section, frame) in [start, middle].into_iter().enumerate() {
            pieces.push(Piece::Plain(frame));
            let filled = parts.iter().filter(|part| part.plain_bytes[section] > 0);
            for (index, part) in filled.enumerate() {
                if index > 0 && matches!(self, Self::V2 | Self::V3) {
                    pieces.push(Piece::Plain(b",".into()));
                }
                pieces.push(Piece::Compressed(part.sections[section].clone()));
            }
        }
        pieces.push(Piece::Plain(end));
        Document {
            pieces: pieces.into_iter(),
            current: None,
        }
    }

    /// Returns the bytes before, between and after the two sections, which have these lengths.
    fn frame(self, [paths, schemas]: [usize; 2]) -> [Vec<u8>; 3] {
        let security =
            json!({"BearerToken": {"type": "apiKey", "name": "authorization", "in": "header"}});
        let rest = if self.is_v2() {
            json!({"swagger": "2.0", "info": {"title": "Kubernetes", "version": "v1.36.0"}, "securityDefinitions": security})
        } else {
            json!({"openapi": "3.0.0", "info": {"title": "Kubernetes", "version": "unversioned"}})
        };
        let (middle, end) = match self {
            Self::V2 => (r#"},"definitions":{"#, String::new()),
            Self::V3 => (
                r#"},"components":{"schemas":{"#,
                format!(r#"}},"securitySchemes":{security}"#),
            ),
            Self::V2Protobuf => return protobuf::frame(&rest, paths, schemas),
            Self::V3Protobuf => return protobuf::v3::frame(&rest, &security, paths, schemas),
        };
        [
            r#"{"paths":{"#.into(),
            middle.into(),
            format!("{end}}},{}", &rest.to_string()[1..]).into(),
        ]
    }
}

/// The chunks of a document. Each is decompressed when it is sent.
pub(crate) struct Document {
    pieces: std::vec::IntoIter<Piece>,
    current: Option<DeflateDecoder<Cursor<Bytes>>>,
}

enum Piece {
    Plain(Vec<u8>),
    Compressed(Bytes),
}

impl Iterator for Document {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        while let room @ 1.. = CHUNK_BYTES.saturating_sub(chunk.len()) {
            let read = |current: &mut DeflateDecoder<Cursor<Bytes>>| {
                current
                    .take(room as u64)
                    .read_to_end(&mut chunk)
                    .expect(IN_MEMORY)
            };
            if self.current.as_mut().map(read) == Some(room) {
                break;
            }
            self.current = None;
            match self.pieces.next() {
                Some(Piece::Plain(bytes)) => chunk.extend(bytes),
                Some(Piece::Compressed(bytes)) => {
                    self.current = Some(DeflateDecoder::new(Cursor::new(bytes)));
                }
                None => break,
            }
        }
        (!chunk.is_empty()).then(|| chunk.into())
    }
}

impl Writer {
    pub(super) fn new(dialect: Dialect) -> Self {
        let sections = [(); 2].map(|()| DeflateEncoder::new(Vec::new(), Compression::new(3)));
        Self {
            dialect,
            sections,
            plain_bytes: [0; 2],
            defined: BTreeSet::new(),
        }
    }

    pub(super) fn add_path(&mut self, path: &str, operations: &Value) {
        self.add(0, path, operations);
    }

    pub(super) fn add_schema(&mut self, name: String, schema: &Value) {
        self.add(1, &name, schema);
        self.defined.insert(name);
    }

    pub(super) fn finish(self, missing: BTreeSet<String>) -> Part {
        let sections = self
            .sections
            .map(|section| section.finish().expect(IN_MEMORY).into_boxed_slice().into());
        Part {
            sections,
            plain_bytes: self.plain_bytes,
            defined: self.defined,
            missing,
        }
    }

    fn add(&mut self, section: usize, name: &str, value: &Value) {
        let comma = if self.plain_bytes[section] > 0 {
            ","
        } else {
            ""
        };
        let bytes = match self.dialect {
            Dialect::V2 | Dialect::V3 => {
                format!("{comma}{}:{value}", Value::from(name)).into_bytes()
            }
            Dialect::V2Protobuf => protobuf::entry(section == 0, name, value),
            Dialect::V3Protobuf => protobuf::v3::entry(section == 0, name, value),
        };
        self.plain_bytes[section] += bytes.len();
        self.sections[section].write_all(&bytes).expect(IN_MEMORY);
    }
}
