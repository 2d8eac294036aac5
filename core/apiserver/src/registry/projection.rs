//! Subresources that show an object as one of another kind.

use super::{
    Call, Change, Reply, decode,
    metadata::{metadata, text},
    patch,
    repairable::Fault,
};
use crate::{
    extend::{Outcome, Projection, restore},
    request::check_write_options,
};
use bytes::Bytes;
use luthier_object::{
    kinds::Kind,
    managed_fields,
    status::{Result, Status},
    tree::Tree,
};

const SHARED_METADATA: [&str; 5] = [
    "name",
    "namespace",
    "uid",
    "resourceVersion",
    "creationTimestamp",
];

/// Returns the view of an object, with the metadata that identifies it.
pub(crate) fn view_of(
    projection: &dyn Projection,
    object: &Tree,
    for_update: bool,
) -> Result<Tree> {
    let mut view = projection.project(object, for_update)?;
    share_metadata(&mut view, object, &SHARED_METADATA);
    Ok(view)
}

fn share_metadata(to: &mut Tree, from: &Tree, names: &[&str]) {
    if let (at, Some(source)) = (metadata(to), from.path(&["metadata"])) {
        names
            .iter()
            .for_each(|name| restore(to, at, from, source, name));
    }
}

impl Call {
    pub(super) async fn project(
        &self,
        kind: &Kind,
        projection: &dyn Projection,
        body: Bytes,
    ) -> Result<Reply> {
        let object = if self.request.info.verb == "get" {
            self.target().await?
        } else {
            let given = if self.request.info.verb == "update" {
                check_write_options(&self.request.query, "UpdateOptions")?;
                Some(decode(&self.request, kind, body.clone())?)
            } else {
                // The patch types are those of the parent.
                self.check_patch_request(&self.kind).map(|()| None)?
            };
            self.update(&ViewChange {
                kind,
                projection,
                body,
                given,
            })
            .await?
        };
        Ok(Reply::Outcome(Outcome::Object(
            200,
            view_of(projection, &object, false)?,
        )))
    }
}

struct ViewChange<'a> {
    kind: &'a Kind,
    projection: &'a dyn Projection,
    body: Bytes,
    /// The view that a PUT has sent.
    given: Option<Tree>,
}

impl Change for ViewChange<'_> {
    fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree> {
        let old = old.ok_or_else(|| call.not_found(call.name()))?;
        let mut view = match &self.given {
            Some(given) => given.clone(),
            None if call.request.is_apply() => return self.apply_config(call, old),
            None => {
                let mut view = view_of(self.projection, old, true)?;
                super::scale::mark_absent_replicas(call, old, &mut view);
                patch(&call.cx, &call.request, self.kind, Some(&view), &self.body)?
            }
        };
        call.match_namespace(&mut view)?;
        call.match_name(&mut view)?;
        call.match_uid(&view, Some(old))?;
        let mut new = old.clone();
        self.projection.merge(&view, &mut new, false)?;
        let at = metadata(&mut view);
        if !text(&view, at, "resourceVersion").is_empty() {
            share_metadata(&mut new, &view, &["resourceVersion"]);
        }
        Ok(new)
    }

    fn repairable(
        &self,
        call: &Call,
        old: Option<&Tree>,
        rejection: &Status,
    ) -> Option<(Tree, Fault)> {
        Fault::overflow(call, self.kind, &self.body, rejection, |body| {
            let given = self.given.clone();
            Self {
                body,
                given,
                ..*self
            }
            .apply(call, old)
        })
    }
}

impl ViewChange<'_> {
    /// Applies the view as a configuration of the object, so that ownership is the object's.
    fn apply_config(&self, call: &Call, old: &Tree) -> Result<Tree> {
        // This checks the configuration against the view's kind and schema.
        let mut checked = patch(&call.cx, &call.request, self.kind, None, &self.body)?;
        call.match_namespace(&mut checked)?;
        call.match_uid(&checked, Some(old))?;
        let (view, _) = managed_fields::read_config(&self.body)?;
        let mut config = Tree::object();
        config.set(config.root(), "kind", &*call.kind.kind);
        config.set(config.root(), "apiVersion", &call.kind.api_version());
        share_metadata(&mut config, &view, &["name", "resourceVersion"]);
        self.projection.merge(&view, &mut config, true)?;
        let mut new = patch(
            &call.cx,
            &call.request,
            &call.kind,
            Some(old),
            &config.bytes().into(),
        )?;
        call.match_name(&mut new)?;
        Ok(new)
    }
}
