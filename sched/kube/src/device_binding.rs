//! Writes to a pod's ResourceClaims: reservation before binding (PreBind), and deallocation of a
//! claim that blocks the pod (PostFilter).

use crate::{
    devices,
    reservation::{Deallocation, Reservation, Reservations, WriteState},
    resource_slice::ResourceSlice,
};
use k8s_openapi::api::{
    core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod},
    resource::v1::{
        AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceClass,
        DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
        ResourceClaimStatus,
    },
};
use kube::{Api, Client, ResourceExt, api::PostParams};
use luthier_kube::{ApiError, Informers, ObjectKey, Objects, VersionedField, version_of};
use luthier_sched::{PodInfo, Requirement, devices::Allocation};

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

    /// Writes the finalizer, the allocation and `reservedFor` to each claim of a pod.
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
        reservations: &Reservations,
    ) -> Result<(), String> {
        let reservations = reservations
            .as_ref()
            .ok_or("the pod's ResourceClaims were not allocated by DynamicResources")?;
        for reservation in reservations {
            let claims = Api::namespaced(client.clone(), &pod.namespace);
            let mut write_state = reservation.writes.lock().await;
            for conflicts in 0.. {
                match self
                    .write(&claims, pod, reservation, &mut write_state)
                    .await
                {
                    Ok(()) => break,
                    Err(Failure::Api(e)) if e.is_conflict() && conflicts < MAX_CONFLICT_RETRIES => {
                    }
                    Err(e) => {
                        return Err(format!(
                            "reserving resourceclaim \"{}\": {e}",
                            reservation.claim.name
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    async fn write(
        &self,
        claims: &Api<ResourceClaim>,
        pod: &PodInfo,
        decided: &Reservation,
        write_state: &mut WriteState,
    ) -> Result<(), Failure> {
        let (name, params) = (&*decided.claim.name, PostParams::default());
        let mut claim = claims.get(name).await?;
        if devices::claim_ref(&claim) != decided.claim
            || claim.metadata.deletion_timestamp.is_some()
        {
            return Err(Failure::Rejected("the claim was deleted during binding"));
        }
        let mut status = claim.status.clone().unwrap_or_default();
        match &status.allocation {
            Some(has) if devices::allocation(has) == *decided.allocation => {
                let mut results = has.devices.iter().flat_map(|d| &d.results).flatten();
                if results.any(|r| r.binding_conditions.iter().any(|c| !c.is_empty())) {
                    return Err(Failure::Rejected("bindingConditions are not supported"));
                }
                write_state.seen(version_of(&claim));
            }
            None if decided.is_new => {
                status.allocation = Some(self.result(&claim, &decided.allocation)?);
                if !claim.finalizers().iter().any(|f| f == FINALIZER) {
                    claim.finalizers_mut().push(FINALIZER.into());
                    claim = claims.replace(name, &params, &claim).await?;
                }
            }
            _ => return Err(Failure::Rejected("the allocation changed during binding")),
        }
        let consumers = status.reserved_for.get_or_insert_default();
        if consumers.iter().any(|c| *c.uid == *pod.uid.0) {
            return Ok(());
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
        Ok(written.map(drop)?)
    }

    /// Converts an allocation to its API form, with the configuration of the device classes
    /// followed by that of the claim.
    fn result(
        &self,
        claim: &ResourceClaim,
        allocation: &Allocation,
    ) -> Result<AllocationResult, Failure> {
        let spec = claim.spec.optional().and_then(|spec| spec.devices.clone());
        let spec = spec.unwrap_or_default();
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
            ..Default::default()
        })
    }
}

fn requirements(of: &[Requirement]) -> Option<Vec<NodeSelectorRequirement>> {
    let each = of.iter().map(|r| NodeSelectorRequirement {
        key: r.key.to_string(),
        // The variants of `Operator` have the same names as in the API.
        operator: format!("{:?}", r.operator),
        values: non_empty(r.values.iter().map(ToString::to_string).collect()),
    });
    non_empty(each.collect())
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Removes a pod's reservation from a claim, and also the allocation if no reservation remains.
///
/// A claim that has changed in the meantime is left alone, because the change requeues the pod.
pub(crate) async fn deallocate(
    client: &Client,
    pod: &PodInfo,
    of: Deallocation,
) -> kube::Result<()> {
    let write = async {
        // A binding that appeared to fail may have succeeded.
        let pods = Api::<Pod>::namespaced(client.clone(), &pod.namespace);
        let spec = pods.get(&pod.name).await?.spec.unwrap_or_default();
        if spec.node_name.is_some_and(|node| !node.is_empty()) {
            return Ok(());
        }
        let mut claim = (*of.claim).clone();
        let status = claim.status.get_or_insert_default();
        let consumers = status.reserved_for.get_or_insert_default();
        consumers.retain(|c| *c.uid != *pod.uid.0);
        if consumers.is_empty() {
            *status = ResourceClaimStatus::default();
        }
        let claims = Api::<ResourceClaim>::namespaced(client.clone(), &pod.namespace);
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
