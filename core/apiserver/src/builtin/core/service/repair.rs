//! Deletes the IPAddresses that were reserved for a Service which was never stored, and restores
//! those of Services that have lost theirs.
//!
//! Source: `pkg/registry/core/service/ipallocator/controller/repairip.go`.

use super::allocation::{ADDRESSES, address_object};
use crate::{
    extend::Context,
    storage::{Object, Scope, View, key_of, store_failed, store_key},
    validation::{Field, address},
};
use luthier_object::status::{Result, Status};
use luthier_store::{Compare, Delete, KeyRange, Put, Revision, Txn};
use std::{sync::Arc, time::Duration};

const SERVICES: &str = "/services";
/// The time that a write has to store its Service.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Checks each address once, after the grace period. No timer runs while none is unchecked.
pub(crate) async fn run(cx: Arc<Context>) {
    let changes = cx.storage.cache.watch_from_now(ADDRESSES, Scope::All).1;
    let mut checked = 0;
    loop {
        let newest = cx.view().revision();
        cx.env.sleep(GRACE_PERIOD).await;
        let collected = collect(&cx, checked, newest).await;
        match collected.and(restore(&cx).await) {
            Ok(()) => {
                checked = newest;
                changes.wait().await;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot repair the IPAddresses of Services");
            }
        }
    }
}

/// Deletes the orphans that were written after the revision `checked`, up to `newest`.
async fn collect(cx: &Context, checked: u64, newest: u64) -> Result<()> {
    let view = cx.view();
    let is_due = |address: &&Arc<Object>| (checked + 1..=newest).contains(&address.revision());
    for address in Vec::from_iter(view.collection(ADDRESSES).iter().filter(is_due)) {
        let Some((service, revision)) = missing_owner(&view, address) else {
            continue;
        };
        let key = store_key(ADDRESSES, address.key());
        let txn = Txn::new()
            .when(Compare::modified(key.clone(), Revision(address.revision())))
            .when(Compare::modified(
                store_key(SERVICES, &service),
                Revision(revision),
            ))
            .then(Delete::new(KeyRange::one(key)));
        if !cx
            .storage
            .store
            .txn(txn)
            .await
            .map_err(store_failed)?
            .succeeded
        {
            return Err(Status::conflict(
                "networking.k8s.io",
                "ipaddresses",
                address.name(),
                "it or its Service has just changed",
            ));
        }
    }
    Ok(())
}

/// Creates the IPAddress of each cluster IP that has none, which could be allocated again.
async fn restore(cx: &Context) -> Result<()> {
    let view = cx.view();
    let addresses = view.collection(ADDRESSES);
    let mut missing = Vec::new();
    for service in view.collection(SERVICES).iter() {
        let tree = service.tree();
        let listed = Field::root(&tree).peek("spec.clusterIPs").each();
        let ips = listed.filter_map(|ip| address::parse(&ip.text()));
        let lost = ips.filter(|ip| addresses.get("", &ip.to_string()).is_none());
        missing.extend(lost.map(|ip| (service.clone(), ip)));
    }

    for (service, ip) in missing {
        let key = store_key(ADDRESSES, &ip.to_string());
        let object = address_object(cx, service.namespace(), service.name(), ip);
        let txn = Txn::new()
            .when(Compare::modified(key.clone(), Revision(0)))
            .when(Compare::modified(
                store_key(SERVICES, service.key()),
                Revision(service.revision()),
            ))
            .then(Put::new(key, object));
        let outcome = cx.storage.store.txn(txn).await.map_err(store_failed)?;
        if !outcome.succeeded {
            let why = "it or its Service has just changed";
            return Err(Status::conflict(
                "networking.k8s.io",
                "ipaddresses",
                &ip.to_string(),
                why,
            ));
        }
        tracing::warn!(
            "restored the IPAddress {ip} of the Service {}",
            service.key()
        );
    }
    Ok(())
}

/// Returns the key and revision of the Service for which the allocator reserved an address, unless
/// that Service holds it. The revision is 0 if there is no such Service.
pub(super) fn missing_owner(view: &View, reserved: &Object) -> Option<(String, u64)> {
    let tree = reserved.tree();
    let parent = Field::root(&tree).peek("spec.parentRef");
    let is_ours =
        reserved.label("ipaddress.kubernetes.io/managed-by") == Some("ipallocator.k8s.io");
    if !is_ours || !parent.get("resource").is("services") || !parent.get("group").is_empty() {
        return None;
    }
    let key = key_of(&parent.get("namespace").text(), &parent.get("name").text());
    let Some(service) = view.collection(SERVICES).get_key(&key) else {
        return Some((key, 0));
    };
    let tree = service.tree();
    let wanted = address::parse(reserved.name());
    let is_held = Field::root(&tree)
        .peek("spec.clusterIPs")
        .each()
        .any(|ip| address::parse(&ip.text()) == wanted);
    (!is_held).then_some((key, service.revision()))
}
