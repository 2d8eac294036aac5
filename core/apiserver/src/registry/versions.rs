//! Writes that go on while the converter of a custom kind fails.
//!
//! Metadata is the same in every version. So a deletion or a patch of metadata can leave the object
//! in the version in which it is stored. The garbage collector relies on that when the namespace of
//! a conversion webhook is deleted.

use super::Call;
use crate::{extend::Resource, storage::Object};
use bytes::Bytes;
use http::header;
use luthier_object::{status::Result, tree::Tree};
use std::sync::Arc;

impl Call {
    /// Returns this request in the version in which the object is stored, if the client can read that
    /// and the object cannot be converted.
    pub(super) async fn without_conversion(&self, name: &str) -> Result<Option<Self>> {
        let Some(object) = self.newest(name).await? else {
            return Ok(None);
        };
        let other = self
            .in_version_of(&object)
            .filter(|other| self.can_read(other));
        if other.is_some()
            && let Ok(tree) = self.tree(&object).await
            && self.encode(name, &tree).await.is_ok()
        {
            return Ok(None);
        }
        Ok(other)
    }

    /// Returns this request in the version in which an object is stored. Admission sees it as a
    /// request in that version.
    pub(super) fn in_version_of(&self, object: &Object) -> Option<Self> {
        if !self.has_fallible_converter() {
            return None;
        }
        let version = object.version();
        let served = self
            .cx
            .catalog
            .get(&self.kind.group, version, &self.kind.plural);
        let mut versions = served.iter().chain(&self.resource.unserved);
        let own = versions.find(|own| own.kind.version == version)?;
        let mut resource = Resource::clone(own);
        resource.stored = resource.kind.clone();
        let request = self.request.in_version(version);
        Some(Self::new(self.cx.clone(), request, Arc::new(resource)))
    }

    fn has_fallible_converter(&self) -> bool {
        self.kind.custom && self.resource.converter.is_some()
    }

    /// Returns whether the client can read a response in the version of `other`.
    fn can_read(&self, other: &Self) -> bool {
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
