//! The verb `get`, and the conversion of objects that are read.

use super::{Call, Reply, reply::total_bytes};
use crate::{
    extend::Resource,
    offload,
    storage::{Encoded, Object},
};
use luthier_object::status::{Result, Status, go_quote};
use std::sync::Arc;
use tokio::sync::SemaphorePermit;

/// The number of objects that are parsed at once, unless a converter takes the whole list.
const MAX_CONVERTED_OBJECTS: usize = 256;

impl Call {
    pub(crate) async fn get(&self) -> Result<Reply> {
        let query = &self.request.query;
        let name = self.name();
        if query.is_on("export") {
            let why = "the export parameter, deprecated since v1.14, is no longer supported";
            return Err(Status::bad_request(why));
        }
        let found = match query.some("resourceVersion") {
            None => self.newest(name).await?,
            Some(asked) => {
                let revision = version(asked).map_err(|message| Status::new(500, "", message))?;
                let view = self.cx.storage.reached(revision).await?;
                view.collection(&self.resource.collection)
                    .get(self.namespace(), name)
                    .cloned()
            }
        };
        Ok(Reply::Stored(
            200,
            found.ok_or_else(|| self.not_found(name))?,
        ))
    }

    /// Returns whether an object's text differs from what the client must receive.
    pub(crate) fn needs_conversion(&self, object: &Object) -> bool {
        !object.is_converted && (!self.is_current(object) || self.is_redacted())
    }

    /// Replaces objects by copies in the requested version and view, where they differ.
    pub(crate) async fn convert_all(&self, objects: &mut [Arc<Object>]) -> Result<()> {
        let mut outdated = Vec::from_iter(
            objects
                .iter_mut()
                .filter(|object| self.needs_conversion(object)),
        );
        let is_one_call = self.kind.custom && self.resource.converter.is_some();
        for batch in outdated.chunks_mut(if is_one_call {
            usize::MAX
        } else {
            MAX_CONVERTED_OBJECTS
        }) {
            let stored = Vec::from_iter(batch.iter().map(|object| Arc::clone(object)));
            let bytes = total_bytes(&stored);
            offload::stage_of(bytes).await;
            let _room = if is_one_call {
                self.room_to_convert(bytes).await
            } else {
                None
            };
            offload::shared_stage_of(bytes).await;

            let trees = self.trees(&stored).await?;
            for (object, tree) in batch.iter_mut().zip(trees) {
                let encoded = Encoded::new("", object.key(), &tree);
                let encoded = encoded
                    .ok_or_else(|| Status::internal("a converted object has no metadata"))?;
                let mut converted = encoded.at(object.revision());
                converted.is_converted = true;
                **object = Arc::new(converted);
            }
        }
        Ok(())
    }

    /// Waits until `bytes` fit beside the other conversions of this version. A list larger than
    /// the limit takes all of it.
    async fn room_to_convert(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let bytes = bytes.min(Resource::MAX_CONVERTING_BYTES) as u32;
        // The semaphore is never closed.
        self.resource.conversion_room.acquire_many(bytes).await.ok()
    }
}

/// Returns a `resourceVersion` as a number; Kubernetes' wording if it is none.
pub(super) fn version(text: &str) -> std::result::Result<u64, String> {
    text.parse().ok().filter(|_| !text.starts_with('+')).ok_or_else(|| {
        let shown = go_quote(text);
        format!(
            "resourceVersion: Invalid value: {shown}: strconv.ParseUint: parsing {shown}: invalid syntax"
        )
    })
}
