//! Encoded parts of a document, which are joined without being decoded.
//!
//! In JSON a part is a run of object members. In protobuf it is a run of documents, because
//! concatenated messages are decoded as their merger.

use super::protobuf;
use flate2::{Compression, read::DeflateDecoder, write::DeflateEncoder};
use serde_json::{Map, Value, json};
use std::{
    collections::BTreeSet,
    io::{Read, Write},
    sync::Arc,
};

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
    sections: [Box<[u8]>; 2],
    plain_bytes: usize,
    /// The names of its schemas.
    pub(super) defined: BTreeSet<String>,
    /// The names of the schemas that it refers to and lacks.
    pub(super) missing: BTreeSet<String>,
}

/// The builder of a [`Part`]. Each entry is encoded at once, as a `Value` is many times larger.
pub(super) struct Writer {
    dialect: Dialect,
    sections: [DeflateEncoder<Vec<u8>>; 2],
    plain_bytes: usize,
    defined: BTreeSet<String>,
}

impl Dialect {
    pub(super) fn is_v2(self) -> bool {
        matches!(self, Self::V2 | Self::V2Protobuf)
    }

    /// Returns the document that consists of `parts`.
    pub(super) fn join(self, parts: &[Arc<Part>]) -> Vec<u8> {
        let security =
            json!({"BearerToken": {"type": "apiKey", "name": "authorization", "in": "header"}});
        let frame = match self.is_v2() {
            true => [
                r#"{"swagger":"2.0","info":{"title":"Kubernetes","version":"v1.36.0"},"paths":{"#,
                r#"},"definitions":{"#,
                &format!(r#"}},"securityDefinitions":{security}}}"#),
            ],
            false => [
                r#"{"openapi":"3.0.0","info":{"title":"Kubernetes","version":"unversioned"},"paths":{"#,
                r#"},"components":{"schemas":{"#,
                &format!(r#"}},"securitySchemes":{security}}}}}"#),
            ],
        };
        let empty = frame.concat();
        let mut out = Vec::with_capacity(
            2 * empty.len() + parts.iter().map(|part| part.plain_bytes).sum::<usize>(),
        );
        match self.protobuf() {
            Some(encode) => out.extend(encode(&serde_json::from_str(&empty).unwrap_or_default())),
            None => out.extend_from_slice(frame[0].as_bytes()),
        }
        for (section, end) in frame[1..].iter().enumerate() {
            for part in parts {
                DeflateDecoder::new(&part.sections[section][..])
                    .read_to_end(&mut out)
                    .expect(IN_MEMORY);
            }
            if self.protobuf().is_none() {
                out.pop_if(|last| *last == b',');
                out.extend_from_slice(end.as_bytes());
            }
        }
        out
    }

    fn protobuf(self) -> Option<fn(&Value) -> Vec<u8>> {
        match self {
            Self::V2 | Self::V3 => None,
            Self::V2Protobuf => Some(protobuf::document),
            Self::V3Protobuf => Some(protobuf::v3::document),
        }
    }
}

impl Writer {
    pub(super) fn new(dialect: Dialect) -> Self {
        let sections = [(); 2].map(|()| DeflateEncoder::new(Vec::new(), Compression::fast()));
        Self {
            dialect,
            sections,
            plain_bytes: 0,
            defined: BTreeSet::new(),
        }
    }

    pub(super) fn add_path(&mut self, path: &str, operations: Value) {
        self.add(0, &["paths"], path, operations);
    }

    pub(super) fn add_schema(&mut self, name: String, schema: Value) {
        let parents: &[&str] = if self.dialect.is_v2() {
            &["definitions"]
        } else {
            &["components", "schemas"]
        };
        self.add(1, parents, &name, schema);
        self.defined.insert(name);
    }

    pub(super) fn finish(self, missing: BTreeSet<String>) -> Part {
        let sections = self
            .sections
            .map(|section| section.finish().expect(IN_MEMORY).into());
        Part {
            sections,
            plain_bytes: self.plain_bytes,
            defined: self.defined,
            missing,
        }
    }

    fn add(&mut self, section: usize, parents: &[&str], name: &str, value: Value) {
        let wrap =
            |value, name: &&str| Value::Object(Map::from_iter([((*name).to_owned(), value)]));
        let bytes = match self.dialect.protobuf() {
            Some(encode) => encode(&parents.iter().rfold(wrap(value, &name), wrap)),
            None => format!("{}:{value},", Value::from(name)).into_bytes(),
        };
        self.plain_bytes += bytes.len();
        self.sections[section].write_all(&bytes).expect(IN_MEMORY);
    }
}
