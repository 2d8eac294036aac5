//! The node's part in the expansion of a claim's volume.
//!
//! The driver's resizer records the new size in the claim's `allocatedResources`, and hands over
//! with `NodeResizePending`. An older resizer only raises the PersistentVolume's capacity.
//!
//! Sources: Kubernetes' pkg/volume/util/operationexecutor/node_expander.go,
//! pkg/volume/util/resize_util.go and pkg/volume/csi/expander.go.

use crate::{
    api::{self, Capabilities, CapacityRange, ExpandRequest},
    credentials,
    driver::Driver,
    error::{Error, Result},
    host::Host,
    spec::{Spec, staging_path},
    state::Expansion,
};
use k8s_openapi::{
    api::core::v1::{PersistentVolume, PersistentVolumeClaim as Claim, Pod},
    apimachinery::pkg::api::resource::Quantity,
};
use kube::{
    Api, ResourceExt,
    api::{Patch, PatchParams},
};
use luthier_kube::ParsedQuantity;
use luthier_plugins::Code;
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};

const NOT_REQUIRED_ANNOTATION: &str = "volume.kubernetes.io/node-expansion-not-required";
const PENDING: &str = "NodeResizePending";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";
const ERROR_CONDITION: &str = "NodeResizeError";
/// The conditions that end with an expansion.
const RESIZE_CONDITIONS: [&str; 4] = [
    "ControllerResizeError",
    "FileSystemResizePending",
    ERROR_CONDITION,
    "Resizing",
];

#[derive(Copy, Clone, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// The pod's containers have not started.
    Mount,
    Online,
}

/// Expands the volume on this node if its claim asks for that. The caller holds the volume's lock.
pub(crate) async fn expand(
    host: Arc<Host>,
    pod: Pod,
    spec: Spec,
    occasion: Occasion,
) -> Result<()> {
    let known = host.volumes.with(&spec.id, |volume| volume.expansion);
    let Some((claim_name, known)) = spec.claim_name.as_ref().zip(known) else {
        return Ok(());
    };
    if occasion == Occasion::Online && (known.needs_remount || spec.is_read_only) {
        return Ok(());
    }

    // Until an expansion is known to be due, nothing is reported as its failure.
    let claims = Api::<Claim>::namespaced(host.client.clone(), credentials::namespace(&pod));
    let claim = match host.api("read the claim", claims.get(claim_name)).await {
        Err(e) if occasion == Occasion::Online => {
            tracing::debug!(volume = spec.name, "cannot look for an expansion: {e}");
            return Ok(());
        }
        read => read?,
    };
    let note_size = |size_bytes: i64| {
        host.volumes
            .with(&spec.id, |v| v.expansion.size_bytes = Some(size_bytes));
    };
    let capacity_bytes = Sizes::of(&claim).capacity_bytes;
    let size_bytes = known.size_bytes.unwrap_or(capacity_bytes);
    note_size(size_bytes);

    let capacity = volume_capacity(&host, &spec, &claim, size_bytes, occasion).await?;
    let Some(size) = due_size(&claim, size_bytes, capacity) else {
        return Ok(());
    };

    let driver = host.driver(&spec.id.driver).await?;
    let capabilities = driver.capabilities().await?;
    if !capabilities.has(api::CAN_EXPAND) {
        // The resizer completes such a claim alone.
        note_size(capacity_bytes);
        return Ok(());
    }

    let expander = Expander {
        host: &host,
        pod: &pod,
        spec: &spec,
        driver,
        capabilities,
        claims,
        known,
    };
    expander.expand_to(claim, size).await
}

/// Returns the PersistentVolume's capacity. It is read again only if it may have grown.
async fn volume_capacity(
    host: &Host,
    spec: &Spec,
    claim: &Claim,
    size_bytes: i64,
    occasion: Occasion,
) -> Result<Option<Quantity>> {
    let sizes = Sizes::of(claim);
    if occasion == Occasion::Mount || sizes.is_tracked() || sizes.requested_bytes <= size_bytes {
        return Ok(spec.capacity.clone());
    }
    let volumes = Api::<PersistentVolume>::all(host.client.clone());
    let request = volumes.get(&spec.name);
    let volume = host.api("read the PersistentVolume", request).await?;
    Ok(volume
        .spec
        .and_then(|spec| storage(&spec.capacity).cloned()))
}

/// What a claim says about its storage.
struct Sizes<'a> {
    requested_bytes: i64,
    capacity_bytes: i64,
    allocated: Option<&'a Quantity>,
    status: Option<&'a str>,
}

impl<'a> Sizes<'a> {
    fn of(claim: &'a Claim) -> Self {
        let status = claim.status.as_ref();
        let resources = claim.spec.as_ref().and_then(|s| s.resources.as_ref());
        Self {
            requested_bytes: resources
                .and_then(|r| storage(&r.requests))
                .map_or(0, bytes),
            capacity_bytes: status.and_then(|s| storage(&s.capacity)).map_or(0, bytes),
            allocated: status.and_then(|s| storage(&s.allocated_resources)),
            status: status
                .and_then(|s| storage(&s.allocated_resource_statuses))
                .map(String::as_str),
        }
    }

    /// Returns whether the resizer records its progress in the claim.
    fn is_tracked(&self) -> bool {
        self.allocated.is_some() || self.status.is_some()
    }
}

/// Returns the size to expand to, for a volume that has `size_bytes` on this node.
fn due_size(claim: &Claim, size_bytes: i64, volume_capacity: Option<Quantity>) -> Option<Quantity> {
    let sizes = Sizes::of(claim);
    if !sizes.is_tracked() {
        return volume_capacity.filter(|capacity| bytes(capacity) > size_bytes);
    }

    let target = sizes.allocated?;
    let is_due = match sizes.status {
        Some(status) => [PENDING, IN_PROGRESS].contains(&status),
        // The first node has completed the claim, and the others must still follow.
        None => {
            let mut modes = claim
                .spec
                .iter()
                .flat_map(|s| s.access_modes.iter().flatten());
            modes.any(|mode| mode == "ReadWriteMany")
                && size_bytes < bytes(target)
                && bytes(target) <= sizes.capacity_bytes
                && !claim.annotations().contains_key(NOT_REQUIRED_ANNOTATION)
        }
    };
    is_due.then(|| target.clone())
}

struct Expander<'a> {
    host: &'a Host,
    pod: &'a Pod,
    spec: &'a Spec,
    driver: Driver,
    capabilities: Capabilities,
    claims: Api<Claim>,
    known: Expansion,
}

impl Expander<'_> {
    async fn expand_to(&self, mut claim: Claim, size: Quantity) -> Result<()> {
        let Self { host, spec, .. } = self;
        let subject = format!("for volume {:?}", spec.name);
        if spec.is_read_only {
            let note = format!(
                "MountVolume.NodeExpandVolume failed {subject}: requested read-only file system"
            );
            self.announce(&claim, true, "FileSystemResizeFailed", &note);
            return Ok(());
        }

        if Sizes::of(&claim).status == Some(PENDING) {
            let status = json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}});
            claim = self.write_status(&claim, status).await?;
        }
        if let Err(e) = self.call(&size).await {
            return self.report_failure(&claim, &size, e).await;
        }

        let note = format!(
            "MountVolume.NodeExpandVolume succeeded {subject} {}",
            host.node_name
        );
        self.announce(&claim, false, "FileSystemResizeSuccessful", &note);
        let sizes = Sizes::of(&claim);
        if sizes.status.is_some() || sizes.capacity_bytes < bytes(&size) {
            let statuses = claim
                .status
                .as_ref()
                .and_then(|s| s.allocated_resource_statuses.clone());
            let has_others = statuses.is_some_and(|all| all.len() > 1);
            let status = json!({
                "capacity": {"storage": size},
                "allocatedResourceStatuses": has_others.then(|| json!({"storage": null})),
                "conditions": conditions_without(&claim, &RESIZE_CONDITIONS),
            });
            self.write_status(&claim, status).await?;
        }

        host.volumes.with(&spec.id, |volume| {
            volume.expansion = Expansion {
                size_bytes: Some(bytes(&size)),
                ..Expansion::default()
            };
            for user in volume.users.values_mut() {
                user.measured = None;
            }
        });
        Ok(())
    }

    async fn call(&self, size: &Quantity) -> Result<()> {
        let Self {
            host, pod, spec, ..
        } = self;
        let staging = host.volumes.with(&spec.id, |v| v.staging.clone()).flatten();
        let staging_path = staging.map(|s| staging_path(&spec.id, s.block_name.as_deref()));
        let request = ExpandRequest {
            volume_id: spec.id.handle.clone(),
            path: host.visible(&spec.target()),
            capacity: Some(CapacityRange {
                required_bytes: bytes(size),
            }),
            staging_path: staging_path
                .map(|path| host.visible(&path))
                .unwrap_or_default(),
            capability: Some(spec.capability(&self.capabilities, None)),
            secrets: credentials::secret(host, pod, spec.expand_secret.as_ref()).await?,
        };
        self.driver.call(api::EXPAND, &request).await
    }

    /// Records a failure in the claim. Returns it, unless the volume is to be used as it is.
    async fn report_failure(&self, claim: &Claim, size: &Quantity, error: Error) -> Result<()> {
        if !error.is_final() {
            return Err(error);
        }
        let needs_remount = error.code() == Some(Code::FailedPrecondition);
        self.host.volumes.with(&self.spec.id, |volume| {
            volume.expansion.has_failed = true;
            volume.expansion.needs_remount = needs_remount;
        });

        let sizes = Sizes::of(claim);
        if sizes.status.is_some() {
            let mut conditions = conditions_without(claim, &[ERROR_CONDITION]);
            let message = format!("failed to expand pvc with {error}");
            let earlier = conditions_without(claim, &[]);
            let same = earlier.into_iter().find(|c| c["message"] == message);
            conditions.push(same.unwrap_or_else(|| {
                let now = luthier_kube::time(self.host.env.wall());
                json!({"type": ERROR_CONDITION, "status": "True", "message": message, "lastTransitionTime": now})
            }));
            let mut status = json!({"conditions": conditions});

            // The resizer takes up a changed request only once this attempt is given up.
            let is_abandoned = self.known.has_failed && sizes.requested_bytes != bytes(size);
            let hopeless = [Code::InvalidArgument, Code::OutOfRange, Code::NotFound];
            if is_abandoned || error.code().is_some_and(|code| hopeless.contains(&code)) {
                status["allocatedResourceStatuses"] = json!({"storage": INFEASIBLE});
            }
            self.write_status(claim, status).await?;
        }
        if needs_remount { Ok(()) } else { Err(error) }
    }

    /// Merges `status` into the claim's, unless the claim has changed since it was read.
    async fn write_status(&self, claim: &Claim, status: Value) -> Result<Claim> {
        let version = &claim.metadata.resource_version;
        let patch =
            Patch::Merge(json!({"metadata": {"resourceVersion": version}, "status": status}));
        let name = claim.name_any();
        let params = PatchParams::default();
        let request = self.claims.patch_status(&name, &params, &patch);
        self.host.api("update the claim's status", request).await
    }

    fn announce(&self, claim: &Claim, is_warning: bool, reason: &str, note: &str) {
        let events = self.host.events();
        events.about(self.pod, "", is_warning, reason, note);
        events.about(claim, "", is_warning, reason, note);
    }
}

fn conditions_without(claim: &Claim, types: &[&str]) -> Vec<Value> {
    let all = claim
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    let kept = all.filter(|condition| !types.contains(&condition.type_.as_str()));
    kept.map(|condition| json!(condition)).collect()
}

fn storage<T>(by_resource: &Option<BTreeMap<String, T>>) -> Option<&T> {
    by_resource.as_ref()?.get("storage")
}

fn bytes(quantity: &Quantity) -> i64 {
    ParsedQuantity::of(quantity).map_or(0, ParsedQuantity::to_whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_expands_when_the_resizer_hands_over_or_another_node_has_finished() {
        let tracked = |capacity: &str, status: Option<&str>| {
            let statuses = status.map(|status| json!({"storage": status}));
            json!({
                "capacity": {"storage": capacity},
                "allocatedResources": {"storage": "2"},
                "allocatedResourceStatuses": statuses,
            })
        };
        let untracked = json!({"capacity": {"storage": "1"}});
        for (status, mode, size_bytes, expected) in [
            (tracked("1", Some(PENDING)), "ReadWriteOnce", 1, Some("2")),
            (
                tracked("1", Some(IN_PROGRESS)),
                "ReadWriteOnce",
                1,
                Some("2"),
            ),
            (tracked("1", Some(INFEASIBLE)), "ReadWriteOnce", 1, None),
            (
                tracked("1", Some("ControllerResizeInProgress")),
                "ReadWriteOnce",
                1,
                None,
            ),
            (tracked("2", None), "ReadWriteOnce", 1, None),
            (tracked("2", None), "ReadWriteMany", 1, Some("2")),
            (tracked("2", None), "ReadWriteMany", 2, None),
            (untracked.clone(), "ReadWriteOnce", 1, Some("3")),
            (untracked, "ReadWriteOnce", 3, None),
        ] {
            let claim = json!({"spec": {"accessModes": [mode]}, "status": status});
            let claim = serde_json::from_value(claim).unwrap();
            let due = due_size(&claim, size_bytes, Some(Quantity("3".into())));
            assert_eq!(
                due.as_ref().map(|size| &*size.0),
                expected,
                "{status} {mode}"
            );
        }
    }
}
