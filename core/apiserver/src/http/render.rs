//! Encodes replies in the format that the client negotiated.
//!
//! Whole objects and metadata in JSON, and whole objects in protobuf, are made from the stored text
//! without a tree. Lists are encoded while they are sent.

mod events;
mod gzip;
mod list;
mod messages;
mod object;
mod shared;
pub(super) mod weight;

pub(super) use list::in_jobs;

use super::flow::Account;
use crate::{
    extend::Outcome,
    offload,
    registry::{Call, Reply},
    response::{ApiResponse, Body, Format, Media, Shape, choices},
    storage::Object,
};
use http::header;
use hyper::upgrade::OnUpgrade;
use luthier_env::Cancel;
use luthier_object::{
    kinds::Kind,
    status::{FieldError, Result, Status},
    tree::Tree,
    wire,
};
use object::Item;
use std::{slice, sync::Arc};

/// The encoder of one server's replies.
#[derive(Debug, Default)]
pub(crate) struct Renderer {
    shared: Arc<shared::Encodings>,
    messages: Arc<messages::Messages>,
}

/// The connection on which a reply is sent.
pub(crate) struct Link {
    pub(crate) upgrade: Option<OnUpgrade>,
    /// Cancelled when a watch must end.
    pub(crate) closing: Cancel,
    pub(crate) account: Arc<Account>,
}

/// The encoder of one reply.
#[derive(Clone)]
struct Encoder {
    call: Arc<Call>,
    format: Format,
    /// The `apiVersion` of Tables and partial objects.
    meta_version: &'static str,
}

impl Account {
    /// Waits for room to send a response, and for a thread if its weight needs one.
    async fn wait_to_encode(&self, weight: usize) {
        loop {
            self.room_to_send().await;
            offload::stage_of(weight).await;
            // The responses that were ahead in the queue may have taken the room.
            if self.has_room_to_send() {
                return;
            }
        }
    }
}

impl Renderer {
    /// Encodes a reply whose weight is that of [`weight::of_reply`].
    pub(crate) async fn render(
        &self,
        call: &Arc<Call>,
        format: Format,
        reply: Reply,
        weight: usize,
        link: Link,
    ) -> Result<ApiResponse> {
        let meta_version = match representation(call, format) {
            Some((_, true)) => "meta.k8s.io/v1beta1",
            _ => "meta.k8s.io/v1",
        };
        let encoder = Encoder {
            call: call.clone(),
            format,
            meta_version,
        };
        if weight > weight::NEGLIGIBLE_BYTES && matches!(reply, Reply::Outcome(_)) {
            offload::stage_of(weight).await;
        }
        let (code, bytes) = match reply {
            Reply::Stored(code, mut object) => {
                if weight > offload::MAX_INLINE_BYTES {
                    Box::pin(link.account.wait_to_encode(weight)).await;
                } else if weight > weight::NEGLIGIBLE_BYTES {
                    offload::stage().await;
                }
                if encoder.needs_conversion(&object) {
                    Box::pin(call.convert_all(slice::from_mut(&mut object))).await?;
                }
                (code, encoder.object(&Item::stored(object), true)?)
            }
            Reply::Outcome(Outcome::Object(code, tree)) => {
                (code, encoder.object(&Item::Tree(tree.into()), true)?)
            }
            Reply::Outcome(Outcome::Success(status)) => (status.code, encoder.status(&status)?),
            Reply::Outcome(Outcome::Response(response)) => return Ok(response),
            Reply::Outcome(Outcome::List(trees)) => return encoder.computed_list(trees),
            Reply::List(list) => {
                Box::pin(link.account.wait_to_encode(weight)).await;
                let mut response = Box::pin(encoder.stored_list(list, &self.messages)).await?;
                if response.body.whole().is_none() && !weight::is_copied(call, format) {
                    let threads = link.account.threads(&call.cx.env).clone();
                    response.body = in_jobs(threads, response.body, weight);
                }
                return Ok(response);
            }
            Reply::Watch(watch) => {
                return events::respond(encoder, self.shared.clone(), watch, link);
            }
        };
        Ok(encoder.respond(code, bytes))
    }

    /// Returns the number of changes encoded for watchers that do not take the stored JSON.
    pub(crate) fn encodings_made(&self) -> u64 {
        self.shared.made()
    }
}

/// Rejects a request whose reply could not be rendered, before it has any effect.
pub(crate) fn check(call: &Call, format: Format) -> Result<()> {
    if format.shape == Shape::Table
        && let Some(policy) = call.request.query.some("includeObject")
        && !matches!(policy, "None" | "Metadata" | "Object")
    {
        let error = FieldError::invalid(
            "includeObject",
            policy,
            "must be 'Metadata', 'Object', 'None', or empty",
        );
        return Err(Status::bad_request(format!(
            "Unable to convert to Table as requested: {error}"
        )));
    }
    let why = match (
        format.shape,
        &*call.request.info.verb,
        representation(call, format),
    ) {
        (Shape::Metadata, "get", Some((true, _))) => {
            "you requested PartialObjectMetadataList, but the requested object is not a list"
        }
        (Shape::Metadata, "list", Some((false, _))) => {
            "you requested PartialObjectMetadata, but the requested object is a list"
        }
        _ => return Ok(()),
    };
    Err(Status::new(406, "NotAcceptable", why))
}

/// Returns whether the accepted kind of `meta.k8s.io` is a list, and whether it is of `v1beta1`.
fn representation(call: &Call, format: Format) -> Option<(bool, bool)> {
    let kind = match format.shape {
        Shape::Whole => return None,
        Shape::Metadata => "PartialObjectMetadata",
        Shape::Table => "Table",
    };
    let mut all = choices(call.request.header(header::ACCEPT)?).into_iter();
    let choice = all.find(|choice| {
        choice.get("as").starts_with(kind) && matches!(choice.get("v"), "v1" | "v1beta1")
    })?;
    Some((
        choice.get("as").ends_with("List"),
        choice.get("v") == "v1beta1",
    ))
}

/// Encodes JSON in another media type: an object or a list of `kind`, a Table or a Status. Fails
/// with 406 if it has no such encoding.
pub(crate) fn encode(media: Media, kind: &Kind, json: Vec<u8>) -> Result<Vec<u8>> {
    if media == Media::Json {
        return Ok(json);
    }
    let tree = Tree::parse_stored(json.into()).map_err(Status::internal)?;
    match media {
        Media::Yaml => Ok(wire::to_yaml(&tree, tree.root()).into_bytes()),
        _ => wire::any_to_protobuf(kind, &tree),
    }
}

impl Encoder {
    /// Metadata is the same in every version, so it can be read while a converter is down.
    fn converts(&self) -> bool {
        self.format.shape != Shape::Metadata || self.call.is_redacted()
    }

    fn needs_conversion(&self, object: &Object) -> bool {
        self.converts() && self.call.needs_conversion(object)
    }

    async fn items(&self, mut objects: Vec<Arc<Object>>) -> Result<Vec<Item>> {
        if self.converts() {
            let converted = self.call.convert_all(&mut objects).await;
            // The objects are already deleted, so they are reported in the version that they have.
            if self.call.request.info.verb != "deletecollection" {
                converted?;
            }
        }
        Ok(objects.into_iter().map(Item::stored).collect())
    }

    fn status(&self, status: &Status) -> Result<Vec<u8>> {
        self.reencode(status.to_json().to_string().into_bytes())
    }

    fn reencode(&self, json: Vec<u8>) -> Result<Vec<u8>> {
        match self.format.media {
            Media::Json if self.format.pretty => Ok(wire::indented(&json).unwrap_or(json)),
            media => encode(media, &self.call.kind, json),
        }
    }

    fn respond(&self, code: u16, bytes: Vec<u8>) -> ApiResponse {
        let media = self.format.media.name();
        if bytes.len() > gzip::MIN_BYTES && gzip::is_accepted(&self.call.request.headers) {
            gzip::response(code, media, Body::full(gzip::compress(&bytes)))
        } else {
            ApiResponse::new(code, media, Body::full(bytes))
        }
    }
}
