//! The eviction of pods whose allocated devices have a `NoExecute` taint in their ResourceSlice.
//!
//! Source: `pkg/controller/devicetainteviction/device_taint_eviction.go`.

use crate::{
    error::{Error, Result},
    nodes::evict,
    pod_status::{is_active, node},
    server_clocks::ServerClocks,
    source_index::SourceIndex,
    time::{add_seconds, now},
    writer::Writer,
};
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult as Allocated, DeviceTaint, DeviceToleration, ResourceClaim,
    ResourceSlice,
};
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::{Env, MonotonicTime};
use luthier_kube::{Informers, ObjectKey, Objects, ObjectsExt, Recorder, TrimmedPod, key_of};
use luthier_macros::async_impl;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The retry delay for a stale cache.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct DeviceTaintEvictionController {
    claims: Objects<ResourceClaim>,
    claims_by_pool: SourceIndex<ResourceClaim>,
    claims_by_consumer: SourceIndex<ResourceClaim>,
    slices_by_pool: SourceIndex<ResourceSlice>,
    pods: Objects<TrimmedPod>,
    writer: Writer,
    recorder: Recorder,
    clocks: ServerClocks,
    /// The controller's start time. Time before it does not count against a toleration.
    started: MonotonicTime,
}

/// Returns the index value of a slice's pool.
fn pool_of(slice: &ResourceSlice) -> String {
    format!("{}/{}", slice.spec.driver, slice.spec.pool.name)
}

/// Returns the UIDs of the objects for which a claim is reserved.
fn consumers_of(claim: &ResourceClaim) -> Vec<String> {
    let consumers = claim.status.iter().flat_map(|s| &s.reserved_for).flatten();
    consumers.map(|consumer| consumer.uid.clone()).collect()
}

/// Returns the index values of the pools from which a claim has devices.
fn pools_of(claim: &ResourceClaim) -> Vec<String> {
    let pools = devices(claim).map(|device| format!("{}/{}", device.driver, device.pool));
    BTreeSet::from_iter(pools).into_iter().collect()
}

fn devices(claim: &ResourceClaim) -> impl Iterator<Item = &Allocated> {
    let allocation = claim.status.iter().flat_map(|s| &s.allocation);
    allocation
        .flat_map(|a| &a.devices)
        .flat_map(|d| &d.results)
        .flatten()
}

fn is_in_pool(device: &Allocated, slice: &ResourceSlice) -> bool {
    device.driver == slice.spec.driver && device.pool == slice.spec.pool.name
}

/// Returns the `NoExecute` taints of a slice, each with its device's name.
fn taints(slice: &ResourceSlice) -> impl Iterator<Item = (&str, &DeviceTaint)> {
    let devices = slice.spec.devices.iter().flatten();
    let all = devices.flat_map(|d| d.taints.iter().flatten().map(|taint| (&*d.name, taint)));
    all.filter(|(_, taint)| taint.effect == "NoExecute")
}

/// Returns whether a toleration matches a taint. As in Kubernetes, it must name the effect.
fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    text(&toleration.effect) == taint.effect
        && (text(&toleration.key).is_empty() || text(&toleration.key) == taint.key)
        && (text(&toleration.operator) == "Exists" || text(&toleration.value) == text(&taint.value))
}

/// Returns when the taints in `slice` evict the consumers of `claim`.
fn deadline(claim: &ResourceClaim, slice: &ResourceSlice, started: Timestamp) -> Option<Timestamp> {
    let mut deadlines = vec![];
    for device in devices(claim).filter(|device| is_in_pool(device, slice)) {
        for (_, taint) in taints(slice).filter(|(name, _)| *name == device.device) {
            let matching = device
                .tolerations
                .iter()
                .flatten()
                .filter(|t| tolerates(t, taint));
            // `None`, which tolerates forever, is the minimum and so takes precedence.
            let seconds = matching
                .map(|t| t.toleration_seconds)
                .min()
                .unwrap_or(Some(0));
            let added = taint
                .time_added
                .as_ref()
                .map_or(started, |t| t.0.max(started));
            deadlines.extend(seconds.map(|seconds| add_seconds(added, seconds.max(0))));
        }
    }
    deadlines.into_iter().min()
}

#[async_impl]
impl ControlLoop for DeviceTaintEvictionController {
    /// The key of a ResourceClaim.
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "device-taint-eviction-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.deltas(self.claims_by_pool.subscribe(), |claim| vec![key_of(claim)]);
        s.deltas(self.claims_by_consumer.subscribe(), |claim| {
            vec![key_of(claim)]
        });

        let claims = self.claims_by_consumer.clone();
        let pods = self.pods.when(|old, new| node(old) != node(new));
        s.watch(&*pods, move |pod: &TrimmedPod| {
            let claims = claims.get(pod.metadata.uid.as_deref().unwrap_or_default());
            claims.iter().map(|claim| key_of(&**claim)).collect()
        });

        let claims = self.claims_by_pool.clone();
        s.deltas(self.slices_by_pool.subscribe(), move |slice| {
            if taints(slice).next().is_none() {
                return vec![];
            }
            let claims = claims.get(&pool_of(slice));
            claims.iter().map(|claim| key_of(&**claim)).collect()
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let started = self.start_time(&cx.env);
        let found = self
            .claims
            .get(key)
            .and_then(|claim| Some((self.earliest(&claim, started)?, claim)));
        let Some(((at, slice), claim)) = found else {
            return Ok(Next::Done);
        };
        let clocks = self.clocks.read();
        if let Some(wait) = clocks.until(at) {
            return Ok(Next::After(wait));
        }
        let (slice, claim) = (
            self.writer.get_live(&*slice).await?,
            self.writer.get_live(&*claim).await?,
        );
        let confirmed = slice.and_then(|slice| deadline(claim.as_ref()?, &slice, started));
        let Some(claim) = claim.filter(|_| confirmed.is_some_and(|at| at <= clocks.earliest))
        else {
            return Ok(Next::After(RETRY_INTERVAL));
        };
        let consumers = claim
            .status
            .and_then(|s| s.reserved_for)
            .unwrap_or_default();
        let mut next = Next::Done;
        for consumer in consumers {
            if consumer.resource != "pods" || consumer.api_group.is_some_and(|g| !g.is_empty()) {
                continue;
            }
            let key = ObjectKey::new(&key.namespace, consumer.name);
            let pod = self
                .pods
                .get(&key)
                .filter(|p| p.metadata.uid.as_ref() == Some(&consumer.uid));
            let Some(pod) = pod.filter(|pod| node(pod).is_some()) else {
                continue;
            };
            let message = "Device Taint manager: deleting due to NoExecute taint";
            if evict(
                &self.writer,
                &pod,
                "DeletionByDeviceTaintManager",
                message,
                now(&cx.env),
            )
            .await?
            {
                self.recorder
                    .normal(&*pod, "DeviceTaintManagerEviction", "Marking for deletion");
            } else if is_active(&pod) {
                next = Next::After(RETRY_INTERVAL);
            }
        }
        Ok(next)
    }
}

impl DeviceTaintEvictionController {
    pub(crate) fn new(
        informers: &Informers,
        writer: Writer,
        recorder: Recorder,
        clocks: ServerClocks,
        started: MonotonicTime,
    ) -> Self {
        Self {
            claims: informers.optional(),
            claims_by_pool: SourceIndex::new(informers.optional(), pools_of),
            claims_by_consumer: SourceIndex::new(informers.optional(), consumers_of),
            slices_by_pool: SourceIndex::new(informers.optional(), |slice| vec![pool_of(slice)]),
            pods: informers.all(),
            writer,
            recorder,
            clocks,
            started,
        }
    }

    /// Returns the time of the start on the wall clock, which may have been set since.
    fn start_time(&self, env: &Env) -> Timestamp {
        let wall = now(env);
        let uptime = env.now() - self.started;
        wall.checked_sub(uptime).unwrap_or(Timestamp::MIN)
    }

    /// Returns a claim's earliest deadline and the slice that sets it. Only the newest generation
    /// of a pool counts.
    fn earliest(
        &self,
        claim: &ResourceClaim,
        started: Timestamp,
    ) -> Option<(Timestamp, Arc<ResourceSlice>)> {
        let pools = pools_of(claim);
        let slices = Vec::from_iter(pools.iter().flat_map(|pool| self.slices_by_pool.get(pool)));
        let is_outdated = |old: &ResourceSlice| {
            slices.iter().any(|new| {
                (&new.spec.driver, &new.spec.pool.name) == (&old.spec.driver, &old.spec.pool.name)
                    && new.spec.pool.generation > old.spec.pool.generation
            })
        };
        let all = slices
            .iter()
            .filter_map(|s| Some((deadline(claim, s, started)?, s.clone())));
        all.filter(|(_, slice)| !is_outdated(slice))
            .min_by_key(|(at, _)| *at)
    }
}
