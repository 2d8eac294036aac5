//! ControllerRevisions: the past templates of a StatefulSet or DaemonSet, which
//! `kubectl rollout undo` restores.
//!
//! Source: `pkg/controller/history/controller_history.go`.

use crate::{
    controller_ref,
    error::{Error, Result},
    expectations::Expectations,
    pod_control::Parent,
    template::hash,
    writer::{DeleteOptions, Kind, Writer},
};
use k8s_openapi::{
    api::{
        apps::v1::{ControllerRevision, DaemonSet, StatefulSet},
        core::v1::PodTemplateSpec,
    },
    apimachinery::pkg::{apis::meta::v1::ObjectMeta, runtime::RawExtension},
};
use kube::ResourceExt;
use luthier_env::lock;
use luthier_kube::{ObjectKey, Objects, Selects, VersionedField, version_of};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

/// The maximum length of the parent's name within the name of a revision.
const MAX_PREFIX_BYTES: usize = 223;

/// The manager of the ControllerRevisions of one controller's parents.
#[derive(Debug)]
pub(crate) struct History {
    revisions: Objects<ControllerRevision>,
    writer: Writer,
    expectations: Expectations<ObjectKey>,
    /// The label that holds a revision's hash.
    label: &'static str,
    /// The UID of each parent's latest revision, with its template. A revision's data is immutable.
    latest: Mutex<BTreeMap<ObjectKey, (Option<String>, Box<PodTemplateSpec>)>>,
}

/// The revisions of one parent.
#[derive(Clone, Debug)]
pub(crate) struct Revisions {
    /// The revision of the current template.
    pub(crate) latest: Arc<ControllerRevision>,
    /// All other revisions, oldest first.
    pub(crate) past: Vec<Arc<ControllerRevision>>,
}

/// A kind that has ControllerRevisions and a `status.collisionCount`.
pub(crate) trait Revisioned: Kind + Selects {
    /// Whether past revisions that pods still run count against `revisionHistoryLimit`.
    const LIVE_REVISIONS_COUNT: bool;

    fn collisions(&mut self) -> &mut Option<i32>;
}

impl Revisioned for DaemonSet {
    const LIVE_REVISIONS_COUNT: bool = true;

    fn collisions(&mut self) -> &mut Option<i32> {
        &mut self.status.get_or_insert_default().collision_count
    }
}

impl Revisioned for StatefulSet {
    const LIVE_REVISIONS_COUNT: bool = false;

    fn collisions(&mut self) -> &mut Option<i32> {
        &mut self.status.get_or_insert_default().collision_count
    }
}

/// Returns a revision's data: the strategic merge patch that restores `template`.
fn snapshot(template: &PodTemplateSpec) -> Value {
    let mut template = crate::json::to_value(template).expect("a template comes from a response");
    template["$patch"] = json!("replace");
    json!({ "spec": { "template": template } })
}

fn number(revision: &ControllerRevision) -> i64 {
    revision.revision.optional().copied().unwrap_or(0)
}

/// Returns the template stored in a revision.
pub(crate) fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision
        .data
        .optional()?
        .0
        .get("spec")?
        .get("template")?
        .clone();
    template.as_object_mut()?.remove("$patch");
    crate::json::from_value(&template).ok()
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
            expectations: Expectations::new(),
            label,
            latest: Mutex::default(),
        }
    }

    pub(crate) fn cache(&self) -> &Objects<ControllerRevision> {
        &self.revisions
    }

    /// Drops the state kept for a deleted parent.
    pub(crate) fn forget(&self, key: &ObjectKey) {
        self.expectations.forget(key);
        lock(&self.latest).remove(key);
    }

    /// Returns whether an earlier sync found `template` in `revision`, which spares serializing it.
    fn is_known_match(
        &self,
        key: &ObjectKey,
        revision: &ControllerRevision,
        template: &PodTemplateSpec,
    ) -> bool {
        let latest = lock(&self.latest);
        let known = latest.get(key);
        known.is_some_and(|(uid, known)| *uid == revision.metadata.uid && **known == *template)
    }

    /// Returns the revisions of `parent`, after making sure that `template` has a revision and that
    /// it has the highest number.
    ///
    /// # Errors
    /// A conflict if a revision of another template has the same name. The parent's collision count
    /// is then incremented, so that the retry uses another name, and that write is recorded in
    /// `parent_writes`.
    pub(crate) async fn sync<P: Revisioned>(
        &self,
        parent: &Parent<'_, P>,
        template: &PodTemplateSpec,
        parent_writes: &Expectations<ObjectKey>,
    ) -> Result<Revisions> {
        let Parent {
            key,
            object,
            selector,
            ..
        } = parent;
        self.revisions.observed(self.expectations.last(key).0).await;
        let claims = controller_ref::find(&self.revisions, *object, selector, |_| true);
        let mut all =
            controller_ref::adopt_and_release(&self.writer, *object, selector, None, claims)
                .await?;
        all.sort_by_key(|r| {
            (
                r.revision,
                r.metadata.creation_timestamp.clone(),
                r.name_any(),
            )
        });
        if let Some(latest) = all.pop_if(|r| self.is_known_match(key, r, template)) {
            return Ok(Revisions { latest, past: all });
        }

        let data = snapshot(template);
        let highest = all.last().map_or(0, |r| number(r));
        // Another controller manager may have serialized the same template differently.
        let same = all
            .iter()
            .rposition(|r| r.data.optional().is_some_and(|d| d.0 == data))
            .or_else(|| {
                all.iter()
                    .rposition(|r| template_of(r).as_ref() == Some(template))
            });
        let latest = match same.map(|i| all.remove(i)) {
            Some(r) if number(&r) == highest => r,
            Some(r) => {
                let next = highest + 1;
                let renumbered =
                    self.writer
                        .update(&*r, "the template has returned to this revision", |r| {
                            r.revision = VersionedField::present(next);
                            true
                        });
                Arc::new(renumbered.await?)
            }
            None => Arc::new(
                self.create_revision(parent, template, data, highest + 1, parent_writes)
                    .await?,
            ),
        };
        self.expectations.record_write(key, version_of(&*latest));
        let known = (latest.uid(), Box::new(template.clone()));
        lock(&self.latest).insert((*key).clone(), known);
        Ok(Revisions { latest, past: all })
    }

    async fn create_revision<P: Revisioned>(
        &self,
        parent: &Parent<'_, P>,
        template: &PodTemplateSpec,
        data: Value,
        revision: i64,
        parent_writes: &Expectations<ObjectKey>,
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
            data: VersionedField::present(RawExtension(data)),
            revision: VersionedField::present(revision),
        };
        let taken = match self
            .writer
            .create(&new, "no revision has the current template")
            .await
        {
            Err(e) if e.has_code(409) => e,
            result => return result,
        };
        let existing: Option<ControllerRevision> = self
            .writer
            .get(Some(&key.namespace), &new.name_any())
            .await?;
        match existing {
            Some(r) if r.data == new.data => Ok(r),
            Some(_) => {
                let raised = self.writer.update_status(*object, |p| {
                    *p.collisions() = Some(collisions + 1);
                });
                parent_writes.record_write(key, version_of(&raised.await?));
                Err(Error::conflict("name a revision of", key))
            }
            None => Err(taken),
        }
    }

    /// Deletes the oldest past revisions that exceed `limit` and that no pod uses. `live` holds the
    /// names or hashes of the revisions in use.
    pub(crate) async fn trim<P: Revisioned>(
        &self,
        past: &[Arc<ControllerRevision>],
        live: &BTreeSet<&str>,
        limit: Option<i32>,
    ) -> Result<()> {
        let Ok(limit) = usize::try_from(limit.unwrap_or(10)) else {
            return Ok(());
        };
        let is_live = |r: &&Arc<ControllerRevision>| {
            let by_hash = r
                .labels()
                .get(self.label)
                .is_some_and(|h| live.contains(h.as_str()));
            by_hash || live.contains(r.metadata.name.as_deref().unwrap_or(""))
        };
        let old: Vec<_> = past.iter().filter(|r| !is_live(r)).collect();
        let counted = if P::LIVE_REVISIONS_COUNT {
            past.len()
        } else {
            old.len()
        };
        for revision in old.into_iter().take(counted.saturating_sub(limit)) {
            self.writer
                .delete_unchanged(
                    &**revision,
                    DeleteOptions::because("it exceeds revisionHistoryLimit"),
                )
                .await?;
        }
        Ok(())
    }

    /// Returns the hash with which a revision's pods are labelled, or its name if it has no hash
    /// label.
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
    fn template_round_trips_through_a_revision() {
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
