//! The events of a watch on the wire: lines of JSON, or protobuf messages behind their length.
//!
//! Source of the field numbers: `generated.proto` in `k8s.io/apimachinery/pkg/apis/meta/v1` and in
//! `k8s.io/apimachinery/pkg/runtime`.

use super::exchange::failure_status;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, header};
use luthier_object::wire::protobuf::{
    self,
    field::{self, Part, Parts},
};
use serde::Deserialize;
use serde_json::json;

const PROTOBUF: &[u8] = b"application/vnd.kubernetes.protobuf";
const ENVELOPE_MAGIC: &[u8] = b"k8s\0";
const LENGTH_BYTES: usize = 4;
const EXPIRED: &str = "too old resource version: the test expired it";

#[derive(Clone, Copy, Debug)]
pub(super) enum Framing {
    Json,
    Protobuf,
}

/// The metadata of an event's object. A bookmark has only a version, and an error has nothing.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) resource_version: String,
}

#[derive(Deserialize)]
struct Event {
    object: Object,
}

#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
}

impl Framing {
    pub(super) fn of(response: &HeaderMap) -> Self {
        match response.get(header::CONTENT_TYPE) {
            Some(media) if media.as_bytes().starts_with(PROTOBUF) => Self::Protobuf,
            _ => Self::Json,
        }
    }

    /// Takes the first event from `unread`, if it is complete.
    pub(super) fn split(self, unread: &mut BytesMut) -> Option<Bytes> {
        let length = match self {
            Self::Json => unread.iter().position(|byte| *byte == b'\n')? + 1,
            Self::Protobuf => LENGTH_BYTES + u32::from_be_bytes(*unread.first_chunk()?) as usize,
        };
        (length <= unread.len()).then(|| unread.split_to(length).freeze())
    }

    pub(super) fn metadata(self, frame: &[u8]) -> Option<Metadata> {
        match self {
            Self::Json => Some(serde_json::from_slice::<Event>(frame).ok()?.object.metadata),
            Self::Protobuf => protobuf_metadata(frame.get(LENGTH_BYTES..)?),
        }
    }

    /// Returns the event that ends a watch with 410 Gone.
    pub(super) fn expiry(self) -> Bytes {
        match self {
            Self::Json => {
                let event = json!({ "type": "ERROR", "object": failure_status(410, EXPIRED) });
                format!("{event}\n").into()
            }
            Self::Protobuf => {
                let mut status = vec![];
                for (number, text) in [(2, "Failure"), (3, EXPIRED), (4, "Expired")] {
                    field::bytes(number, text.as_bytes(), &mut status);
                }
                field::integer(6, 410, &mut status);

                let mut frame = vec![];
                let object = protobuf::envelope("v1", "Status", &status);
                protobuf::event("ERROR", &object, &mut frame);
                frame.into()
            }
        }
    }
}

fn protobuf_metadata(event: &[u8]) -> Option<Metadata> {
    let extension = part(event, 2)?;
    let envelope = part(extension, 1)?.strip_prefix(ENVELOPE_MAGIC)?;
    let object = part(envelope, 2)?;
    let metadata = part(object, 1)?;
    let text = |number| String::from_utf8_lossy(part(metadata, number).unwrap_or_default());
    Some(Metadata {
        name: text(1).into(),
        namespace: text(3).into(),
        resource_version: text(6).into(),
    })
}

fn part(message: &[u8], wanted: u32) -> Option<&[u8]> {
    Parts(message).find_map(|part| match part {
        Ok((number, Part::Bytes(bytes))) if number == wanted => Some(bytes),
        _ => None,
    })
}
