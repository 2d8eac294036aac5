//! Custom resources whose definition names a conversion webhook. Webhooks are not called.
//!
//! A request that needs a conversion is rejected. Metadata is the same in every version, so
//! reading it, patching it and deleting an object work through any version and leave the object in
//! the version that it is stored in. The garbage collector and namespace deletion rely on that.

use super::Call;
use crate::{
    custom::{self, Definition},
    http::{ApiResponse, Shape},
    kinds::Kind,
    request::Request,
    status::Result,
    tree::Tree,
};
use bytes::Bytes;
use http::header;
use std::sync::Arc;

impl Call {
    /// Returns whether this request leaves objects in their stored version.
    pub(super) fn skips_conversion(&self) -> bool {
        self.webhook_definition().is_some()
            && match &*self.request.info.verb {
                "delete" | "deletecollection" => true,
                "get" | "list" | "watch" => {
                    self.format.shape == Shape::Metadata && self.subresource().is_empty()
                }
                _ => false,
            }
    }

    /// Performs a patch of metadata in the object's stored version, and rejects any other write
    /// that is not in the storage version. Returns none for a request that goes on as usual.
    pub(super) async fn write_without_webhook(&self, body: &Bytes) -> Result<Option<ApiResponse>> {
        let verb = &*self.request.info.verb;
        let (Some(definition), "create" | "update" | "patch") = (self.webhook_definition(), verb)
        else {
            return Ok(None);
        };
        if verb == "patch" && self.subresource().is_empty() && self.patches_only_metadata(body) {
            let found = self.server.read(&self.kind, self.namespace(), self.name());
            let object = found.await?.ok_or_else(|| self.not_found(self.name()))?;
            let object = object.tree();
            let version = object.text(object.root(), &["apiVersion"]);
            let version = version.rsplit('/').next().unwrap_or_default();
            // The response is in the stored version, which the client must be able to read.
            if (self.format.shape == Shape::Metadata || self.kind.version == version)
                && let Some(kind) = definition.version(&self.server.kinds(), &self.kind, version)
            {
                return self.patch_in(kind, body.clone()).await.map(Some);
            }
        }
        if self.kind.version == self.stored.version {
            return Ok(None);
        }
        Err(custom::needs_webhook(
            &self.stored,
            &self.kind.api_version(),
        ))
    }

    fn webhook_definition(&self) -> Option<&Definition> {
        let definition = self.kind.definition.as_deref();
        definition.filter(|definition| definition.has_conversion_webhook())
    }

    fn patches_only_metadata(&self, body: &Bytes) -> bool {
        // A malformed patch is reported by the usual path.
        let Ok(patch) = Tree::parse(body.clone()) else {
            return false;
        };
        let media = self.request.header(header::CONTENT_TYPE).unwrap_or("");
        if media.starts_with("application/merge-patch+json") {
            let mut fields = patch.fields(patch.root());
            return fields.all(|(name, _)| name == "metadata");
        }
        media.starts_with("application/json-patch+json")
            && patch.items(patch.root()).all(|operation| {
                let paths = ["path", "from"].map(|name| patch.field_str(operation, name));
                let mut paths = paths.into_iter().flatten();
                paths.all(|path| path.starts_with("/metadata/"))
            })
    }

    /// Repeats this patch with `kind` as both the requested version and the storage version.
    async fn patch_in(&self, kind: Arc<Kind>, body: Bytes) -> Result<ApiResponse> {
        let request = Request::new(
            self.request.identity.clone(),
            self.request.info.clone(),
            self.request.query.clone(),
            self.request.headers.clone(),
        );
        // A copy, so that the object's version is checked again when it is read.
        let stored = Arc::new(Kind::clone(&kind));
        let mut call = Self::new(self.server.clone(), request, kind, self.format);
        call.stored = stored;
        let answer = call.patch(body).await;
        for warning in call.request.warnings() {
            self.request.warn(warning);
        }
        answer
    }
}
