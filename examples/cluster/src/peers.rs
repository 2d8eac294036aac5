//! Clusters with several servers: joining, the Raft peer transport, and the member list in the API.

use crate::{
    Outcome,
    admin_socket::PeerRequests,
    agent,
    args::{Clustering, Server},
    data_dir::{DataDir, write_atomically},
    node::Identity,
};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use luthier::{
    Join,
    core::error_chain,
    env::{Cancel, Env},
    pki::{self, CertificateTemplate, ControlPlaneKeys, JoinToken, PkiDir, Subject},
    store::Membership,
};
use luthier_store_raft::{MemberStatus, Network, RaftStore, TcpTransport, Tls};
use rustls::pki_types::{CertificateDer, ServerName};
use serde_json::json;
use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The DNS name in peer certificates.
const PEER_DNS_NAME: &str = "store.luthier";
/// The group that a peer certificate must belong to.
const PEER_GROUP: &str = "luthier:masters";
/// Name of the file that holds the peer address. It exists once the peer port has been opened.
const ADDRESS_FILE: &str = "peer-address";

/// Returns the name of the Secret that holds the shared keys for the token with this ID.
pub(crate) fn keys_secret_name(id: &str) -> String {
    format!("master-keys-{id}")
}

/// Fetches the shared keys if this server is joining for the first time, and returns the peer
/// addresses of the existing members. Returns an empty list otherwise.
pub(crate) async fn join(env: &Env, args: &Clustering, data: &DataDir) -> Outcome<Vec<String>> {
    let Some(server) = &args.server else {
        if args.token.token.is_some() || args.token.token_file.is_some() {
            tracing::warn!(
                "a token has no effect without --server: `luthier token create` issues the tokens \
                 of this cluster"
            );
        }
        return Ok(vec![]);
    };
    let (token, pki_dir) = (agent::token(&args.token), data.join("pki"));
    if let Ok(Some(token)) = &token {
        check_authority(&pki_dir, token)?;
    }
    if data.has_store() {
        return Ok(vec![]); // the store already has the membership
    }
    let token = token?
        .ok_or("--server requires --token: run `luthier member add` on an existing server")?;
    let key = token.master_key().ok_or(
        "this token is for agents: run `luthier member add` on a server to get a server token",
    )?;
    let joining = Join::new(server, "master", vec![], &pki_dir);
    let authority = joining.greet(env, &token).await;
    let authority = authority.map_err(|e| error_chain(&e))?;
    let client = joining
        .bearer(&authority, &token)
        .map_err(|e| error_chain(&e))?;
    let found = Api::<Secret>::namespaced(client, "kube-system")
        .get(&keys_secret_name(token.id()))
        .await;
    let found = found.map_err(|e| {
        format!("cannot fetch the cluster's keys from {server} (the token may have expired): {e}")
    })?;
    let data = found.data.unwrap_or_default();
    let of = |name: &str| data.get(name).map(|d| &d.0[..]).unwrap_or_default();
    let keys = ControlPlaneKeys::open(of("keys"), key).map_err(|e| error_chain(&e))?;
    keys.save(&pki_dir).map_err(|e| error_chain(&e))?;
    let stores = String::from_utf8_lossy(of("stores"));
    Ok(stores.split_whitespace().map(str::to_owned).collect())
}

/// Rejects a `pki` directory whose CA is not the one that the token pins.
pub(crate) fn check_authority(pki_dir: &Path, token: &JoinToken) -> Outcome {
    let Ok(own) = fs::read_to_string(pki_dir.join("authority.pem")) else {
        return Ok(());
    };
    if token
        .pins(&own)
        .map_err(|e| format!("{}: {}", pki_dir.display(), error_chain(&e)))?
    {
        return Ok(());
    }
    Err(format!(
        "{} has the keys of another cluster: choose a new directory with --data-dir",
        pki_dir.display()
    ))
}

/// Returns the advertised peer IP of the server whose data directory is `dir`.
pub(crate) fn address(dir: &Path) -> Option<IpAddr> {
    let address_file = fs::read_to_string(dir.join(ADDRESS_FILE)).ok()?;
    Some(address_file.parse::<SocketAddr>().ok()?.ip())
}

/// The listener for Raft peer traffic. It stays closed until the cluster is to have more servers.
pub(crate) struct PeerPort {
    env: Env,
    pki: PkiDir,
    listen: SocketAddr,
    advertised: IpAddr,
    name: String,
    address_file: PathBuf,
    open: bool,
}

impl PeerPort {
    pub(crate) fn new(
        env: &Env,
        args: &Server,
        data: &DataDir,
        pki: &PkiDir,
        node: &Identity,
    ) -> Self {
        let use_bind_address = !args.bind_address.is_unspecified() && args.node.node_ip.is_none();
        Self {
            env: env.clone(),
            pki: pki.clone(),
            listen: SocketAddr::new(args.bind_address, args.clustering.peer_port),
            advertised: if use_bind_address {
                args.bind_address
            } else {
                node.address
            },
            name: node.name.clone(),
            address_file: data.join(ADDRESS_FILE),
            open: false,
        }
    }

    /// Returns the peer network to open the store with, or `None` if the port stays closed.
    pub(crate) async fn at_start(
        &mut self,
        args: &Clustering,
        join: Vec<String>,
    ) -> Outcome<Option<Network>> {
        self.open = args.cluster_init || args.server.is_some() || self.address_file.exists();
        if !self.open {
            return Ok(None);
        }
        let mut network = self.bind().await?.with_join(join);
        network.learns = args.learner;
        Ok(Some(network))
    }

    /// Spawns a task that opens the port when `luthier member add` requests it, and keeps the
    /// member list in sync while it is open. Runs until `stop` is cancelled.
    pub(crate) async fn serve(
        mut self,
        data: &DataDir,
        raft: Arc<RaftStore>,
        client: Client,
        stop: Cancel,
    ) {
        let env = self.env.clone();
        let maps = Api::namespaced(client, "kube-system");
        if self.open {
            start_member_sync(&env, raft.clone(), maps.clone(), stop.clone()).await;
        } else if let Err(e) = sync_members(&raft, &[], &maps).await {
            // A restored snapshot contains the member list of the original cluster.
            tracing::warn!("cannot clear the member list of a previous cluster: {e}");
        }
        let requests = match PeerRequests::listen(data) {
            Ok(requests) => requests,
            Err(why) => {
                return tracing::error!(
                    "servers can join only after a restart with --cluster-init: {why}"
                );
            }
        };
        let serving = async move {
            while let Some(request) = requests.next(&self.env, &stop).await {
                let opened = self.open_for(&raft, &maps, &stop).await;
                request.respond(opened).await;
            }
        };
        env.spawn("peer port", serving).detach();
    }

    async fn open_for(
        &mut self,
        raft: &Arc<RaftStore>,
        maps: &Api<ConfigMap>,
        stop: &Cancel,
    ) -> Outcome {
        if !self.open {
            let connected = raft.connect(self.bind().await?).await;
            connected.map_err(|e| error_chain(&e))?;
            self.open = true;
            start_member_sync(&self.env, raft.clone(), maps.clone(), stop.clone()).await;
        }
        Ok(())
    }

    async fn bind(&self) -> Outcome<Network> {
        let tls = tls(&self.env, &self.pki).map_err(|e| error_chain(&e))?;
        let at = self.listen;
        let transport = TcpTransport::bind(&self.env, at, tls).await;
        let transport = transport.map_err(|e| {
            format!(
                "cannot listen for peers on {at}: {e}; restart the server with another --peer-port"
            )
        })?;
        let address = SocketAddr::new(self.advertised, transport.address().port()).to_string();
        write_atomically(&self.address_file, &address)?;
        Ok(Network::new(transport, address).with_name(&self.name))
    }
}

fn tls(env: &Env, pki: &PkiDir) -> pki::Result<Tls> {
    let authority = pki.authority().certificate_pem();
    let server_params =
        CertificateTemplate::server("master", [PEER_DNS_NAME]).with_group(PEER_GROUP);
    let client_params = CertificateTemplate::client("master").with_group(PEER_GROUP);
    let server = pki::server_config(
        env,
        &pki.identity("store-server", &server_params)?,
        authority,
    )?;
    let mut client = pki::client_config(env, authority, None)?;
    client.client_auth_cert_resolver = Arc::new(pki.identity("store-client", &client_params)?);
    let name = ServerName::try_from(PEER_DNS_NAME).expect("the constant is a valid DNS name");
    Ok(Tls::new(server, Arc::new(client), name, is_peer))
}

fn is_peer(certificate: &CertificateDer<'_>) -> bool {
    Subject::of(certificate).is_ok_and(|s| s.groups.iter().any(|g| g == PEER_GROUP))
}

/// The label on the ConfigMaps that represent members.
pub(crate) const LABEL: &str = "luthier.dev/master";
/// The finalizer that keeps a member's ConfigMap until the member has been removed.
const FINALIZER: &str = "luthier.dev/member";
/// The annotation that requests promotion of a learner.
pub(crate) const PROMOTE: &str = "luthier.dev/promote";
/// Interval between syncs of the ConfigMaps with the Raft membership.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Maintains one ConfigMap per member and applies the changes requested through them: deleting one
/// removes its member. Only the Raft leader acts.
///
/// Returns after the first sync, so that `luthier member` works as soon as the API is up.
async fn start_member_sync(env: &Env, raft: Arc<RaftStore>, maps: Api<ConfigMap>, stop: Cancel) {
    sync_if_leader(&raft, &maps).await;
    let clock = env.clone();
    let resync = async move {
        while clock
            .timeout(SYNC_INTERVAL, stop.cancelled())
            .await
            .is_err()
        {
            sync_if_leader(&raft, &maps).await;
        }
    };
    env.spawn("masters", resync).detach();
}

async fn sync_if_leader(raft: &RaftStore, maps: &Api<ConfigMap>) {
    let members = raft.members().await.unwrap_or_default();
    if members.iter().any(|m| m.leads && m.id == raft.member())
        && let Err(e) = sync_members(raft, &members, maps).await
    {
        tracing::warn!("cannot update the member list: {e}");
    }
}

/// Returns the name of the ConfigMap that represents the member `id`.
pub(crate) fn name(id: u64) -> String {
    format!("master-{id:x}")
}

async fn sync_members(
    raft: &RaftStore,
    members: &[MemberStatus],
    maps: &Api<ConfigMap>,
) -> Result<(), Box<dyn std::error::Error>> {
    let found = maps.list(&ListParams::default().labels(LABEL)).await?;
    let mut found: BTreeMap<_, _> = found.into_iter().map(|m| (m.name_any(), m)).collect();
    for member in members {
        let name = name(member.id);
        let map = found.remove(&name).unwrap_or_default();
        if map.metadata.deletion_timestamp.is_some() {
            match raft.remove_member(member.id).await {
                Ok(()) => continue,
                Err(e) => tracing::warn!("cannot remove a server yet: {e}"),
            }
        }
        if map.annotations().contains_key(PROMOTE)
            && !member.votes
            && let Err(e) = raft.promote_member(member.id).await
        {
            tracing::warn!("cannot promote a server yet: {e}");
        }
        let data = json!({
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
