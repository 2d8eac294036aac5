//! Writes that go on while the converter of a custom kind fails.
//!
//! Metadata is the same in every version. So a deletion or a patch of metadata can leave the object
//! in the version in which it is stored. The garbage collector relies on that when the namespace of
//! a conversion webhook is deleted.

use super::Call;
use crate::{extend::Resource, request::Info};
use bytes::Bytes;
use http::header;
use luthier_object::{status::Result, tree::Tree};
use std::sync::Arc;

impl Call {
    /// Returns this request in the version in which the object is stored, if the object cannot be
    /// converted. Admission sees it as a request in that version.
    pub(super) async fn without_conversion(&self, name: &str) -> Result<Option<Self>> {
        if !self.has_fallible_converter() {
            return Ok(None);
        }
        let Some(object) = self.newest(name).await? else {
            return Ok(None);
        };
        if let Ok(tree) = self.tree(&object).await
            && self.encode(name, &tree).await.is_ok()
        {
            return Ok(None);
        }
        let tree = object.tree();
        let version = tree.text(tree.root(), &["apiVersion"]);
        let version = version.rsplit('/').next().unwrap_or_default();
        let served = self
            .cx
            .catalog
            .get(&self.kind.group, version, &self.kind.plural);
        let mut versions = served.iter().chain(&self.resource.unserved);
        let Some(own) = versions.find(|own| own.kind.version == version) else {
            return Ok(None);
        };
        let mut resource = Resource::clone(own);
        resource.converter.clone_from(&self.resource.converter);
        resource.stored = resource.kind.clone();
        let request = self.request.retarget(Info {
            version: version.into(),
            ..self.request.info.clone()
        });
        Ok(Some(Self::new(
            self.cx.clone(),
            request,
            Arc::new(resource),
        )))
    }

    fn has_fallible_converter(&self) -> bool {
        self.kind.custom && self.resource.converter.is_some()
    }

    /// Returns whether the client can read a response in the version of `other`.
    pub(super) fn can_read(&self, other: &Self) -> bool {
        let accept = self.request.header(header::ACCEPT).unwrap_or("");
        other.kind.version == self.kind.version || accept.contains("as=PartialObjectMetadata")
    }

    pub(super) fn patches_only_metadata(&self, body: &Bytes) -> bool {
        if !self.has_fallible_converter() {
            return false;
        }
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
}
