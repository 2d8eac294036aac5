//! The ServiceCIDR controller: it marks a ServiceCIDR Ready, and keeps a deleted one while Services
//! have addresses in it (`pkg/controller/servicecidrs` of Kubernetes).
//!
//! The API server creates the default range, and marks it Ready itself.

use crate::{
    error::{Error, Result},
    finalizers::{ignore_obsolete, is_waiting_for, protect, release},
    live,
    time::{add_seconds, api_time, now, until},
    writer::Writer,
};
use futures::StreamExt;
use ipnet::IpNet;
use k8s_openapi::{
    api::core::v1::Service,
    api::networking::v1::{IPAddress, ServiceCIDR},
    apimachinery::pkg::apis::meta::v1::Condition,
};
use kube::{Resource, ResourceExt, core::PartialObjectMeta};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects, key_of};
use luthier_macros::async_impl;
use std::{net::IpAddr, time::Duration};

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// The name of the default range. The API server recreates it, so it needs no finalizer.
const DEFAULT_NAME: &str = "kubernetes";
const MANAGED_BY: (&str, &str) = ("ipaddress.kubernetes.io/managed-by", "ipallocator.k8s.io");
/// The time that API servers get to stop allocating from a deleted range.
const DELETION_GRACE_SECONDS: i64 = 10;
/// The interval at which addresses are listed while a range is terminating. Only their Services
/// are watched.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A value of the condition `Ready`.
struct Readiness {
    status: &'static str,
    reason: &'static str,
    message: &'static str,
}

const READY: Readiness = Readiness {
    status: "True",
    reason: "",
    message: "Kubernetes Service CIDR is ready",
};
const TERMINATING: Readiness = Readiness {
    status: "False",
    reason: "Terminating",
    message: "There are still IPAddresses referencing the ServiceCIDR, please remove them or \
              create a new ServiceCIDR",
};

#[derive(Debug)]
pub(crate) struct ServiceCidrController {
    pub(crate) cidrs: Objects<ServiceCIDR>,
    pub(crate) services: Objects<Service>,
    pub(crate) writer: Writer,
}

fn terminating(cidrs: &Objects<ServiceCIDR>) -> Vec<ObjectKey> {
    let mut all = cidrs.list();
    all.retain(|cidr| is_waiting_for(&**cidr, FINALIZER));
    all.iter().map(|cidr| key_of(&**cidr)).collect()
}

fn contains(cidr: &ServiceCIDR, address: IpAddr) -> bool {
    let mut ranges = cidr.spec.iter().flat_map(|s| &s.cidrs).flatten();
    ranges.any(|range| {
        range
            .parse::<IpNet>()
            .is_ok_and(|range| range.contains(&address))
    })
}

#[async_impl]
impl ControlLoop for ServiceCidrController {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "service-cidr-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.cidrs);

        // A range is freed by another that covers it, or by the deletion of its last Service.
        let cidrs = self.cidrs.clone();
        s.watch(&*self.cidrs, move |_: &ServiceCIDR| terminating(&cidrs));
        let cidrs = self.cidrs.clone();
        s.stream(self.services.subscribe().map(move |delta| match delta {
            Delta::Delete(_) => terminating(&cidrs),
            _ => vec![],
        }));
    }

    async fn reconcile(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(cidr) = self.cidrs.get(key) else {
            return Ok(Next::Done);
        };
        let deleted = cidr.metadata.deletion_timestamp.as_ref();
        if deleted.is_none() && key.name != DEFAULT_NAME {
            // The finalizer comes first, and its write brings the range here again.
            if cidr.finalizers().iter().any(|name| name == FINALIZER) {
                self.set_readiness(cx, &cidr, &READY).await?;
            } else {
                protect(&self.writer, &*cidr, FINALIZER).await?;
            }
        }

        let Some(deleted) = deleted.filter(|_| is_waiting_for(&*cidr, FINALIZER)) else {
            return Ok(Next::Done);
        };
        if self.is_in_use(&cidr).await? {
            self.set_readiness(cx, &cidr, &TERMINATING).await?;
            return Ok(Next::After(RECHECK_INTERVAL));
        }
        if let Some(wait) = until(add_seconds(deleted.0, DELETION_GRACE_SECONDS), now(&cx.env)) {
            return Ok(Next::After(wait));
        }
        release(&self.writer, &*cidr, FINALIZER, |_| true).await?;
        Ok(Next::Done)
    }
}

impl ServiceCidrController {
    /// Returns whether a Service has an address that only this range covers.
    async fn is_in_use(&self, cidr: &ServiceCIDR) -> Result<bool> {
        let client = self.writer.client();
        let stays = |other: &ServiceCIDR| other.metadata.deletion_timestamp.is_none();
        let others = live::list(client, None, stays).await?;
        let depends = |object: &PartialObjectMeta| {
            object
                .labels()
                .get(MANAGED_BY.0)
                .is_some_and(|by| by == MANAGED_BY.1)
                && object.name_any().parse().is_ok_and(|address| {
                    contains(cidr, address) && !others.iter().any(|o| contains(o, address))
                })
        };
        let addresses = live::list_metadata(client, IPAddress::url_path(&(), None), depends).await;
        Ok(!addresses
            .map_err(|e| Error::api("list", "ipaddresses", e))?
            .is_empty())
    }

    async fn set_readiness(&self, cx: &Ctx, cidr: &ServiceCIDR, wanted: &Readiness) -> Result<()> {
        let conditions = cidr.status.as_ref().and_then(|s| s.conditions.as_deref());
        let is_mark = |c: &Condition| {
            c.type_ == "Ready" && c.status == wanted.status && c.reason == wanted.reason
        };
        if conditions.unwrap_or_default().iter().any(is_mark) {
            return Ok(());
        }
        let written = self.writer.update_status(cidr, |cidr| {
            let all = cidr
                .status
                .get_or_insert_default()
                .conditions
                .get_or_insert_default();
            all.retain(|c| c.type_ != "Ready");
            all.push(Condition {
                type_: "Ready".into(),
                status: wanted.status.into(),
                reason: wanted.reason.into(),
                message: wanted.message.into(),
                last_transition_time: api_time(now(&cx.env)),
                observed_generation: None,
            });
        });
        ignore_obsolete(written.await)
    }
}
