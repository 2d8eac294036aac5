//! Writes to a pod's ResourceClaims: reservation before binding (PreBind), and deallocation of a
//! claim that blocks the pod (PostFilter).
//!
//! The finalizer, the allocation and the reservation are each written by compare-and-swap. If the
//! binding then fails, or the scheduler restarts, the pod's next attempt uses that allocation. If
//! the pod is unschedulable by then and the allocation excludes a node, its reservation is removed,
//! and so is the allocation unless another pod has reserved the claim.
//!
//! Source: `pkg/scheduler/framework/plugins/dynamicresources/dynamicresources.go`.

pub(crate) mod conditions;
mod extended;

use crate::{
    devices::{self, quantities::formatted},
    extended_resources::mappings,
    reservation::{Deallocation, Reservation, Reservations, WriteState},
    resource_slice::ResourceSlice,
};
use k8s_openapi::api::{
    core::v1::{
        NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodExtendedResourceClaimStatus,
    },
    resource::v1::{
        AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceClass,
        DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
        ResourceClaimStatus,
    },
};
use kube::{Api, Client, ResourceExt, api::PostParams};
use luthier_env::{Rng, WallTime};
use luthier_kube::{
    ApiError, Informers, ObjectKey, Objects, TrimmedPod, VersionedField, time, version_of,
};
use luthier_sched::{
    PodInfo, Requirement,
    devices::{Allocation, DeviceClaim},
};
use std::sync::Arc;
use tokio::sync::Mutex;

/// The finalizer that protects an allocated claim until a controller deallocates it.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// Maximum number of retries after a write conflict. After that the pod is requeued.
const MAX_CONFLICT_RETRIES: usize = 4;

/// The informer caches of `resource.k8s.io`.
#[derive(Clone, Debug)]
pub(crate) struct DeviceCaches {
    pub(crate) classes: Objects<DeviceClass>,
    pub(crate) slices: Objects<ResourceSlice>,
    pub(crate) claims: Objects<ResourceClaim>,
}

/// A claim with binding conditions, as it was after its reservation.
#[derive(Debug)]
pub(crate) struct Reserved {
    pub(crate) claim: ResourceClaim,
    writes: Arc<Mutex<WriteState>>,
}

/// The inputs of the writes to one claim.
struct ClaimWrite<'a> {
    client: &'a Client,
    pod: &'a PodInfo,
    decided: &'a Reservation,
    now: WallTime,
}

impl ClaimWrite<'_> {
    fn claims(&self) -> Api<ResourceClaim> {
        Api::namespaced(self.client.clone(), &self.pod.namespace)
    }
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("{0}")]
    Rejected(&'static str),
}

impl DeviceCaches {
    pub(crate) fn new(informers: &Informers) -> Self {
        Self {
            classes: informers.optional(),
            slices: informers.optional(),
            claims: informers.optional(),
        }
    }

    /// Writes the finalizer, the allocation and `reservedFor` to each claim of a pod, and creates
    /// the claim for its extended resources. Returns the claims that have binding conditions.
    ///
    /// Completed writes are kept if a later step fails. The pod uses them in its next attempt, or
    /// releases them through [`deallocate`].
    ///
    /// # Errors
    /// If a claim has changed since the scheduling decision, or cannot be written. The pod must not
    /// be bound in that case.
    pub(crate) async fn reserve(
        &self,
        client: &Client,
        pod: &PodInfo,
        object: &TrimmedPod,
        reservations: &Reservations,
        now: WallTime,
    ) -> Result<Vec<Reserved>, String> {
        let reservations = reservations
            .as_ref()
            .ok_or("the pod's ResourceClaims were not allocated by DynamicResources")?;

        // An earlier attempt may have chosen a node on which the pod needed a claim.
        if extended::is_in_status(object) {
            let cleared = Box::pin(extended::set_status(client, pod, None)).await;
            cleared.map_err(|e| format!("clearing extendedResourceClaimStatus: {e}"))?;
        }

        let mut reserved = vec![];
        for decided in reservations {
            let write = ClaimWrite {
                client,
                pod,
                decided,
                now,
            };
            let mut state = decided.writes.lock().await;
            let claim = if let Some(placeholder) = &decided.placeholder {
                let created = Box::pin(self.create(&write, object, placeholder, &mut state)).await;
                created.map_err(|e| {
                    format!("creating the resourceclaim for extended resources: {e}")
                })?
            } else {
                let written = Box::pin(self.write_with_retries(&write, &mut state)).await;
                let name = &decided.claim.name;
                Some(written.map_err(|e| format!("reserving resourceclaim \"{name}\": {e}"))?)
            };
            if let Some(claim) = claim.filter(|_| decided.has_binding_conditions()) {
                let writes = decided.writes.clone();
                reserved.push(Reserved { claim, writes });
            }
        }
        Ok(reserved)
    }

    /// Creates and reserves the claim for a placeholder, and names it in the pod's status. Returns
    /// `None` if no container would get a device, because only the pod's overhead has the resource.
    async fn create(
        &self,
        write: &ClaimWrite<'_>,
        object: &TrimmedPod,
        placeholder: &DeviceClaim,
        write_state: &mut WriteState,
    ) -> Result<Option<ResourceClaim>, Failure> {
        let request_mappings = object.spec.as_ref().map_or_else(Vec::new, |spec| {
            mappings(spec, |name| {
                placeholder.requests.iter().any(|r| *r.name == *name)
            })
        });
        if request_mappings.is_empty() {
            return Ok(None);
        }

        let new = extended::new_claim(write.pod, placeholder);
        let created = write.claims().create(&PostParams::default(), &new).await?;
        write_state.created = Some(devices::claim_ref(&created));
        write_state.seen(version_of(&created));
        let claim = self.write_with_retries(write, write_state).await?;

        // The placeholder of a claim that is never observed expires, which frees its devices.
        self.claims.observed(version_of(&claim)).await;

        let status = PodExtendedResourceClaimStatus {
            request_mappings,
            resource_claim_name: claim.name_any(),
        };
        extended::set_status(write.client, write.pod, Some(status)).await?;
        Ok(Some(claim))
    }

    async fn write_with_retries(
        &self,
        write: &ClaimWrite<'_>,
        write_state: &mut WriteState,
    ) -> Result<ResourceClaim, Failure> {
        for _ in 0..MAX_CONFLICT_RETRIES {
            match self.write(write, write_state).await {
                Err(Failure::Api(e)) if e.is_conflict() => {}
                ended => return ended,
            }
        }
        self.write(write, write_state).await
    }

    async fn write(
        &self,
        write: &ClaimWrite<'_>,
        write_state: &mut WriteState,
    ) -> Result<ResourceClaim, Failure> {
        let ClaimWrite { pod, decided, .. } = *write;
        let id = write_state
            .created
            .as_ref()
            .unwrap_or(&decided.claim)
            .clone();
        let claims = write.claims();
        let name = &*id.name;
        let params = PostParams::default();
        let mut claim = claims.get(name).await?;
        if devices::claim_ref(&claim) != id || claim.metadata.deletion_timestamp.is_some() {
            return Err(Failure::Rejected("the claim was deleted during binding"));
        }

        let mut status = claim.status.clone().unwrap_or_default();
        match &status.allocation {
            Some(has) if devices::allocation(has) == *decided.allocation => {
                write_state.seen(version_of(&claim));
            }
            None if decided.is_new => {
                status.allocation = Some(self.result(&claim, &decided.allocation, write.now)?);
                if !claim.finalizers().iter().any(|f| f == FINALIZER) {
                    claim.finalizers_mut().push(FINALIZER.into());
                    claim = claims.replace(name, &params, &claim).await?;
                }
            }
            _ => return Err(Failure::Rejected("the allocation changed during binding")),
        }
        let consumers = status.reserved_for.get_or_insert_default();
        if consumers.iter().any(|c| *c.uid == *pod.uid.0) {
            return Ok(claim);
        }
        consumers.push(ResourceClaimConsumerReference {
            api_group: None,
            resource: "pods".into(),
            name: pod.name.to_string(),
            uid: pod.uid.0.to_string(),
        });
        claim.status = Some(status);
        // Recorded first, because this future may be dropped while the write is in flight.
        let earlier = write_state.unconfirmed.replace(version_of(&claim));
        let written = claims.replace_status(name, &params, &claim).await;
        match &written {
            Ok(claim) => write_state.seen(version_of(claim)),
            Err(kube::Error::Api(e)) if e.code < 500 && e.code != 408 => {
                write_state.unconfirmed = earlier;
            }
            Err(_) => {}
        }
        Ok(written?)
    }

    /// Converts an allocation to its API form, with the configuration of the device classes
    /// followed by that of the claim.
    #[allow(clippy::needless_update, reason = "Kubernetes 1.37 has more fields")]
    fn result(
        &self,
        claim: &ResourceClaim,
        allocation: &Allocation,
        now: WallTime,
    ) -> Result<AllocationResult, Failure> {
        let spec = claim.spec.optional().and_then(|spec| spec.devices.clone());
        let spec = spec.unwrap_or_default();
        // No version of a claim is allocated twice, so no share ID repeats.
        let mut share_ids = Rng::new(version_of(claim)).fork(&claim.uid().unwrap_or_default());
        let mut results = vec![];
        let mut classes: Vec<(String, Vec<String>)> = vec![];
        for (name, request) in spec
            .requests
            .iter()
            .flatten()
            .flat_map(devices::alternatives)
        {
            let before = results.len();
            let own = allocation.devices.iter().filter(|d| *d.request == name);
            results.extend(own.map(|d| DeviceRequestAllocationResult {
                request: name.clone(),
                driver: d.id.driver.to_string(),
                pool: d.id.pool.to_string(),
                device: d.id.name.to_string(),
                admin_access: d.admin_access.then_some(true),
                tolerations: request.tolerations.clone(),
                share_id: d.share.is_some().then(|| share_ids.uuid()),
                consumed_capacity: d.share.as_ref().filter(|s| !s.is_empty()).map(formatted),
                binding_conditions: names(&d.binding.required),
                binding_failure_conditions: names(&d.binding.failure),
                ..Default::default()
            }));
            if results.len() > before {
                let class = request.device_class_name;
                match classes.iter_mut().find(|(known, _)| *known == class) {
                    Some((_, requests)) => requests.push(name),
                    None => classes.push((class, vec![name])),
                }
            }
        }
        let mut config = vec![];
        let mut add = |source: &str, requests, opaque| {
            config.push(DeviceAllocationConfiguration {
                source: source.into(),
                requests,
                opaque,
            });
        };
        for (class, requests) in classes {
            let class = self.classes.get(&ObjectKey::new("", class));
            let class = class.ok_or(Failure::Rejected("the device class was deleted"))?;
            let config = class.spec.optional().and_then(|spec| spec.config.as_ref());
            for c in config.into_iter().flatten() {
                add("FromClass", Some(requests.clone()), c.opaque.clone());
            }
        }
        // Every request is allocated, but only the chosen subrequests are.
        let is_allocated =
            |name: &String| !name.contains('/') || results.iter().any(|r| r.request == *name);
        for c in spec.config.into_iter().flatten() {
            let requests = c.requests.as_deref().unwrap_or_default();
            if requests.is_empty() || requests.iter().any(is_allocated) {
                add("FromClaim", c.requests, c.opaque);
            }
        }
        let terms = allocation.nodes.iter().flat_map(|s| &s.any).flatten();
        let terms = terms.map(|t| NodeSelectorTerm {
            match_expressions: requirements(&t.labels),
            match_fields: requirements(&t.names),
        });
        Ok(AllocationResult {
            devices: Some(DeviceAllocationResult {
                results: non_empty(results),
                config: non_empty(config),
            }),
            node_selector: non_empty(terms.collect()).map(|node_selector_terms| NodeSelector {
                node_selector_terms,
            }),
            allocation_timestamp: Some(time(now)),
        })
    }
}

fn requirements(of: &[Requirement]) -> Option<Vec<NodeSelectorRequirement>> {
    let each = of.iter().map(|r| NodeSelectorRequirement {
        key: r.key.to_string(),
        // The variants of `Operator` have the same names as in the API.
        operator: format!("{:?}", r.operator),
        values: names(&r.values),
    });
    non_empty(each.collect())
}

fn names(of: &[Arc<str>]) -> Option<Vec<String>> {
    non_empty(of.iter().map(ToString::to_string).collect())
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Reverts the reservation of a claim whose binding conditions were not met.
pub(crate) async fn release(client: &Client, pod: &PodInfo, of: &Reserved) -> kube::Result<()> {
    let _guard = of.writes.clone().lock_owned().await;
    let claims = Api::<ResourceClaim>::namespaced(client.clone(), &pod.namespace);
    match claims.get_opt(&of.claim.name_any()).await? {
        Some(claim) if claim.metadata.uid == of.claim.metadata.uid => {
            let claim = Arc::new(claim);
            deallocate(client, pod, Deallocation { claim, _guard }).await
        }
        _ => Ok(()),
    }
}

/// Removes a pod's reservation from a claim, and also the allocation if no reservation remains.
/// Deletes a claim that was created for the pod's extended resources.
///
/// A claim that has changed in the meantime is left alone, because the change requeues the pod.
pub(crate) async fn deallocate(
    client: &Client,
    pod: &PodInfo,
    of: Deallocation,
) -> kube::Result<()> {
    let write = async {
        // A binding that appeared to fail may have succeeded.
        let pods = Api::<TrimmedPod>::namespaced(client.clone(), &pod.namespace);
        let live = pods.get(&pod.name).await?;
        let node = live.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        if node.is_some_and(|node| !node.is_empty()) {
            return Ok(());
        }

        let claims = Api::<ResourceClaim>::namespaced(client.clone(), &pod.namespace);
        let mut claim = (*of.claim).clone();
        let placeholder = DeviceClaim::placeholder(&pod.namespace, &pod.uid);
        if devices::placeholder_of(&claim) == Some(placeholder) {
            if extended::is_in_status(&live) {
                extended::set_status(client, pod, None).await?;
            }
            return extended::delete(&claims, claim).await;
        }

        let status = claim.status.get_or_insert_default();
        let consumers = status.reserved_for.get_or_insert_default();
        consumers.retain(|c| *c.uid != *pod.uid.0);
        if consumers.is_empty() {
            *status = ResourceClaimStatus::default();
        }
        claims
            .replace_status(&claim.name_any(), &PostParams::default(), &claim)
            .await
            .map(drop)
    };
    match write.await {
        Err(e) if e.is_conflict() || e.is_not_found() => Ok(()),
        written => written,
    }
}
