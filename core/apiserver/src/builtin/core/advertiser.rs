//! Publishes the addresses of the live API servers as the endpoints of `default/kubernetes`.
//!
//! Each server keeps a key with its address in the store, under a lease that it renews. A renewal
//! makes no revision. Every server derives the same Endpoints and EndpointSlices from those keys,
//! and writes only where they differ, by compare and swap.
//!
//! Source: `pkg/controlplane/reconcilers/lease.go`.

use super::{Settings, service::cidr};
use crate::{
    builtin::initial,
    extend::Context,
    registry::{Call, Given},
    request::{DeleteOptions, Write},
    storage::{Scope, View, store_failed, store_key},
};
use luthier_env::{Cancel, MonotonicTime, lock};
use luthier_object::{
    status::{Result, Status},
    tree::Tree,
};
use luthier_pki::Revocation;
use luthier_store::{ErrorKind, LeaseId, Put, StoreExt, Txn};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::sync::Notify;

/// The servers' keys, named by address. This resource is not served.
const MASTERS: &str = "luthier/masterleases";
/// The label of such a key with the version of the revocations that its server enforces. A server
/// without it enforces none.
const REVOCATION_LABEL: &str = "revocation-version";
const ENDPOINTS: (&str, &str) = ("", "endpoints");
const SLICES: (&str, &str) = ("discovery.k8s.io", "endpointslices");
const NAMESPACE: &str = "default";
const NAME: &str = "kubernetes";
const SERVICE_LABEL: &str = "kubernetes.io/service-name";
const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
/// The manager of the slices for further ports.
const MANAGER: &str = "kube-apiserver";

/// An address stays published for this long after its server's last renewal.
const LEASE_TTL: Duration = Duration::from_secs(15);
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Returns whether the server itself writes endpoints. They may have loopback addresses.
pub(crate) fn is_own_endpoints(write: &Write<'_>) -> bool {
    write.request.is_internal()
        && [ENDPOINTS, SLICES].contains(&(&write.kind.group, &write.kind.plural))
}

/// Returns the addresses of the live servers that would accept a revoked certificate.
pub(crate) fn servers_without_revocation(view: &View) -> Vec<String> {
    let servers = view.collection(MASTERS).iter();
    servers
        .filter(|server| server.label(REVOCATION_LABEL).is_none())
        .map(|server| server.key().to_string())
        .collect()
}

/// Keeps one server's address among the endpoints.
#[derive(Debug)]
pub(crate) struct Advertiser {
    cx: Arc<Context>,
    settings: Settings,
    /// The address to publish.
    wanted: Mutex<SocketAddr>,
    moved: Notify,
    /// The Service's `targetPort`.
    port: u16,
    /// Locked for the duration of each write.
    state: tokio::sync::Mutex<State>,
    withdrawn: Cancel,
}

#[derive(Debug)]
struct State {
    /// The address that the server's key is named after.
    address: SocketAddr,
    /// None until the key is written.
    lease: Option<LeaseId>,
    renew_at: Option<MonotonicTime>,
    warned_at: Option<MonotonicTime>,
}

impl State {
    fn key(&self) -> String {
        store_key(MASTERS, &self.address.to_string())
    }
}

impl Advertiser {
    pub(crate) fn new(
        cx: Arc<Context>,
        settings: &Settings,
        address: SocketAddr,
        port: u16,
    ) -> Self {
        let state = State {
            address,
            lease: None,
            renew_at: None,
            warned_at: None,
        };
        Self {
            cx,
            settings: settings.clone(),
            wanted: address.into(),
            moved: Notify::new(),
            port,
            state: state.into(),
            withdrawn: Cancel::new(),
        }
    }

    /// Makes the next round publish `ip` in place of the current one of its family.
    pub(crate) fn move_to(&self, ip: IpAddr) {
        let mut wanted = self.wanted();
        if wanted.is_ipv4() == ip.is_ipv4() {
            wanted.set_ip(ip);
            self.moved.notify_one();
        }
    }

    /// Returns the address that is published, or is about to be.
    pub(crate) fn address(&self) -> SocketAddr {
        *self.wanted()
    }

    fn wanted(&self) -> MutexGuard<'_, SocketAddr> {
        lock(&self.wanted)
    }

    /// Publishes the address and repairs the objects, until [`withdraw`](Self::withdraw).
    pub(crate) async fn run(&self) {
        let cache = &self.cx.storage.cache;
        let env = &self.cx.env;
        let own = || Scope::Object(format!("{NAMESPACE}/{NAME}").into());
        let watch = |resource, scope| cache.watch_from_now(resource, scope).1;
        let masters = watch(MASTERS, Scope::All);
        let [service, endpoints, slice] =
            ["/services", "/endpoints", "discovery.k8s.io/endpointslices"].map(|r| watch(r, own()));
        while !self.withdrawn.is_cancelled() {
            if !self.sync().await {
                env.sleep(RETRY_DELAY).await;
                continue;
            }
            luthier_env::select! {
                () = masters.wait() => {}
                () = service.wait() => {}
                () = endpoints.wait() => {}
                () = slice.wait() => {}
                () = self.moved.notified() => {}
                () = env.sleep(RENEW_INTERVAL / 2) => {}
            }
        }
    }

    /// Runs one round, and returns whether it succeeded.
    pub(crate) async fn sync(&self) -> bool {
        let mut state = self.state.lock().await;
        if self.withdrawn.is_cancelled() {
            return true;
        }
        let round = async {
            self.leave_former_address(&mut state).await?;
            self.register(&mut state).await?;
            initial::ensure_service(&self.cx, &self.settings, self.port).await?;
            publish(&self.cx, &self.settings).await?;
            cidr::restore(&self.cx, &self.settings).await
        };
        let env = &self.cx.env;
        let done = env.timeout(LEASE_TTL / 2, round).await;
        let Err(error) = done.unwrap_or_else(|_| Err(Status::internal("the store timed out")))
        else {
            return true;
        };
        // A conflict means that another server wrote first.
        if error.code != 409
            && state
                .warned_at
                .is_none_or(|at| env.now() - at >= WARN_INTERVAL)
        {
            state.warned_at = Some(env.now());
            tracing::warn!(%error, address = %state.address, "cannot publish the endpoints of the Service kubernetes");
        }
        false
    }

    /// Removes the address for good.
    pub(crate) async fn withdraw(&self) -> Result<()> {
        self.withdrawn.cancel();
        let state = self.state.lock().await;
        self.cx
            .storage
            .store
            .delete(state.key())
            .await
            .map_err(store_failed)?;
        loop {
            self.cx.storage.fresh().await?;
            match publish(&self.cx, &self.settings).await {
                Err(error) if error.code == 409 => {}
                done => return done,
            }
        }
    }

    /// Deletes the key of an address that the server has moved from.
    async fn leave_former_address(&self, state: &mut State) -> Result<()> {
        let wanted = *self.wanted();
        if wanted != state.address {
            let store = &self.cx.storage.store;
            store.delete(state.key()).await.map_err(store_failed)?;
            state.address = wanted;
            state.lease = None;
        }
        Ok(())
    }

    /// Renews the lease when that is due, and writes the key if it is missing.
    async fn register(&self, state: &mut State) -> Result<()> {
        let cx = &self.cx;
        let name = state.address.to_string();
        let store = &cx.storage.store;
        let now = cx.env.now();
        if let (Some(leases), Some(lease)) = (store.leases(), state.lease)
            && state.renew_at.is_none_or(|at| at <= now)
        {
            match leases.keep_alive(lease).await {
                Ok(_) => state.renew_at = Some(now + RENEW_INTERVAL),
                Err(error) if matches!(error.kind(), ErrorKind::LeaseNotFound) => {
                    state.lease = None;
                }
                Err(error) => return Err(store_failed(error)),
            }
        }
        let view = cx.view();
        let masters = view.collection(MASTERS);
        if state.lease.is_some() && masters.get_key(&name).is_some() {
            return Ok(());
        }
        let lease = match (store.leases(), state.lease) {
            (Some(leases), _) => {
                leases
                    .grant(LEASE_TTL, None)
                    .await
                    .map_err(store_failed)?
                    .id
            }
            (None, Some(lease)) => lease,
            (None, None) => {
                // Nothing expires in this store, so a server that starts drops all other keys.
                // Those that live write theirs again.
                for other in masters.iter().filter(|other| **other.key() != *name) {
                    store
                        .delete(store_key(MASTERS, other.key()))
                        .await
                        .map_err(store_failed)?;
                }
                LeaseId::NONE
            }
        };
        let labels = json!({ REVOCATION_LABEL: Revocation::RECORD_VERSION });
        let value = format!(
            r#"{{"kind":"MasterLease","apiVersion":"luthier","metadata":{{"name":"{name}","labels":{labels}}}}}"#
        );
        let put = Txn::new().then(Put::new(state.key(), value).with_lease(lease));
        let done = store.txn(put).await.map_err(store_failed)?;
        (state.lease, state.renew_at) = (Some(lease), Some(now + RENEW_INTERVAL));
        cx.storage.reached(done.revision.0).await.map(drop)
    }
}

/// Updates the Endpoints and EndpointSlices to match the servers' keys.
async fn publish(cx: &Arc<Context>, settings: &Settings) -> Result<()> {
    let view = cx.view();
    let keys = view.collection(MASTERS).iter();
    let live: Vec<SocketAddr> = keys.filter_map(|key| key.key().parse().ok()).collect();
    let ipv4 = settings.ranges.addresses.addr().is_ipv4();
    let (endpoints, slices) = desired(&live, ipv4);
    ensure(cx, &view, ENDPOINTS, &endpoints, &["subsets"]).await?;
    for slice in &slices {
        ensure(
            cx,
            &view,
            SLICES,
            slice,
            &["addressType", "endpoints", "ports"],
        )
        .await?;
    }
    let further = format!("{NAMESPACE}/{NAME}-");
    let stored = view.resource(SLICES.0, SLICES.1).after(NAMESPACE, &further);
    let stale: Vec<_> = stored
        .take_while(|slice| slice.key().starts_with(&further))
        .filter(|slice| slice.label(MANAGED_BY_LABEL) == Some(MANAGER))
        .filter(|slice| slices.iter().all(|s| s["metadata"]["name"] != slice.name()))
        .collect();
    for slice in stale {
        let Some(call) = own_call(cx, SLICES, "delete", slice.name()) else {
            continue;
        };
        let options = DeleteOptions {
            version: Some(slice.revision().to_string()),
            ..DeleteOptions::default()
        };
        match call.delete_one(slice.name(), &options).await {
            Err(error) if error.code != 404 => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Returns the Endpoints and the EndpointSlices for these servers. A slice has one port for all its
/// addresses, so servers on further ports get a slice `kubernetes-PORT` for each.
fn desired(live: &[SocketAddr], ipv4: bool) -> (Value, Vec<Value>) {
    let mut by_port: BTreeMap<u16, Vec<IpAddr>> = BTreeMap::new();
    for address in live.iter().filter(|address| address.is_ipv4() == ipv4) {
        by_port
            .entry(address.port())
            .or_default()
            .push(address.ip());
    }
    let family = if ipv4 { "IPv4" } else { "IPv6" };
    let mut slices = vec![json!({
        "metadata": {"name": NAME, "labels": {SERVICE_LABEL: NAME}},
        "addressType": family,
    })];
    let mut subsets = Vec::new();
    for (i, (port, ips)) in by_port.iter().enumerate() {
        if i > 0 {
            let labels = json!({SERVICE_LABEL: NAME, MANAGED_BY_LABEL: MANAGER});
            let metadata = json!({"name": format!("{NAME}-{port}"), "labels": labels});
            slices.push(json!({"metadata": metadata, "addressType": family}));
        }
        let ports = json!([{"name": "https", "port": port, "protocol": "TCP"}]);
        let addresses: Value = ips.iter().map(|ip| json!({"ip": ip})).collect();
        subsets.push(json!({"addresses": addresses, "ports": ports}));
        let endpoint = |ip| json!({"addresses": [ip], "conditions": {"ready": true}});
        slices[i]["endpoints"] = ips.iter().map(endpoint).collect();
        slices[i]["ports"] = ports;
    }
    let labels = json!({"endpointslice.kubernetes.io/skip-mirror": "true"});
    let endpoints = json!({"metadata": {"name": NAME, "labels": labels}, "subsets": subsets});
    (endpoints, slices)
}

/// Creates `wanted`, or sets its labels and `fields` in the object that `view` has.
async fn ensure(
    cx: &Arc<Context>,
    view: &View,
    resource: (&str, &str),
    wanted: &Value,
    fields: &[&str],
) -> Result<()> {
    let name = wanted["metadata"]["name"].as_str().unwrap_or(NAME);
    let Some(call) = own_call(cx, resource, "update", name) else {
        return Ok(());
    };
    let mut wanted = Tree::from_serialize(wanted).map_err(Status::internal)?;
    call.resource.normalize(&mut wanted)?;
    let Some(stored) = view.get(resource.0, resource.1, NAMESPACE, name) else {
        return call.insert(wanted).await.map(drop);
    };
    let old = stored.tree();
    let (mut new, root) = (old.clone(), old.root());
    for field in fields {
        match wanted.path(&[field]) {
            Some(value) => Some(new.graft(root, field, &wanted, value)),
            None => new.remove(root, field),
        };
    }
    let metadata = new.object_at(root, "metadata");
    let labels = new.object_at(metadata, "labels");
    for (key, value) in wanted
        .path(&["metadata", "labels"])
        .iter()
        .flat_map(|at| wanted.fields(*at))
    {
        new.graft(labels, key, &wanted, value);
    }
    if new.equal(root, &old, root) {
        return Ok(());
    }
    call.update(&Given::new(new, false)).await.map(drop)
}

/// Returns a request of the server itself; none if the resource is not served.
fn own_call(
    cx: &Arc<Context>,
    (group, plural): (&str, &str),
    verb: &str,
    name: &str,
) -> Option<Call> {
    Call::internal(cx, verb, (group, "v1", plural), "", NAMESPACE, name).ok()
}
