//! ReplicaSets and ReplicationControllers: so many pods of one template.

mod counts;
pub(crate) mod ranking;

use crate::{
    claims, conditions,
    error::{Error, Result},
    own_writes::OwnWrites,
    pod_control::{BURST, Parent, PodControl},
    pod_facts::{is_active, is_terminating},
    template,
    time::{lull, now, stamp, until},
    writer::{Kind, Writer},
};
use async_trait::async_trait;
use counts::Counts;
use k8s_openapi::{
    api::{
        apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus},
        core::v1::{
            Pod, PodTemplateSpec, ReplicationController, ReplicationControllerCondition,
            ReplicationControllerStatus,
        },
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::core::Selector;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{
    KubeSources, ObjectKey, Objects, Recorder, controller_of, key_of, owned_by, version_of,
};
use std::{fmt::Debug, sync::Arc};

/// A kind that keeps up a number of equal pods.
pub(crate) trait Replicated: Kind {
    const LOOP: &'static str;
    fn replicas(&self) -> i32;
    fn min_ready_seconds(&self) -> i32;
    fn selector(&self) -> Option<Selector>;
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// Whether the status says this already, for this generation.
    fn says(&self, counts: &Counts, failure: Option<&Failure>) -> bool;
    fn say(&mut self, counts: &Counts, failure: Option<&Failure>, generation: Option<i64>);
}

/// Why pods could not be made or deleted.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    reason: &'static str,
    message: String,
    at: Time,
}

/// Makes and deletes pods until there are as many as `K` asks for.
#[derive(Debug)]
pub(crate) struct Replicas<K> {
    sets: Objects<K>,
    pods: PodControl,
    writer: Writer,
    own: OwnWrites<ObjectKey>,
}

impl<K: Replicated> Replicas<K> {
    pub(crate) fn new(
        sets: Objects<K>,
        pods: Objects<Pod>,
        writer: Writer,
        recorder: Recorder,
    ) -> Self {
        Self {
            sets,
            pods: PodControl::new(pods, writer.clone(), recorder),
            writer,
            own: OwnWrites::new(),
        }
    }

    fn count(
        &self,
        set: &K,
        parent: &Parent<'_, K>,
        active: &[Arc<Pod>],
        at: jiff::Timestamp,
    ) -> Counts {
        let all = claims::dependents(self.pods.cache(), set);
        let ends = |p: &&Arc<Pod>| is_terminating(p) && claims::matches(parent.selector, &***p);
        let labels = set
            .template()
            .and_then(|t| t.metadata.as_ref()?.labels.as_ref());
        let terminating = all.iter().filter(ends).count();
        counts::count(active, terminating, labels, set.min_ready_seconds(), at)
    }

    /// The pods of the whole rollout that `set` is part of.
    fn related(&self, set: &K) -> Vec<Arc<Pod>> {
        let sets = match controller_of(set) {
            Some(c) => self.sets.by_index("owner", &c.uid),
            None => self.sets.get(&key_of(set)).into_iter().collect(),
        };
        let near = sets
            .iter()
            .filter(|s| s.meta().namespace == set.meta().namespace);
        near.flat_map(|s| claims::dependents(self.pods.cache(), &**s))
            .collect()
    }
}

#[async_trait]
impl<K: Replicated> ControlLoop for Replicas<K> {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        K::LOOP
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.sets);
        let sets = self.sets.clone();
        s.watch(&**self.pods.cache(), move |pod: &Pod| {
            claims::parents(pod, &sets, K::selector)
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        self.sets.observed(self.own.last(key).0).await;
        let Some(set) = self.sets.get(key) else {
            self.pods.forget(key);
            self.own.forget(key);
            return Ok(Next::Done);
        };
        let Some(selector) = set.selector() else {
            return Ok(Next::Done);
        };
        let parent = Parent {
            key,
            object: &*set,
            owner: owned_by(&*set),
            selector: &selector,
        };
        self.pods.settled(&parent).await?;
        let mut active = self.pods.claim(&parent, is_active).await?;
        let want = usize::try_from(set.replicas()).unwrap_or(0);
        let mut trouble = Ok(());
        if set.meta().deletion_timestamp.is_none() && active.len() != want {
            self.pods.catch_up(&parent).await?;
            self.writer.confirm(&*set).await?;
            active = self.pods.claim(&parent, is_active).await?;
            trouble = if active.len() < want {
                let missing = (want - active.len()).min(BURST);
                let Some(template) = set.template() else {
                    return Ok(Next::Done);
                };
                let pod = template::pod(template, &key.namespace, &key.name, parent.owner.clone());
                self.pods
                    .create(&cx.env, &parent, vec![pod; missing])
                    .await
                    .1
            } else if active.len() > want {
                let surplus = (active.len() - want).min(BURST);
                let out =
                    ranking::least_missed(&active, &self.related(&set), surplus, now(&cx.env));
                self.pods.delete(&parent, &out).await
            } else {
                Ok(())
            };
        }
        let mut waited = false;
        let (counts, at) = loop {
            let at = now(&cx.env);
            self.pods.settled(&parent).await?;
            let active = self.pods.claim(&parent, is_active).await?;
            let counts = self.count(&set, &parent, &active, at);
            let failure = trouble.as_ref().err().map(|e| Failure {
                reason: if counts.replicas < set.replicas() {
                    "FailedCreate"
                } else {
                    "FailedDelete"
                },
                message: e.message().to_owned(),
                at: stamp(at),
            });
            if set.says(&counts, failure.as_ref()) {
                break (counts, at);
            }
            if !waited {
                waited = true;
                lull(cx).await;
                continue;
            }
            let generation = set.meta().generation;
            let written = self
                .writer
                .amend_status(&*set, |s| s.say(&counts, failure.as_ref(), generation))
                .await?;
            self.own.wrote(key, version_of(&written));
            break (counts, at);
        };
        trouble?;
        Ok(match counts.next.and_then(|t| until(t, at)) {
            Some(wait) => Next::After(wait),
            None => Next::Done,
        })
    }
}

impl Replicated for ReplicaSet {
    const LOOP: &'static str = "replicaset-controller";

    fn replicas(&self) -> i32 {
        self.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1)
    }
    fn min_ready_seconds(&self) -> i32 {
        self.spec
            .as_ref()
            .and_then(|s| s.min_ready_seconds)
            .unwrap_or(0)
    }
    fn selector(&self) -> Option<Selector> {
        claims::selector(&self.spec.as_ref()?.selector)
    }
    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref()?.template.as_ref()
    }

    fn says(&self, c: &Counts, failure: Option<&Failure>) -> bool {
        self.status.as_ref().is_some_and(|s| {
            s.replicas == c.replicas
                && s.fully_labeled_replicas.unwrap_or(0) == c.fully_labeled
                && s.ready_replicas.unwrap_or(0) == c.ready
                && s.available_replicas.unwrap_or(0) == c.available
                && s.terminating_replicas == Some(c.terminating)
                && s.observed_generation == self.metadata.generation
                && conditions::is_true(s.conditions.as_deref().unwrap_or(&[]), "ReplicaFailure")
                    == failure.is_some()
        })
    }

    fn say(&mut self, c: &Counts, failure: Option<&Failure>, generation: Option<i64>) {
        let mut known = self
            .status
            .take()
            .and_then(|s| s.conditions)
            .unwrap_or_default();
        match failure {
            Some(f) => conditions::set(
                &mut known,
                ReplicaSetCondition {
                    type_: "ReplicaFailure".into(),
                    status: "True".into(),
                    reason: Some(f.reason.into()),
                    message: Some(f.message.clone()),
                    last_transition_time: Some(f.at.clone()),
                },
            ),
            None => conditions::remove(&mut known, "ReplicaFailure"),
        }
        self.status = Some(ReplicaSetStatus {
            replicas: c.replicas,
            fully_labeled_replicas: Some(c.fully_labeled),
            ready_replicas: Some(c.ready),
            available_replicas: Some(c.available),
            terminating_replicas: Some(c.terminating),
            observed_generation: generation,
            conditions: (!known.is_empty()).then_some(known),
        });
    }
}

impl Replicated for ReplicationController {
    const LOOP: &'static str = "replicationcontroller-controller";

    fn replicas(&self) -> i32 {
        self.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1)
    }
    fn min_ready_seconds(&self) -> i32 {
        self.spec
            .as_ref()
            .and_then(|s| s.min_ready_seconds)
            .unwrap_or(0)
    }
    fn selector(&self) -> Option<Selector> {
        let labels = self.spec.as_ref()?.selector.clone()?;
        Some(Selector::from_iter(labels)).filter(|s| !s.selects_all())
    }
    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref()?.template.as_ref()
    }

    fn says(&self, c: &Counts, failure: Option<&Failure>) -> bool {
        self.status.as_ref().is_some_and(|s| {
            s.replicas == c.replicas
                && s.fully_labeled_replicas.unwrap_or(0) == c.fully_labeled
                && s.ready_replicas.unwrap_or(0) == c.ready
                && s.available_replicas.unwrap_or(0) == c.available
                && s.observed_generation == self.metadata.generation
                && conditions::is_true(s.conditions.as_deref().unwrap_or(&[]), "ReplicaFailure")
                    == failure.is_some()
        })
    }

    fn say(&mut self, c: &Counts, failure: Option<&Failure>, generation: Option<i64>) {
        let mut known = self
            .status
            .take()
            .and_then(|s| s.conditions)
            .unwrap_or_default();
        match failure {
            Some(f) => conditions::set(
                &mut known,
                ReplicationControllerCondition {
                    type_: "ReplicaFailure".into(),
                    status: "True".into(),
                    reason: Some(f.reason.into()),
                    message: Some(f.message.clone()),
                    last_transition_time: Some(f.at.clone()),
                },
            ),
            None => conditions::remove(&mut known, "ReplicaFailure"),
        }
        self.status = Some(ReplicationControllerStatus {
            replicas: c.replicas,
            fully_labeled_replicas: Some(c.fully_labeled),
            ready_replicas: Some(c.ready),
            available_replicas: Some(c.available),
            observed_generation: generation,
            conditions: (!known.is_empty()).then_some(known),
        });
    }
}
