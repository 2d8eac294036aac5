//! ControllerRevisions: the templates that a StatefulSet or DaemonSet had, by which `kubectl rollout undo` goes back.

use crate::{
    claims,
    error::{Error, Result},
    own_writes::OwnWrites,
    pod_control::Parent,
    template::hash,
    writer::{Delete, Kind, Writer},
};
use k8s_openapi::{
    api::{
        apps::v1::{ControllerRevision, DaemonSet, StatefulSet},
        core::v1::PodTemplateSpec,
    },
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, runtime::RawExtension},
};
use kube::ResourceExt;
use luthier_kube::{ObjectKey, Objects, version_of};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

/// The part of a parent's name that the names of its revisions keep.
const MAX_PREFIX_BYTES: usize = 223;

/// The revisions of all parents of one loop.
#[derive(Debug)]
pub(crate) struct History {
    revisions: Objects<ControllerRevision>,
    writer: Writer,
    own: OwnWrites<ObjectKey>,
    /// The label that holds a revision's hash.
    label: &'static str,
}

/// The revisions of one parent.
#[derive(Clone, Debug)]
pub(crate) struct Revisions {
    /// The one of the present template.
    pub(crate) present: Arc<ControllerRevision>,
    /// All others, oldest first.
    pub(crate) past: Vec<Arc<ControllerRevision>>,
}

/// A parent that has revisions, and counts how often one's name was taken.
pub(crate) trait Revised: Kind {
    /// Whether past revisions that pods still run count against `revisionHistoryLimit`.
    const LIVE_REVISIONS_COUNT: bool;

    fn collisions(&mut self) -> &mut Option<i32>;
}

impl Revised for DaemonSet {
    const LIVE_REVISIONS_COUNT: bool = true;

    fn collisions(&mut self) -> &mut Option<i32> {
        &mut self.status.get_or_insert_default().collision_count
    }
}

impl Revised for StatefulSet {
    const LIVE_REVISIONS_COUNT: bool = false;

    fn collisions(&mut self) -> &mut Option<i32> {
        &mut self.status.get_or_insert_default().collision_count
    }
}

/// What a revision holds: the patch that brings its template back.
fn snapshot(template: &PodTemplateSpec) -> Value {
    let mut template =
        serde_json::to_value(template).expect("API objects are written as JSON all the time");
    template["$patch"] = json!("replace");
    json!({ "spec": { "template": template } })
}

/// The template that a revision holds.
pub(crate) fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision
        .data
        .as_ref()?
        .0
        .get("spec")?
        .get("template")?
        .clone();
    template.as_object_mut()?.remove("$patch");
    serde_json::from_value(template).ok()
}

impl History {
    pub(crate) fn new(
        revisions: Objects<ControllerRevision>,
        writer: Writer,
        label: &'static str,
    ) -> Self {
        Self {
            revisions,
            writer,
            own: OwnWrites::new(),
            label,
        }
    }

    pub(crate) fn cache(&self) -> &Objects<ControllerRevision> {
        &self.revisions
    }

    /// The parent is gone.
    pub(crate) fn forget(&self, key: &ObjectKey) {
        self.own.forget(key);
    }

    /// The revisions of `parent`, after the present template got one of its own if it had none, and the highest number.
    ///
    /// # Errors
    /// A conflict if another template has its name: the parent's count of collisions is then raised, for another name next time,
    /// and that write is noted in `parent_writes`.
    pub(crate) async fn of<P: Revised>(
        &self,
        parent: &Parent<'_, P>,
        template: &PodTemplateSpec,
        parent_writes: &OwnWrites<ObjectKey>,
    ) -> Result<Revisions> {
        let Parent {
            key,
            object,
            selector,
            ..
        } = parent;
        self.revisions.observed(self.own.last(key).0).await;
        let claims = claims::find(&self.revisions, *object, selector, |_| true);
        let mut all = claims::settle(&self.writer, *object, selector, None, claims).await?;
        all.sort_by_key(|r| {
            (
                r.revision,
                r.metadata.creation_timestamp.clone(),
                r.name_any(),
            )
        });
        let data = snapshot(template);
        let highest = all.last().map_or(0, |r| r.revision);
        // Another controller manager may have serialized the same template differently.
        let same = all
            .iter()
            .rposition(|r| r.data.as_ref().is_some_and(|d| d.0 == data))
            .or_else(|| {
                all.iter()
                    .rposition(|r| template_of(r).as_ref() == Some(template))
            });
        let present = match same.map(|i| all.remove(i)) {
            Some(r) if r.revision == highest => r,
            Some(r) => {
                let next = highest + 1;
                let renumbered = self.writer.amend(&*r, |r| {
                    r.revision = next;
                    true
                });
                Arc::new(renumbered.await?)
            }
            None => Arc::new(
                self.make(parent, template, data, highest + 1, parent_writes)
                    .await?,
            ),
        };
        self.own.wrote(key, version_of(&*present));
        Ok(Revisions { present, past: all })
    }

    async fn make<P: Revised>(
        &self,
        parent: &Parent<'_, P>,
        template: &PodTemplateSpec,
        data: Value,
        revision: i64,
        parent_writes: &OwnWrites<ObjectKey>,
    ) -> Result<ControllerRevision> {
        let Parent { key, object, .. } = parent;
        // The revision may be missing because the parent was deleted.
        self.writer.confirm(*object).await?;
        let prefix = key.name.get(..MAX_PREFIX_BYTES).unwrap_or(&key.name);
        let collisions = P::clone(object).collisions().unwrap_or(0);
        let id = hash(template, collisions);
        let mut labels = template
            .metadata
            .as_ref()
            .and_then(|m| m.labels.clone())
            .unwrap_or_default();
        labels.insert(self.label.to_owned(), id.clone());
        let new = ControllerRevision {
            metadata: ObjectMeta {
                name: Some(format!("{}-{id}", prefix.trim_end_matches('.'))),
                namespace: Some(key.namespace.clone()),
                labels: Some(labels),
                annotations: object.meta().annotations.clone(),
                owner_references: Some(vec![parent.owner.clone()]),
                ..Default::default()
            },
            data: Some(RawExtension(data)),
            revision,
        };
        let taken = match self.writer.create(&new).await {
            Err(e) if e.has_code(409) => e,
            made => return made,
        };
        let there: Option<ControllerRevision> = self
            .writer
            .get(Some(&key.namespace), &new.name_any())
            .await?;
        match there {
            Some(r) if r.data == new.data => Ok(r),
            Some(_) => {
                let raised = self.writer.amend_status(*object, |p| {
                    *p.collisions() = Some(collisions + 1);
                });
                parent_writes.wrote(key, version_of(&raised.await?));
                Err(Error::conflict("name a revision of", key))
            }
            None => Err(taken),
        }
    }

    /// Deletes the oldest past revisions beyond `limit` that no pod runs; `live` are their names or hashes.
    pub(crate) async fn trim<P: Revised>(
        &self,
        past: &[Arc<ControllerRevision>],
        live: &BTreeSet<&str>,
        limit: Option<i32>,
    ) -> Result<()> {
        let Ok(limit) = usize::try_from(limit.unwrap_or(10)) else {
            return Ok(());
        };
        let runs = |r: &&Arc<ControllerRevision>| {
            let by_hash = r
                .labels()
                .get(self.label)
                .is_some_and(|h| live.contains(h.as_str()));
            by_hash || live.contains(r.metadata.name.as_deref().unwrap_or(""))
        };
        let old: Vec<_> = past.iter().filter(|r| !runs(r)).collect();
        let counted = if P::LIVE_REVISIONS_COUNT {
            past.len()
        } else {
            old.len()
        };
        for revision in old.into_iter().take(counted.saturating_sub(limit)) {
            self.writer
                .delete_unchanged(&**revision, Delete::default())
                .await?;
        }
        Ok(())
    }

    /// The hash by which pods of a revision are labelled. Without the label, its name serves.
    pub(crate) fn hash_of<'a>(&self, revision: &'a ControllerRevision) -> &'a str {
        let hash = revision.labels().get(self.label);
        hash.or(revision.metadata.name.as_ref())
            .map_or("", String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_gives_its_template_back() {
        let template = PodTemplateSpec {
            metadata: Some(ObjectMeta {
                labels: Some([("app".to_owned(), "web".to_owned())].into()),
                ..Default::default()
            }),
            spec: None,
        };
        let revision = ControllerRevision {
            data: Some(RawExtension(snapshot(&template))),
            ..Default::default()
        };
        assert_eq!(template_of(&revision), Some(template));
        assert_eq!(
            revision.data.unwrap().0["spec"]["template"]["$patch"],
            "replace"
        );
    }
}
