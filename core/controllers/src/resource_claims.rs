//! ResourceClaims follow their pods: they are made from templates, and lose their devices when the last pod that used them has ended.

use crate::{
    error::{Error, Result},
    pod_facts::{is_active, is_over, node},
    template::hash,
    writer::{Delete, Writer, subject},
};
use async_trait::async_trait;
use k8s_openapi::api::{
    core::v1::{Pod, PodResourceClaim, PodResourceClaimStatus},
    resource::v1::{
        ResourceClaim, ResourceClaimConsumerReference as Consumer, ResourceClaimStatus,
        ResourceClaimTemplate,
    },
};
use kube::{Resource, ResourceExt};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{ObjectKey, Objects, Recorder, controller_of, key_of};

/// On claims that a scheduler has allocated. Other allocations are their makers' to remove.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// On a claim from a template: which entry of the pod's `resourceClaims` it is for.
const ENTRY: &str = "resource.kubernetes.io/pod-claim-name";
/// How many names are tried for a new claim.
const NAMES: i32 = 4;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Pod(ObjectKey),
    Claim(ObjectKey),
}

#[derive(Debug)]
pub(crate) struct ResourceClaims {
    pub(crate) pods: Objects<Pod>,
    pub(crate) claims: Objects<ResourceClaim>,
    pub(crate) templates: Objects<ResourceClaimTemplate>,
    pub(crate) writer: Writer,
    pub(crate) recorder: Recorder,
}

fn entries(pod: &Pod) -> impl Iterator<Item = &PodResourceClaim> {
    pod.spec.iter().flat_map(|s| &s.resource_claims).flatten()
}

fn recorded<'a>(pod: &'a Pod, entry: &str) -> Option<&'a PodResourceClaimStatus> {
    let statuses = pod.status.as_ref()?.resource_claim_statuses.as_ref()?;
    statuses.iter().find(|s| s.name == entry)
}

/// The key of `name` in the namespace of `object`.
fn beside(object: &impl Resource, name: &str) -> ObjectKey {
    ObjectKey::new(object.namespace().unwrap_or_default(), name)
}

/// The claim of an entry, once it has a name.
fn claim_key(pod: &Pod, entry: &PodResourceClaim) -> Option<ObjectKey> {
    let made = || recorded(pod, &entry.name)?.resource_claim_name.as_ref();
    Some(beside(
        pod,
        entry.resource_claim_name.as_ref().or_else(made)?,
    ))
}

/// It does not run, and never will.
fn is_done(pod: &Pod) -> bool {
    is_over(pod) || (pod.metadata.deletion_timestamp.is_some() && node(pod).is_none())
}

fn is_owner(pod: &Pod, claim: &ResourceClaim) -> bool {
    controller_of(claim).is_some_and(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
        && claim.metadata.namespace == pod.metadata.namespace
}

fn owner_key(claim: &ResourceClaim) -> Option<ObjectKey> {
    let owner = controller_of(claim).filter(|o| o.kind == "Pod" && o.api_version == "v1")?;
    Some(beside(claim, &owner.name))
}

fn consumers(claim: &ResourceClaim) -> &[Consumer] {
    claim
        .status
        .as_ref()
        .and_then(|s| s.reserved_for.as_deref())
        .unwrap_or_default()
}

fn is_allocated(claim: &ResourceClaim) -> bool {
    claim.status.iter().any(|s| s.allocation.is_some())
}

fn is_protected(claim: &ResourceClaim) -> bool {
    claim.finalizers().iter().any(|f| f == FINALIZER)
}

/// Its name follows from the pod's uid, so that it is not made twice, whatever the cache has seen.
fn from_template(
    template: &ResourceClaimTemplate,
    pod: &Pod,
    entry: &str,
    collisions: i32,
) -> ResourceClaim {
    // With the hash, at most 63 characters
    let prefix = format!("{:.52}", format!("{}-{entry}", pod.name_any()));
    let hash = hash(&(&pod.metadata.uid, entry), collisions);
    let given = template.spec.metadata.clone().unwrap_or_default();
    let mut claim = ResourceClaim {
        spec: template.spec.spec.clone(),
        ..ResourceClaim::default()
    };
    let meta = &mut claim.metadata;
    meta.name = Some(format!("{}-{hash}", prefix.trim_end_matches(['.', '-'])));
    meta.namespace = pod.namespace();
    meta.owner_references = Some(pod.controller_owner_ref(&()).into_iter().collect());
    (meta.labels, meta.annotations) = (given.labels, given.annotations);
    claim.annotations_mut().insert(ENTRY.into(), entry.into());
    claim
}

#[async_trait]
impl ControlLoop for ResourceClaims {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "resourceclaim-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.watch(&*self.pods, |pod| {
            let own = entries(pod).next().map(|_| Key::Pod(key_of(pod)));
            let claims = entries(pod).filter_map(|entry| claim_key(pod, entry));
            claims.map(Key::Claim).chain(own).collect()
        });
        let pods = self.pods.clone();
        s.watch(&*self.claims, move |claim| {
            let key = key_of(claim);
            let mut keys = match owner_key(claim) {
                Some(owner) => vec![Key::Pod(owner)],
                None if is_allocated(claim) => naming(&pods, &key, |e| &e.resource_claim_name),
                None => vec![],
            };
            keys.push(Key::Claim(key));
            keys
        });
        let pods = self.pods.clone();
        s.watch(&*self.templates, move |template| {
            naming(&pods, &key_of(template), |e| {
                &e.resource_claim_template_name
            })
        });
    }

    async fn reconcile(&self, _: &Ctx, key: &Key) -> Result<Next> {
        let result = match key {
            Key::Pod(key) => self.provide(key).await,
            Key::Claim(key) => self.release(key).await,
        };
        match result {
            Err(e) if !(e.has_code(404) || e.is_gone() || e.is_namespace_ending()) => Err(e),
            _ => Ok(Next::Done),
        }
    }
}

/// The pods that name `object` in this field of an entry.
fn naming(
    pods: &Objects<Pod>,
    object: &ObjectKey,
    field: fn(&PodResourceClaim) -> &Option<String>,
) -> Vec<Key> {
    let mut pods = pods.by_index("namespace", &object.namespace);
    pods.retain(|pod| entries(pod).any(|entry| field(entry).as_ref() == Some(&object.name)));
    pods.iter().map(|pod| Key::Pod(key_of(&**pod))).collect()
}

impl ResourceClaims {
    /// Gives a pod the claims of its templates, and reserves its claims if it came to its node without a scheduler.
    async fn provide(&self, key: &ObjectKey) -> Result<()> {
        let Some(pod) = self.pods.get(key).filter(|pod| is_active(pod)) else {
            return Ok(());
        };
        let mut made = vec![];
        for entry in entries(&pod) {
            let template = entry.resource_claim_template_name.as_deref();
            let claim = claim_key(&pod, entry).and_then(|key| self.claims.get(&key));
            let known = recorded(&pod, &entry.name);
            if let Some(claim) = claim.filter(|c| template.is_none() || is_owner(&pod, c)) {
                self.reserve(&pod, &claim).await?;
            } else if let Some(template) = template
                // A status without a name says that no claim is needed
                && known.is_none_or(|s| s.resource_claim_name.is_some())
            {
                let name = self
                    .make(&pod, &entry.name, template)
                    .await
                    .inspect_err(|e| {
                        let note = format!("PodResourceClaim {}: {}", entry.name, e.message());
                        self.recorder
                            .warning(&*pod, "FailedResourceClaimCreation", note);
                    })?;
                let status = PodResourceClaimStatus {
                    name: entry.name.clone(),
                    resource_claim_name: Some(name),
                };
                made.extend(Some(status).filter(|status| Some(status) != known));
            }
        }
        if !made.is_empty() {
            let record = |pod: &mut Pod| {
                let status = pod.status.get_or_insert_default();
                let all = status.resource_claim_statuses.get_or_insert_default();
                all.retain(|old| made.iter().all(|new| new.name != old.name));
                all.extend_from_slice(&made);
            };
            self.writer.amend_status(&*pod, record).await?;
        }
        Ok(())
    }

    /// The name of the pod's claim for an entry. It is made unless it is there.
    async fn make(&self, pod: &Pod, entry: &str, template: &str) -> Result<String> {
        let meant = |c: &ResourceClaim| {
            is_owner(pod, c) && c.annotations().get(ENTRY).is_some_and(|e| e == entry)
        };
        let owned = self
            .claims
            .by_index("owner", &pod.uid().unwrap_or_default());
        if let Some(claim) = owned.iter().find(|c| meant(c)) {
            return Ok(claim.name_any());
        }
        let failed = |why: &str| Error::invalid("make a claim for", subject(pod), why);
        let Some(template) = self.templates.get(&beside(pod, template)) else {
            return Err(failed(&format!(
                "resource claim template \"{template}\" not found"
            )));
        };
        for collisions in 0..NAMES {
            let claim = from_template(&template, pod, entry, collisions);
            let (namespace, name) = (claim.namespace(), claim.name_any());
            let there = match self.writer.create(&claim).await {
                Err(e) if e.has_code(409) => self.writer.get(namespace.as_deref(), &name).await?,
                created => Some(created?),
            };
            if there.is_some_and(|claim| meant(&claim)) {
                return Ok(name);
            }
        }
        Err(failed("its names are taken by other claims"))
    }

    async fn reserve(&self, pod: &Pod, claim: &ResourceClaim) -> Result<()> {
        let uid = pod.uid().unwrap_or_default();
        let lacks =
            |c: &ResourceClaim| is_allocated(c) && consumers(c).iter().all(|c| c.uid != uid);
        if node(pod).is_none() || !lacks(claim) {
            return Ok(());
        }
        let add = |claim: &mut ResourceClaim| {
            let lacked = lacks(claim);
            let status = claim.status.get_or_insert_default();
            status.reserved_for.get_or_insert_default().push(Consumer {
                api_group: None,
                resource: "pods".into(),
                name: pod.name_any(),
                uid: uid.clone(),
            });
            lacked
        };
        self.writer.amend_status_if(claim, add).await.map(drop)
    }

    /// Takes from a claim the pods that have ended, and with the last its devices and the finalizer. One that was made for such a pod goes.
    async fn release(&self, key: &ObjectKey) -> Result<()> {
        let Some(mut claim) = self.claims.get(key) else {
            return Ok(());
        };
        let mut ended = vec![];
        for consumer in consumers(&claim) {
            if self.has_ended(&key.namespace, consumer).await? {
                ended.push(consumer.uid.clone());
            }
        }
        let ending = claim.metadata.deletion_timestamp.is_some();
        if !ended.is_empty() || (ending && is_protected(&claim) && consumers(&claim).is_empty()) {
            let unreserve = |claim: &mut ResourceClaim| {
                let protected = is_protected(claim);
                let status = claim.status.get_or_insert_default();
                let left = status.reserved_for.get_or_insert_default();
                left.retain(|consumer| !ended.contains(&consumer.uid));
                if left.is_empty() && protected {
                    *status = ResourceClaimStatus::default();
                }
            };
            claim = self.writer.amend_status(&*claim, unreserve).await?.into();
            if is_protected(&claim) && !is_allocated(&claim) {
                let unprotect = |claim: &mut ResourceClaim| {
                    claim.finalizers_mut().retain(|f| f != FINALIZER);
                    !is_allocated(claim)
                };
                claim = self.writer.amend(&*claim, unprotect).await?.into();
            }
        }
        // If the owner is gone, the garbage collector deletes it
        let owner = owner_key(&claim).and_then(|key| self.pods.get(&key));
        let done = owner.is_some_and(|pod| is_owner(&pod, &claim) && is_done(&pod));
        if done && !ending && consumers(&claim).is_empty() {
            self.writer.delete(&*claim, Delete::default()).await?;
        }
        Ok(())
    }

    async fn has_ended(&self, namespace: &str, consumer: &Consumer) -> Result<bool> {
        if consumer.resource != "pods" || consumer.api_group.iter().any(|g| !g.is_empty()) {
            return Ok(false);
        }
        let meant = |pod: &Pod| pod.metadata.uid.as_ref() == Some(&consumer.uid);
        let cached = self.pods.get(&ObjectKey::new(namespace, &consumer.name));
        if let Some(pod) = cached.filter(|pod| meant(pod)) {
            return Ok(is_done(&pod));
        }
        // The scheduler may have seen it before this cache has
        let pod = self.writer.get(Some(namespace), &consumer.name).await?;
        Ok(pod.filter(meant).is_none_or(|pod| is_done(&pod)))
    }
}
