//! Subresources that show an object as one of another kind.

use super::{
    Call, Change, Reply, decode,
    metadata::{metadata, text},
    patch,
    repairable::Fault,
    scale,
};
use crate::{
    extend::{Outcome, Projection, restore},
    request::check_write_options,
};
use bytes::Bytes;
use luthier_object::{
    kinds::Kind,
    managed_fields::{self, Manager},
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
                scale::mark_absent_replicas(call, old, &mut view);
                patch(&call.cx, &call.request, self.kind, Some(&view), &self.body)?
            }
        };
        check_view(call, &mut view, old)?;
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
        // This checks the configuration against the view's kind and schema. Kubernetes checks the
        // result of the merge, so the name and the namespace may be left out. Source:
        // `applyPatch` in `k8s.io/apiserver/pkg/endpoints/handlers/patch.go`.
        let mut identity = empty_object(self.kind);
        share_metadata(&mut identity, old, &["name", "namespace"]);
        let mut checked = patch(
            &call.cx,
            &call.request,
            self.kind,
            Some(&identity),
            &self.body,
        )?;
        check_view(call, &mut checked, old)?;

        let (view, _) = managed_fields::read_config(&self.body)?;
        let mut config = empty_object(&call.kind);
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

        // Replicas that lose their last owner become 0, as in a Scale, and not the object's default.
        if call.subresource() == "scale" && view.path(&["spec", "replicas"]).is_none() {
            let manager = Manager::of(&call.request, &call.kind, true);
            let now = call.cx.time();
            let merged =
                managed_fields::apply(&call.kind, Some(old), &config, &manager, true, &now)?;
            let mut scale = self.projection.project(&merged, true)?;
            scale::mark_absent_replicas(call, old, &mut scale);
            self.projection.merge(&scale, &mut new, false)?;
        }
        Ok(new)
    }
}

/// Rejects a view that is not one of `old`, or whose own metadata is invalid.
fn check_view(call: &Call, view: &mut Tree, old: &Tree) -> Result<()> {
    call.match_namespace(view)?;
    call.match_name(view)?;
    call.match_uid(view, Some(old))?;
    scale::check_metadata(call, view)
}

fn empty_object(kind: &Kind) -> Tree {
    let mut object = Tree::object();
    object.set(object.root(), "kind", &*kind.kind);
    object.set(object.root(), "apiVersion", &kind.api_version());
    object
}
