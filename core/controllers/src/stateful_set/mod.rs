//! StatefulSets: numbered pods that keep their names and volumes.

mod plan;
mod storage;

use crate::{
    claims,
    error::{Error, Result},
    history::{History, template_of},
    own_writes::OwnWrites,
    pod_control::{Parent, PodControl},
    template,
    time::{now, until},
    writer::Writer,
};
use async_trait::async_trait;
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet},
    core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec},
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects, Recorder, owned_by, version_of};
pub(crate) use plan::REVISION;
use plan::{Names, New, ordinal};
use std::collections::BTreeSet;

/// Keeps StatefulSets up.
#[derive(Debug)]
pub(crate) struct StatefulSets {
    sets: Objects<StatefulSet>,
    claims: Objects<PersistentVolumeClaim>,
    pods: PodControl,
    history: History,
    writer: Writer,
    own: OwnWrites<ObjectKey>,
}

impl StatefulSets {
    pub(crate) fn new(
        sets: Objects<StatefulSet>,
        pods: Objects<Pod>,
        claims: Objects<PersistentVolumeClaim>,
        revisions: Objects<ControllerRevision>,
        writer: Writer,
        recorder: Recorder,
    ) -> Self {
        Self {
            sets,
            claims,
            pods: PodControl::new(pods, writer.clone(), recorder),
            history: History::new(revisions, writer.clone(), "controller.kubernetes.io/hash"),
            writer,
            own: OwnWrites::new(),
        }
    }
}

#[async_trait]
impl ControlLoop for StatefulSets {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "statefulset-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.sets);
        let sets = self.sets.clone();
        s.watch(&**self.pods.cache(), move |pod: &Pod| {
            claims::parents(pod, &sets, |s| claims::selector(&s.spec.as_ref()?.selector))
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.sets.observed(self.own.last(key).0).await;
        let Some(set) = self.sets.get(key) else {
            self.pods.forget(key);
            self.history.forget(key);
            self.own.forget(key);
            return Ok(Next::Done);
        };
        let Some((spec, selector)) = set
            .spec
            .as_ref()
            .and_then(|s| Some((s, claims::selector(&s.selector)?)))
        else {
            return Ok(Next::Done);
        };
        let parent = Parent {
            key,
            object: &*set,
            owner: owned_by(&*set),
            selector: &selector,
        };
        self.pods.settled(&parent).await?;
        let pods = self
            .pods
            .claim(&parent, |p| ordinal(p, &key.name).is_some())
            .await?;
        let revisions = self.history.of(&parent, &spec.template, &self.own).await?;
        let known = set
            .status
            .as_ref()
            .and_then(|s| s.current_revision.as_deref());
        let before = revisions
            .past
            .iter()
            .find(|r| Some(r.name_any().as_str()) == known);
        let before = before.unwrap_or(&revisions.present);
        let (current, update) = (before.name_any(), revisions.present.name_any());
        let at = now(&cx.env);
        let names = Names {
            current: &current,
            update: &update,
        };
        let plan = plan::plan(&set, &pods, names, at);

        // The policy may have changed since a claim was created, so every pod's claims are checked.
        if set.metadata.deletion_timestamp.is_none() {
            self.claims.ready().await;
            let start = spec.ordinals.as_ref().and_then(|o| o.start).unwrap_or(0);
            let wanted = start..start + spec.replicas.unwrap_or(1);
            for pod in &pods {
                let number = ordinal(pod, &key.name).unwrap_or(-1);
                let leaving = (!wanted.contains(&number)).then_some(&**pod);
                for claim in storage::claims(&set, number) {
                    if let Some(claim) = self.claims.get(&luthier_kube::key_of(&claim)) {
                        self.apply_retention(&set, &claim, leaving).await?;
                    }
                }
            }
        }
        self.pods.delete(&parent, &plan.delete).await?;
        let mut new = vec![];
        for n in &plan.create {
            self.keep_claims(&set, n.ordinal).await?;
            let (revision, old) = if n.updated {
                (&update, None)
            } else {
                (&current, template_of(before))
            };
            new.push(pod(
                &set,
                old.as_ref().unwrap_or(&spec.template),
                *n,
                revision,
                &parent,
            ));
        }
        let (_, made) = self.pods.create(&parent, new).await;
        if set.status.as_ref() != Some(&plan.status) {
            let written = self
                .writer
                .amend_status(&*set, |s| s.status = Some(plan.status.clone()));
            self.own.wrote(key, version_of(&written.await?));
        }
        made?;
        let mut live: BTreeSet<&str> = pods
            .iter()
            .filter_map(|p| p.labels().get(REVISION))
            .map(String::as_str)
            .collect();
        live.insert(&current);
        self.history
            .trim(&revisions.past, &live, spec.revision_history_limit)
            .await?;
        Ok(match plan.again.and_then(|t| until(t, at)) {
            Some(wait) => Next::After(wait),
            None => Next::Done,
        })
    }
}

impl StatefulSets {
    /// Makes the claims of a pod that are missing, and gives them the owners that the retention policy asks for.
    async fn keep_claims(&self, set: &StatefulSet, ordinal: i32) -> Result<()> {
        self.claims.ready().await;
        for mut wanted in storage::claims(set, ordinal) {
            let Some(claim) = self.claims.get(&luthier_kube::key_of(&wanted)) else {
                wanted.metadata.owner_references = storage::owners(set, &wanted, None);
                match self.writer.create(&wanted).await {
                    Err(e) if !e.has_code(409) => return Err(e),
                    _ => continue,
                }
            };
            if claim.metadata.deletion_timestamp.is_some() {
                return Err(Error::invalid(
                    "use",
                    claim.name_any(),
                    "the claim is being deleted",
                ));
            }
            self.apply_retention(set, &claim, None).await?;
        }
        Ok(())
    }

    /// Gives a claim the owners that the retention policy asks for.
    async fn apply_retention(
        &self,
        set: &StatefulSet,
        claim: &PersistentVolumeClaim,
        leaving: Option<&Pod>,
    ) -> Result<()> {
        if storage::owners(set, claim, leaving).is_none() {
            return Ok(());
        }
        let changed = self.writer.amend(claim, |claim| {
            if let Some(owners) = storage::owners(set, claim, leaving) {
                claim.metadata.owner_references = Some(owners);
            }
            true
        });
        match changed.await {
            Ok(written) => self.claims.observed(version_of(&written)).await,
            Err(e) if e.has_code(404) || e.is_gone() => {}
            Err(e) => return Err(e),
        }
        Ok(())
    }
}

fn pod(
    set: &StatefulSet,
    template: &PodTemplateSpec,
    new: New,
    revision: &str,
    parent: &Parent<'_, StatefulSet>,
) -> Pod {
    let mut pod = template::pod(
        template,
        &parent.key.namespace,
        &parent.key.name,
        parent.owner.clone(),
    );
    let name = format!("{}-{}", parent.key.name, new.ordinal);
    pod.metadata.generate_name = None;
    pod.metadata.name = Some(name.clone());
    let labels = pod.labels_mut();
    labels.insert(REVISION.into(), revision.into());
    labels.insert("statefulset.kubernetes.io/pod-name".into(), name.clone());
    labels.insert(
        "apps.kubernetes.io/pod-index".into(),
        new.ordinal.to_string(),
    );
    if let Some(spec) = &mut pod.spec {
        spec.hostname = Some(name);
        spec.subdomain = set
            .spec
            .as_ref()
            .and_then(|s| s.service_name.clone())
            .filter(|n| !n.is_empty());
    }
    storage::mount(set, &mut pod, new.ordinal);
    pod
}
