//! Several masters: how one joins the others, how their stores reach each other, and what the API tells of them.

use crate::{
    Outcome,
    admin_socket::PeerRequests,
    agent,
    args::{Masters, Server},
    data_dir::{DataDir, write_whole},
    worker::Identity,
};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use luthier::{
    Join,
    env::{Cancel, Env},
    pki::{self, Directory, JoinToken, MasterKeys, Subject, Template},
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

/// What the certificates are for by which stores know each other, and of which group their holders are.
const NAME: &str = "store.luthier";
const MASTERS: &str = "luthier:masters";
/// In the data directory of a master that has others, or may have them.
const REMEMBERED: &str = "peer-address";

/// The object that holds what all masters share, for the holder of this token.
pub(crate) fn keys_for(id: &str) -> String {
    format!("master-keys-{id}")
}

/// Gets what all masters share, if this one is to join them and has not. Returns the addresses of their stores.
pub(crate) async fn join(env: &Env, args: &Masters, data: &DataDir) -> Outcome<Vec<String>> {
    let Some(server) = &args.server else {
        if args.token.token.is_some() || args.token.token_file.is_some() {
            tracing::warn!(
                "a token has no effect without --server: `luthier token create` makes the tokens \
                 of this cluster"
            );
        }
        return Ok(vec![]);
    };
    let (token, folder) = (agent::token(&args.token), data.join("pki"));
    if let Ok(Some(token)) = &token {
        check_authority(&folder, token)?;
    }
    if data.has_store() {
        return Ok(vec![]); // its store knows the others
    }
    let token =
        token?.ok_or("--server needs a --token, which `luthier member add` prints on a master")?;
    let key = token.master_key().ok_or(
        "this token is for workers: `luthier member add`, on a master, prints one for masters",
    )?;
    let greeting = Join::new(server, "master", vec![], &folder);
    let authority = greeting.greet(env, &token).await;
    let authority = authority.map_err(|e| e.to_string())?;
    let client = greeting
        .bearer(&authority, &token)
        .map_err(|e| e.to_string())?;
    let found = Api::<Secret>::namespaced(client, "kube-system")
        .get(&keys_for(token.id()))
        .await;
    let found = found.map_err(|e| {
        format!("{server} does not let this machine in (has the token expired?): {e}")
    })?;
    let data = found.data.unwrap_or_default();
    let of = |name: &str| data.get(name).map(|d| &d.0[..]).unwrap_or_default();
    let keys = MasterKeys::open(of("keys"), key).map_err(|e| e.to_string())?;
    keys.save(&folder).map_err(|e| e.to_string())?;
    let stores = String::from_utf8_lossy(of("stores"));
    Ok(stores.split_whitespace().map(str::to_owned).collect())
}

/// Refuses a folder whose keys are not those of the token's cluster.
pub(crate) fn check_authority(folder: &Path, token: &JoinToken) -> Outcome {
    let Ok(own) = fs::read_to_string(folder.join("authority.pem")) else {
        return Ok(());
    };
    if token
        .pins(&own)
        .map_err(|e| format!("{}: {e}", folder.display()))?
    {
        return Ok(());
    }
    Err(format!(
        "{} has the keys of another cluster: choose a new folder with --data-dir",
        folder.display()
    ))
}

/// The address at which other masters reach the one in `dir`.
pub(crate) fn address(dir: &Path) -> Option<IpAddr> {
    let remembered = fs::read_to_string(dir.join(REMEMBERED)).ok()?;
    Some(remembered.parse::<SocketAddr>().ok()?.ip())
}

/// Where this master's store listens for the others. It stays closed until there are to be some.
pub(crate) struct Port {
    env: Env,
    pki: Directory,
    listen: SocketAddr,
    advertised: IpAddr,
    name: String,
    remembered: PathBuf,
    open: bool,
}

impl Port {
    pub(crate) fn new(
        env: &Env,
        args: &Server,
        data: &DataDir,
        pki: &Directory,
        node: &Identity,
    ) -> Self {
        let only_there = !args.bind_address.is_unspecified() && args.node.node_ip.is_none();
        Self {
            env: env.clone(),
            pki: pki.clone(),
            listen: SocketAddr::new(args.bind_address, args.masters.peer_port),
            advertised: if only_there {
                args.bind_address
            } else {
                node.address
            },
            name: node.name.clone(),
            remembered: data.join(REMEMBERED),
            open: false,
        }
    }

    /// The network that the store begins with; `None` if it begins alone.
    pub(crate) async fn at_start(
        &mut self,
        args: &Masters,
        join: Vec<String>,
    ) -> Outcome<Option<Network>> {
        self.open = args.cluster_init || args.server.is_some() || self.remembered.exists();
        if !self.open {
            return Ok(None);
        }
        let mut network = self.bind().await?.with_join(join);
        network.learns = args.learner;
        Ok(Some(network))
    }

    /// Until `stop`: opens when `luthier member add` asks for it, and from then on keeps the list of masters.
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
            keep_listed(&env, raft.clone(), maps.clone(), stop.clone()).await;
        } else if let Err(e) = list(&raft, &[], &maps).await {
            // a snapshot brings the list of the cluster that it was taken of
            tracing::warn!("masters of a former cluster may still be listed: {e}");
        }
        let requests = match PeerRequests::listen(data) {
            Ok(requests) => requests,
            Err(why) => return tracing::error!("only --cluster-init lets masters join: {why}"),
        };
        let answer = async move {
            while let Some(request) = requests.next(&self.env, &stop).await {
                let opened = self.open_for(&raft, &maps, &stop).await;
                request.answer(opened).await;
            }
        };
        env.spawn("peer port", answer).detach();
    }

    async fn open_for(
        &mut self,
        raft: &Arc<RaftStore>,
        maps: &Api<ConfigMap>,
        stop: &Cancel,
    ) -> Outcome {
        if !self.open {
            let connected = raft.connect(self.bind().await?).await;
            connected.map_err(|e| e.to_string())?;
            self.open = true;
            keep_listed(&self.env, raft.clone(), maps.clone(), stop.clone()).await;
        }
        Ok(())
    }

    async fn bind(&self) -> Outcome<Network> {
        let tls = tls(&self.env, &self.pki).map_err(|e| e.to_string())?;
        let at = self.listen;
        let transport = TcpTransport::bind(&self.env, at, tls).await;
        let transport = transport.map_err(|e| {
            format!("cannot listen for other masters on {at}: {e}; the master's --peer-port takes another port")
        })?;
        let address = SocketAddr::new(self.advertised, transport.address().port()).to_string();
        write_whole(&self.remembered, &address)?;
        Ok(Network::new(transport, address).with_name(&self.name))
    }
}

fn tls(env: &Env, pki: &Directory) -> pki::Result<Tls> {
    let authority = pki.authority().certificate_pem();
    let serves = Template::server("master", [NAME]).with_group(MASTERS);
    let speaks = Template::client("master").with_group(MASTERS);
    let server = pki::server_config(env, &pki.identity("store-server", &serves)?, authority)?;
    let mut client = pki::client_config(env, authority, None)?;
    client.client_auth_cert_resolver = Arc::new(pki.identity("store-client", &speaks)?);
    let name = ServerName::try_from(NAME).expect("it is a name");
    Ok(Tls::new(server, Arc::new(client), name, is_master))
}

fn is_master(certificate: &CertificateDer<'_>) -> bool {
    Subject::of(certificate).is_ok_and(|s| s.groups.iter().any(|g| g == MASTERS))
}

/// Marks the objects that stand for masters.
pub(crate) const LABEL: &str = "luthier.dev/master";
/// Holds such an object until its master has left the others.
const FINALIZER: &str = "luthier.dev/member";
/// On such an object: its master is to vote.
pub(crate) const PROMOTE: &str = "luthier.dev/promote";
/// How often the objects and the members are compared.
const LOOK: Duration = Duration::from_secs(1);

/// Keeps a ConfigMap for each master, and does what is asked there: one that is deleted removes its master. Whoever leads the
/// store sees to it. Returns after the first time, so that `luthier member` works as soon as the API answers.
async fn keep_listed(env: &Env, raft: Arc<RaftStore>, maps: Api<ConfigMap>, stop: Cancel) {
    list_if_leading(&raft, &maps).await;
    let clock = env.clone();
    let again = async move {
        while clock.timeout(LOOK, stop.cancelled()).await.is_err() {
            list_if_leading(&raft, &maps).await;
        }
    };
    env.spawn("masters", again).detach();
}

async fn list_if_leading(raft: &RaftStore, maps: &Api<ConfigMap>) {
    let members = raft.members().await.unwrap_or_default();
    if members.iter().any(|m| m.leads && m.id == raft.member())
        && let Err(e) = list(raft, &members, maps).await
    {
        tracing::warn!("the list of masters is not up to date: {e}");
    }
}

pub(crate) fn name(id: u64) -> String {
    format!("master-{id:x}")
}

async fn list(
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
                Err(e) => tracing::warn!("a master cannot be removed yet: {e}"),
            }
        }
        if map.annotations().contains_key(PROMOTE)
            && !member.votes
            && let Err(e) = raft.promote_member(member.id).await
        {
            tracing::warn!("a master cannot be promoted yet: {e}");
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
        let free = json!({ "metadata": { "finalizers": null } });
        maps.patch(&name, &PatchParams::default(), &Patch::Merge(free))
            .await?;
        if map.metadata.deletion_timestamp.is_none() {
            maps.delete(&name, &DeleteParams::default()).await?;
        }
    }
    Ok(())
}
