//! Records a warning event for each Ingress and load balancer that nothing serves. An Ingress whose
//! class exists gets one while it has no address, since a class can outlive its controller.
//!
//! The loop writes nothing else, so it cannot get in the way of a controller that comes later.

#[cfg(test)]
mod tests;

use futures::StreamExt;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    networking::v1::{Ingress, IngressClass},
};
use kube::{Resource, ResourceExt};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_env::{Env, MonotonicTime, lock};
use luthier_kube::{
    ObjectKey, Objects, Parts, Recorder, key_of,
    rules::diagnosis::{UNCONFIRMED_ADDRESS, Unserved, has_pool_address, is_announcer},
};
use luthier_macros::async_impl;
use std::{collections::BTreeMap, convert::Infallible, sync::Mutex, time::Duration};

/// The time for which a finding must last, since an old object that is edited has no other grace.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Events expire after an hour.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// A worker's pause after an event. Thousands at once would overflow the recorder's queue.
const EVENT_SPACING: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Key {
    Ingress(ObjectKey),
    Service(ObjectKey),
}

pub(super) struct UnservedObjects {
    ingresses: Objects<Ingress>,
    classes: Objects<IngressClass>,
    services: Objects<Service>,
    nodes: Objects<Node>,
    recorder: Recorder,
    findings: Mutex<BTreeMap<Key, Finding>>,
}

struct Finding {
    uid: Option<String>,
    message: String,
    next_event: MonotonicTime,
}

impl UnservedObjects {
    pub(super) fn new(parts: &Parts) -> Self {
        Self {
            // An embedder may serve an API without the group of these two.
            ingresses: parts.informers.optional(),
            classes: parts.informers.optional(),
            services: parts.informers.all(),
            nodes: parts.informers.all(),
            recorder: Recorder::new(&parts.env, parts.client.clone(), "unserved-objects", ""),
            findings: Mutex::default(),
        }
    }

    /// Returns `None` if the object is served or gone, and otherwise the time until its next event.
    async fn check(&self, env: &Env, key: &Key) -> Option<Duration> {
        match key {
            Key::Ingress(name) => {
                let ingress = self.ingresses.get(name)?;
                let classes = self.classes.list();
                let classes = Vec::from_iter(classes.iter().map(|class| &**class));
                let unserved = Unserved::of_ingress(&ingress, &classes)?;
                // A controller has taken this Ingress, and may well work without a class.
                if unserved.reason == UNCONFIRMED_ADDRESS {
                    return None;
                }
                Some(self.report(env, key, &*ingress, unserved).await)
            }
            Key::Service(name) => {
                let service = self.services.get(name)?;
                let has_announcer = has_pool_address(&service) && has_announcer(&self.nodes);
                let unserved = Unserved::of_unrefused_service(&service, has_announcer)?;
                Some(self.report(env, key, &*service, unserved).await)
            }
        }
    }

    /// Records the event if it is due, and returns the time until the next.
    async fn report<K>(&self, env: &Env, key: &Key, object: &K, unserved: Unserved) -> Duration
    where
        K: Resource<DynamicType = ()> + Sync,
    {
        if let Some(wait) = self.postpone(env, key, object.uid(), &unserved) {
            return wait;
        }
        let reason = &unserved.reason;
        self.recorder.warning(object, reason, unserved.message);
        env.sleep(EVENT_SPACING).await;
        REMINDER_INTERVAL
    }

    /// Returns the time until the event is due, or else schedules its reminder.
    fn postpone(
        &self,
        env: &Env,
        key: &Key,
        uid: Option<String>,
        unserved: &Unserved,
    ) -> Option<Duration> {
        let now = env.now();
        let mut findings = lock(&self.findings);
        let known = findings.get_mut(key);
        if let Some(known) = known.filter(|old| old.uid == uid && old.message == unserved.message) {
            if now < known.next_event {
                return Some(known.next_event - now);
            }
            known.next_event = now + REMINDER_INTERVAL;
            return None;
        }

        let patience = unserved
            .due
            .duration_since(luthier_kube::time(env.wall()).0);
        let patience = Duration::try_from(patience).unwrap_or_default();
        let wait = patience.clamp(SETTLE_TIME, REMINDER_INTERVAL);
        let finding = Finding {
            uid,
            message: unserved.message.clone(),
            next_event: now + wait,
        };
        findings.insert(key.clone(), finding);
        Some(wait)
    }
}

#[async_impl]
impl ControlLoop for UnservedObjects {
    type Key = Key;
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "unserved-objects"
    }

    fn sources(&self, sources: &mut Sources<Key>) {
        sources.watch(&*self.ingresses, |ingress: &Ingress| {
            vec![Key::Ingress(key_of(ingress))]
        });
        let ingresses = self.ingresses.clone();
        sources.watch(&*self.classes, move |_: &IngressClass| {
            let all = ingresses.list().into_iter();
            all.map(|ingress| Key::Ingress(key_of(&*ingress))).collect()
        });
        sources.watch(&*self.services, |service: &Service| {
            let may_be_unserved = Unserved::of_unrefused_service(service, false).is_some();
            Vec::from_iter(may_be_unserved.then(|| Key::Service(key_of(service))))
        });

        // Only the first announcer that comes, and the last that goes, change a finding.
        let services = self.services.clone();
        let mut announcers = 0_isize;
        sources.stream(self.nodes.subscribe().map(move |delta| {
            let had_any = announcers > 0;
            announcers += added_announcers(&delta);
            if had_any == (announcers > 0) {
                return Vec::new();
            }
            let mut pooled = services.list();
            pooled.retain(|service| has_pool_address(service));
            Vec::from_iter(pooled.iter().map(|one| Key::Service(key_of(&**one))))
        }));
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next, Infallible> {
        let Some(wait) = self.check(&cx.env, key).await else {
            lock(&self.findings).remove(key);
            return Ok(Next::Done);
        };
        Ok(Next::After(wait))
    }
}

fn has_announcer(nodes: &Objects<Node>) -> bool {
    nodes.list().iter().any(|node| is_announcer(node))
}

fn added_announcers(delta: &Delta<Node>) -> isize {
    let count = |node: &Node| isize::from(is_announcer(node));
    match delta {
        Delta::Upsert { old, new } => count(new) - old.as_deref().map_or(0, count),
        Delta::Delete(old) => -count(old),
        _ => 0,
    }
}
