//! The ResourceClaim controller: creates claims from the templates that pods name, and deallocates
//! a claim when its last consumer has finished.
//!
//! Source: `pkg/controller/resourceclaim/controller.go`.

use crate::{
    error::{Error, Result},
    pod_status::{is_active, is_terminal, node},
    source_index::SourceIndex,
    template::hash,
    writer::{DeleteOptions, Writer, subject},
};
use k8s_openapi::api::{
    core::v1::{PodResourceClaim, PodResourceClaimStatus},
    resource::v1::{
        ResourceClaim, ResourceClaimConsumerReference as Consumer, ResourceClaimStatus,
        ResourceClaimTemplate,
    },
};
use kube::{Resource, ResourceExt};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{
    Informers, ObjectKey, Objects, Recorder, TrimmedPod, VersionedField, controller_of, key_of,
};
use luthier_macros::async_impl;

/// The finalizer on claims that a scheduler allocated. Other allocations are left to their
/// creators.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// The annotation on a generated claim that names its entry in the pod's `resourceClaims`.
const POD_CLAIM_NAME: &str = "resource.kubernetes.io/pod-claim-name";
/// The maximum number of names to try for a new claim.
const MAX_NAME_ATTEMPTS: i32 = 4;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Pod(ObjectKey),
    Claim(ObjectKey),
}

#[derive(Debug)]
pub(crate) struct ResourceClaimController {
    pods: Objects<TrimmedPod>,
    /// The pods by the keys of the claims and the templates that they name.
    by_reference: SourceIndex<TrimmedPod>,
    claims: Objects<ResourceClaim>,
    templates: Objects<ResourceClaimTemplate>,
    writer: Writer,
    recorder: Recorder,
}

fn references(pod: &TrimmedPod) -> Vec<String> {
    let fields =
        entries(pod).flat_map(|e| [&e.resource_claim_name, &e.resource_claim_template_name]);
    let keys = fields.flatten().map(|name| sibling_key(pod, name));
    keys.map(|key| key.to_string()).collect()
}

fn entries(pod: &TrimmedPod) -> impl Iterator<Item = &PodResourceClaim> {
    pod.spec.iter().flat_map(|s| &s.resource_claims).flatten()
}

fn recorded<'a>(pod: &'a TrimmedPod, entry: &str) -> Option<&'a PodResourceClaimStatus> {
    let statuses = pod.status.as_ref()?.resource_claim_statuses.as_ref()?;
    statuses.iter().find(|s| s.name == entry)
}

/// Returns the key of `name` in the namespace of `object`.
fn sibling_key(object: &impl Resource, name: &str) -> ObjectKey {
    ObjectKey::new(object.namespace().unwrap_or_default(), name)
}

/// Returns the key of an entry's claim, once the claim has a name.
fn claim_key(pod: &TrimmedPod, entry: &PodResourceClaim) -> Option<ObjectKey> {
    let generated = || recorded(pod, &entry.name)?.resource_claim_name.as_ref();
    Some(sibling_key(
        pod,
        entry.resource_claim_name.as_ref().or_else(generated)?,
    ))
}

/// Returns the key of the claim that a scheduler created for the pod's extended resources.
fn extended_claim_key(pod: &TrimmedPod) -> Option<ObjectKey> {
    let status = pod
        .status
        .as_ref()?
        .extended_resource_claim_status
        .as_ref()?;
    Some(sibling_key(pod, &status.resource_claim_name))
}

/// Returns whether a pod is not running and never will.
fn is_done(pod: &TrimmedPod) -> bool {
    is_terminal(pod) || (pod.metadata.deletion_timestamp.is_some() && node(pod).is_none())
}

fn is_owner(pod: &TrimmedPod, claim: &ResourceClaim) -> bool {
    controller_of(claim).is_some_and(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
        && claim.metadata.namespace == pod.metadata.namespace
}

fn owner_key(claim: &ResourceClaim) -> Option<ObjectKey> {
    let owner = controller_of(claim).filter(|o| o.kind == "Pod" && o.api_version == "v1")?;
    Some(sibling_key(claim, &owner.name))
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

/// Builds a claim from a template. Its name is derived from the pod's UID, so a stale cache cannot
/// cause a duplicate.
fn from_template(
    template: &ResourceClaimTemplate,
    pod: &TrimmedPod,
    entry: &str,
    collisions: i32,
) -> ResourceClaim {
    // With the hash, the name has at most 63 characters.
    let prefix = format!("{:.52}", format!("{}-{entry}", pod.name_any()));
    let hash = hash(&(&pod.metadata.uid, entry), collisions);
    let template = template.spec.optional().cloned().unwrap_or_default();
    let given = template.metadata.unwrap_or_default();
    let mut claim = ResourceClaim {
        spec: template.spec,
        ..ResourceClaim::default()
    };
    let meta = &mut claim.metadata;
    meta.name = Some(format!("{}-{hash}", prefix.trim_end_matches(['.', '-'])));
    meta.namespace = pod.namespace();
    meta.owner_references = Some(pod.controller_owner_ref(&()).into_iter().collect());
    (meta.labels, meta.annotations) = (given.labels, given.annotations);
    claim
        .annotations_mut()
        .insert(POD_CLAIM_NAME.into(), entry.into());
    claim
}

#[async_impl]
impl ControlLoop for ResourceClaimController {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "resourceclaim-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        s.deltas(self.by_reference.subscribe(), |pod| {
            let own = entries(pod).next().map(|_| Key::Pod(key_of(pod)));
            let claims = entries(pod).filter_map(|entry| claim_key(pod, entry));
            let claims = claims.chain(extended_claim_key(pod));
            claims.map(Key::Claim).chain(own).collect()
        });
        let pods = self.by_reference.clone();
        s.watch(&*self.claims, move |claim| {
            let key = key_of(claim);
            let mut keys = match owner_key(claim) {
                Some(owner) => vec![Key::Pod(owner)],
                None if is_allocated(claim) => pods_naming(&pods, &key, |e| &e.resource_claim_name),
                None => vec![],
            };
            keys.push(Key::Claim(key));
            keys
        });
        let pods = self.by_reference.clone();
        s.watch(&*self.templates, move |template| {
            pods_naming(&pods, &key_of(template), |e| {
                &e.resource_claim_template_name
            })
        });
    }

    async fn reconcile(&self, _: &Ctx, key: &Key) -> Result<Next> {
        let result = match key {
            Key::Pod(key) => self.sync_pod(key).await,
            Key::Claim(key) => self.sync_claim(key).await,
        };
        match result {
            Err(e) if !(e.has_code(404) || e.is_obsolete() || e.is_namespace_terminating()) => {
                Err(e)
            }
            _ => Ok(Next::Done),
        }
    }
}

/// Returns the keys of the pods that name `object` in this field of a `resourceClaims` entry.
fn pods_naming(
    pods: &SourceIndex<TrimmedPod>,
    object: &ObjectKey,
    field: fn(&PodResourceClaim) -> &Option<String>,
) -> Vec<Key> {
    let mut pods = pods.get(&object.to_string());
    pods.retain(|pod| entries(pod).any(|entry| field(entry).as_ref() == Some(&object.name)));
    pods.iter().map(|pod| Key::Pod(key_of(&**pod))).collect()
}

impl ResourceClaimController {
    pub(crate) fn new(informers: &Informers, writer: Writer, recorder: Recorder) -> Self {
        Self {
            pods: informers.all(),
            by_reference: SourceIndex::new(informers.all(), references),
            claims: informers.optional(),
            templates: informers.optional(),
            writer,
            recorder,
        }
    }

    /// Creates a pod's claims from their templates, and reserves its claims if the pod was bound
    /// without a scheduler.
    async fn sync_pod(&self, key: &ObjectKey) -> Result<()> {
        let Some(pod) = self.pods.get(key).filter(|pod| is_active(pod)) else {
            return Ok(());
        };
        let mut generated = vec![];
        for entry in entries(&pod) {
            let template = entry.resource_claim_template_name.as_deref();
            let claim = claim_key(&pod, entry).and_then(|key| self.claims.get(&key));
            let recorded_status = recorded(&pod, &entry.name);
            if let Some(claim) = claim.filter(|c| template.is_none() || is_owner(&pod, c)) {
                self.reserve(&pod, &claim).await?;
            } else if let Some(template) = template
                // A status entry without a claim name means that no claim is needed.
                && recorded_status.is_none_or(|s| s.resource_claim_name.is_some())
            {
                let name = self
                    .ensure_claim(&pod, &entry.name, template)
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
                generated.extend(Some(status).filter(|status| Some(status) != recorded_status));
            }
        }
        if !generated.is_empty() {
            let record = |pod: &mut TrimmedPod| {
                let status = pod.status.get_or_insert_default();
                let all = status.resource_claim_statuses.get_or_insert_default();
                all.retain(|old| generated.iter().all(|new| new.name != old.name));
                all.extend_from_slice(&generated);
            };
            self.writer.update_status(&*pod, record).await?;
        }
        Ok(())
    }

    /// Returns the name of the pod's claim for an entry, and creates the claim if it does not
    /// exist.
    async fn ensure_claim(&self, pod: &TrimmedPod, entry: &str, template: &str) -> Result<String> {
        let is_expected = |c: &ResourceClaim| {
            is_owner(pod, c)
                && c.annotations()
                    .get(POD_CLAIM_NAME)
                    .is_some_and(|e| e == entry)
        };
        let owned = self
            .claims
            .by_index("owner", &pod.uid().unwrap_or_default());
        if let Some(claim) = owned.iter().find(|c| is_expected(c)) {
            return Ok(claim.name_any());
        }
        let failed =
            |cause: &str| Error::invalid("create a ResourceClaim for", subject(pod), cause);
        let Some(template) = self.templates.get(&sibling_key(pod, template)) else {
            return Err(failed(&format!(
                "resource claim template \"{template}\" not found"
            )));
        };
        for collisions in 0..MAX_NAME_ATTEMPTS {
            let claim = from_template(&template, pod, entry, collisions);
            let (namespace, name) = (claim.namespace(), claim.name_any());
            let existing = match self
                .writer
                .create(&claim, "a pod needs a claim from its template")
                .await
            {
                Err(e) if e.has_code(409) => self.writer.get(namespace.as_deref(), &name).await?,
                created => Some(created?),
            };
            if existing.is_some_and(|claim| is_expected(&claim)) {
                return Ok(name);
            }
        }
        Err(failed("all generated names are taken by other claims"))
    }

    async fn reserve(&self, pod: &TrimmedPod, claim: &ResourceClaim) -> Result<()> {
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
        self.writer.update_status_if(claim, add).await.map(drop)
    }

    /// Removes finished pods from a claim's `reservedFor`. After the last one, clears the
    /// allocation and the finalizer. Deletes a claim that was generated for a finished pod.
    async fn sync_claim(&self, key: &ObjectKey) -> Result<()> {
        let Some(mut claim) = self.claims.get(key) else {
            return Ok(());
        };
        let mut ended = vec![];
        for consumer in consumers(&claim) {
            if self.has_ended(&key.namespace, consumer).await? {
                ended.push(consumer.uid.clone());
            }
        }
        let terminating = claim.metadata.deletion_timestamp.is_some();
        if !ended.is_empty()
            || (terminating && is_protected(&claim) && consumers(&claim).is_empty())
        {
            let unreserve = |claim: &mut ResourceClaim| {
                let protected = is_protected(claim);
                let status = claim.status.get_or_insert_default();
                let left = status.reserved_for.get_or_insert_default();
                left.retain(|consumer| !ended.contains(&consumer.uid));
                if left.is_empty() && protected {
                    *status = ResourceClaimStatus::default();
                }
            };
            claim = self.writer.update_status(&*claim, unreserve).await?.into();
            if is_protected(&claim) && !is_allocated(&claim) {
                let unprotect = |claim: &mut ResourceClaim| {
                    claim.finalizers_mut().retain(|f| f != FINALIZER);
                    !is_allocated(claim)
                };
                claim = self
                    .writer
                    .update(&*claim, "it is no longer allocated", unprotect)
                    .await?
                    .into();
            }
        }
        // If the owner is gone, the garbage collector deletes the claim.
        let owner = owner_key(&claim).and_then(|key| self.pods.get(&key));
        let done = owner.is_some_and(|pod| is_owner(&pod, &claim) && is_done(&pod));
        if done && !terminating && consumers(&claim).is_empty() {
            self.writer
                .delete(&*claim, DeleteOptions::because("its pod has ended"))
                .await?;
        }
        Ok(())
    }

    async fn has_ended(&self, namespace: &str, consumer: &Consumer) -> Result<bool> {
        if consumer.resource != "pods" || consumer.api_group.iter().any(|g| !g.is_empty()) {
            return Ok(false);
        }
        let is_expected = |pod: &TrimmedPod| pod.metadata.uid.as_ref() == Some(&consumer.uid);
        let cached = self.pods.get(&ObjectKey::new(namespace, &consumer.name));
        if let Some(pod) = cached.filter(|pod| is_expected(pod)) {
            return Ok(is_done(&pod));
        }
        // The scheduler may have observed the pod before this cache has.
        let pod = self.writer.get(Some(namespace), &consumer.name).await?;
        Ok(pod.filter(is_expected).is_none_or(|pod| is_done(&pod)))
    }
}
