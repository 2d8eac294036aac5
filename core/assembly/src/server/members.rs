//! The member list in the API: one ConfigMap for each member of the Raft store.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use luthier_env::{Cancel, Env};
use luthier_store::{ErrorKind, Membership};
use luthier_store_raft::{MemberStatus, RaftStore};
use serde_json::json;
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

/// The label on the ConfigMaps that represent members.
pub(crate) const LABEL: &str = "luthier.dev/master";
/// The finalizer that keeps a member's ConfigMap until the member has been removed.
const FINALIZER: &str = "luthier.dev/member";
/// The annotation that requests promotion of a learner.
pub(crate) const PROMOTE: &str = "luthier.dev/promote";
/// The annotation that requests another peer address. It is removed once it has been handled.
pub(crate) const NEW_ADDRESS: &str = "luthier.dev/new-address";
/// A change of only the lag is written at one in this many syncs.
const SYNCS_PER_LAG_UPDATE: u32 = 10;
/// Interval between syncs of the ConfigMaps with the Raft membership.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Maintains one ConfigMap per member and applies the changes requested through them: deleting one
/// removes its member. Only the Raft leader acts.
///
/// Returns after the first sync, so that the list exists as soon as the API is up.
pub(super) async fn start_sync(
    env: &Env,
    raft: Arc<RaftStore>,
    maps: Api<ConfigMap>,
    stop: Cancel,
) {
    sync_if_leader(&raft, &maps, true).await;
    let clock = env.clone();
    let resync = async move {
        for round in (0..SYNCS_PER_LAG_UPDATE).cycle() {
            clock.sleep(SYNC_INTERVAL).await;
            sync_if_leader(&raft, &maps, round == 0).await;
        }
    };
    let resync = async move {
        luthier_env::select! {
            () = stop.cancelled() => {}
            () = resync => {}
        }
    };
    env.spawn("masters", resync).detach();
}

async fn sync_if_leader(raft: &RaftStore, maps: &Api<ConfigMap>, updates_lag: bool) {
    let members = raft.members().await.unwrap_or_default();
    if members.iter().any(|m| m.leads && m.id == raft.member())
        && let Err(e) = sync(raft, &members, maps, updates_lag).await
    {
        warn!("cannot update the member list: {e}");
    }
}

/// Returns the name of the ConfigMap that represents the member `id`.
pub(crate) fn name(id: u64) -> String {
    format!("master-{id:x}")
}

/// Applies a request for a new address. The request stays only if a retry can succeed.
async fn update_address(
    raft: &RaftStore,
    member: &MemberStatus,
    address: &str,
    map: &ConfigMap,
    maps: &Api<ConfigMap>,
) -> kube::Result<()> {
    if address.parse::<SocketAddr>().is_err() {
        warn!("ignoring the server address `{address}`: expected IP:PORT");
    } else if address != member.address
        && let Err(e) = raft.update_member(member.id, address).await
    {
        warn!("cannot change a server's address to {address}: {e}");
        if !matches!(e.kind(), ErrorKind::Member(_)) {
            return Ok(());
        }
    }
    let version = map.resource_version();
    let metadata = json!({ "resourceVersion": version, "annotations": { NEW_ADDRESS: null } });
    let patch = Patch::Merge(json!({ "metadata": metadata }));
    maps.patch(&map.name_any(), &PatchParams::default(), &patch)
        .await
        .map(drop)
}

pub(super) async fn sync(
    raft: &RaftStore,
    members: &[MemberStatus],
    maps: &Api<ConfigMap>,
    updates_lag: bool,
) -> kube::Result<()> {
    let replication = raft.replication().await.unwrap_or_default();
    let found = maps.list(&ListParams::default().labels(LABEL)).await?;
    let mut found: BTreeMap<_, _> = found.into_iter().map(|m| (m.name_any(), m)).collect();
    for member in members {
        let name = name(member.id);
        let map = found.remove(&name).unwrap_or_default();
        if map.metadata.deletion_timestamp.is_some() {
            match raft.remove_member(member.id).await {
                Ok(()) => continue,
                Err(e) => warn!("cannot remove a server yet: {e}"),
            }
        }
        if map.annotations().contains_key(PROMOTE)
            && !member.votes
            && let Err(e) = raft.promote_member(member.id).await
        {
            warn!("cannot promote a server yet: {e}");
        }
        if let Some(address) = map.annotations().get(NEW_ADDRESS) {
            update_address(raft, member, address, &map, maps).await?;
        }
        let Some(progress) = replication.get(&member.id) else {
            continue; // this server is no longer the leader
        };
        let published = map.data.as_ref().and_then(|data| data.get("lag"));
        let lag = published.filter(|_| !updates_lag).cloned();
        let data = json!({
            "name": member.name,
            "active": progress.is_active.to_string(),
            "lag": lag.unwrap_or_else(|| progress.lag.to_string()),
            "address": member.address,
            "votes": member.votes.to_string(),
            "leads": member.leads.to_string(),
        });
        if json!(map.data) != data {
            let object = json!({
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "metadata": { "name": name, "labels": { LABEL: "" }, "finalizers": [FINALIZER] },
                "data": data,
            });
            let apply = PatchParams::apply("luthier").force();
            maps.patch(&name, &apply, &Patch::Apply(object)).await?;
        }
    }
    for (name, map) in found {
        let clear_finalizers = json!({ "metadata": { "finalizers": null } });
        maps.patch(
            &name,
            &PatchParams::default(),
            &Patch::Merge(clear_finalizers),
        )
        .await?;
        if map.metadata.deletion_timestamp.is_none() {
            maps.delete(&name, &DeleteParams::default()).await?;
        }
    }
    Ok(())
}
