//! `luthier member`, which manages a cluster's servers, and `luthier check`, which verifies a
//! store.

use crate::{
    Outcome, admin_socket,
    args::{DataDir, Kubeconfig, Member},
    components::client,
    data_dir::{CLUSTER_ID_FILE, recorded_cluster},
    machine,
    peers::{self, LABEL, PROMOTE, keys_secret_name, name},
    token,
};
use k8s_openapi::{
    ByteString,
    api::{
        core::v1::{ConfigMap, Secret},
        rbac::v1::{Role, RoleBinding},
    },
};
use kube::{
    Api, Resource, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
    runtime::{conditions::is_deleted, wait::await_condition},
};
use luthier::{core::error_chain, env::Env, pki::ControlPlaneKeys};
use luthier_store_raft::{DataDirReport, MemberStatus, RaftStore};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

pub(crate) async fn run(command: Member) -> Outcome {
    match command {
        Member::Add { data, ttl } => add(&data, ttl).await,
        Member::List { api } => list(&api).await,
        Member::Remove { api, id } => remove(&api, &id).await,
        Member::Promote { api, id } => promote(&api, &id).await,
        Member::Recover { data, dry_run } => recover(&data.data_dir, dry_run).await,
    }
}

/// The message for a cluster without a member list.
const NO_MEMBER_LIST: &str = "this cluster has no member list: run `luthier member add` on a \
    server that uses --store raft to create one";

async fn member_maps(api: &Kubeconfig) -> Outcome<(Api<ConfigMap>, Vec<ConfigMap>)> {
    let maps = Api::namespaced(client(api)?, "kube-system");
    let all = maps.list(&ListParams::default().labels(LABEL)).await;
    Ok((maps, all.map_err(|e| e.to_string())?.items))
}

/// Returns the members' ConfigMaps. Fails if there are none.
async fn require_members(api: &Kubeconfig) -> Outcome<(Api<ConfigMap>, Vec<ConfigMap>)> {
    match member_maps(api).await? {
        (_, all) if all.is_empty() => Err(NO_MEMBER_LIST.to_owned()),
        found => Ok(found),
    }
}

fn field<'a>(member: &'a ConfigMap, key: &str) -> &'a str {
    let data = member.data.as_ref();
    data.and_then(|d| d.get(key)).map_or("", String::as_str)
}

async fn list(api: &Kubeconfig) -> Outcome {
    let (_, all) = member_maps(api).await?;
    println!("{:18} {:24} {:8} LEADS", "ID", "STORE", "VOTES");
    if all.is_empty() {
        eprintln!("{NO_MEMBER_LIST}");
    }
    for member in all {
        let id = member.name_any().replace("master-", "");
        let of = |key| field(&member, key);
        println!(
            "{id:18} {:24} {:8} {}",
            of("address"),
            of("votes"),
            of("leads")
        );
    }
    Ok(())
}

async fn remove(api: &Kubeconfig, id: &str) -> Outcome {
    let (maps, all) = require_members(api).await?;
    let member = find(&all, id)?;
    let others = all.iter().filter(|m| field(m, "votes") == "true");
    if others.filter(|m| m.uid() != member.uid()).count() == 0 {
        return Err("cannot remove the only voting server: add another one first".to_owned());
    }
    let (name, uid) = (member.name_any(), member.uid().unwrap_or_default());
    let deleted = maps.delete(&name, &DeleteParams::default()).await;
    deleted.map_err(|e| e.to_string())?;
    let removed = await_condition(maps, &name, is_deleted(&uid));
    match Env::real().timeout(Duration::from_secs(60), removed).await {
        Ok(Ok(_)) => println!("{id} removed: the server stops, and its store cannot be reused"),
        Ok(Err(_)) => println!(
            "{id} is being removed. The API server stopped responding, which is expected if it is \
             the removed one: run `luthier member list` against another server"
        ),
        Err(_) => {
            return Err(format!(
                "server {id} is still a member after 60 s: check that a majority is running"
            ));
        }
    }
    Ok(())
}

async fn promote(api: &Kubeconfig, id: &str) -> Outcome {
    let (maps, all) = require_members(api).await?;
    let name = find(&all, id)?.name_any();
    let patch = json!({ "metadata": { "annotations": { PROMOTE: "" } } });
    let patched = maps
        .patch(&name, &PatchParams::default(), &Patch::Merge(patch))
        .await;
    patched.map_err(|e| e.to_string())?;
    let votes = |m: Option<&ConfigMap>| m.is_some_and(|m| field(m, "votes") == "true");
    let done = await_condition(maps, &name, votes);
    match Env::real().timeout(Duration::from_secs(60), done).await {
        Ok(Ok(_)) => println!("{id} is now a voting member"),
        _ => {
            return Err(format!(
                "server {id} is still a learner after 60 s, and is promoted once it catches up: check \
             that it and a majority of the voters are running"
            ));
        }
    }
    Ok(())
}

fn find<'a>(all: &'a [ConfigMap], id: &str) -> Outcome<&'a ConfigMap> {
    let name = u64::from_str_radix(id, 16).map(name).unwrap_or_default();
    let found = all.iter().find(|m| m.name_any() == name);
    found.ok_or_else(|| format!("server {id} not found: see `luthier member list`"))
}

/// Creates a server token and prints the join command. The shared keys are stored in a Secret that
/// only this token can read, encrypted with a key that only the token contains.
async fn add(data: &DataDir, ttl: Duration) -> Outcome {
    let (env, dir) = (Env::real(), &data.data_dir);
    let api = Kubeconfig::at(dir.join("kubeconfig"));
    // If the server does not respond, the member list shows whether its peer port is open.
    admin_socket::request_peers(dir).await.transpose()?;
    let (_, all) = require_members(&api).await?;
    let stores: Vec<_> = all.iter().map(|m| field(m, "address")).collect();
    let mut key = [0; 32];
    env.secret("master key", &mut key);
    let sealed = ControlPlaneKeys::load(&dir.join("pki")).and_then(|keys| keys.seal(&env, &key));
    let sealed = sealed.map_err(|e| error_chain(&e))?;

    let (token, secret) = token::issue(&env, &api, ttl, "a server").await?;
    let (id, client) = (token.id(), client(&api)?);
    let name = keys_secret_name(id);
    // The token owns these objects, so they are garbage-collected with it.
    let owner = secret.owner_ref(&()).ok_or("the token has no name")?;
    let metadata = json!({ "name": name, "ownerReferences": [owner] });
    let group = "rbac.authorization.k8s.io";
    let keys = json!({
        "metadata": metadata,
        "data": {
            "keys": ByteString(sealed),
            "stores": ByteString(stores.join(" ").into_bytes()),
        },
    });
    let role = json!({
        "metadata": metadata,
        "rules": [{ "apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get"] }],
    });
    let binding = json!({
        "metadata": metadata,
        "subjects": [{ "kind": "User", "apiGroup": group, "name": format!("system:bootstrap:{id}") }],
        "roleRef": { "kind": "Role", "apiGroup": group, "name": name },
    });
    create::<Secret>(&client, keys).await?;
    create::<Role>(&client, role).await?;
    create::<RoleBinding>(&client, binding).await?;

    let server = client_address(&api, peers::address(dir).unwrap_or_else(machine::address))?;
    println!(
        "On the new machine:\n\n  luthier server --server {server} --token {}\n",
        token.for_master(key)
    );
    Ok(())
}

async fn create<K>(client: &kube::Client, object: Value) -> Outcome
where
    K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
        + Clone
        + std::fmt::Debug
        + serde::Serialize
        + DeserializeOwned,
{
    let object: K = serde_json::from_value(object).map_err(|e| e.to_string())?;
    let all = Api::<K>::namespaced(client.clone(), "kube-system");
    let created = all.create(&PostParams::default(), &object).await;
    created.map(drop).map_err(|e| e.to_string())
}

/// Returns the server URL from a local kubeconfig, with 127.0.0.1 replaced by `own`.
fn client_address(api: &Kubeconfig, own: IpAddr) -> Outcome<String> {
    let file = api.read()?;
    let mut servers = file.clusters.into_iter().filter_map(|c| c.cluster?.server);
    let server = servers.next().ok_or("the kubeconfig names no server")?;
    let local = server
        .strip_prefix("https://127.0.0.1:")
        .and_then(|port| port.parse().ok());
    Ok(local.map_or(server, |port| {
        format!("https://{}", SocketAddr::new(own, port))
    }))
}

/// Returns the store directory inside the data directory `dir`.
fn store(dir: &Path) -> Outcome<PathBuf> {
    let store = dir.join("store");
    match store.is_dir() {
        true => Ok(store),
        false => Err(format!(
            "{} is not a server's data directory",
            dir.display()
        )),
    }
}

/// Reads a stopped server's store. Fails if it belongs to another cluster.
pub(crate) async fn read_stopped_store(dir: &Path) -> Outcome<DataDirReport> {
    let found = RaftStore::read(&Env::real(), store(dir)?).await;
    let found = found.map_err(|e| error_chain(&e))?;
    let record = dir.join(CLUSTER_ID_FILE);
    match recorded_cluster(&record).filter(|own| *own != found.cluster) {
        None => Ok(found),
        Some(own) => Err(format!(
            "the store in {} belongs to another cluster: {:x}, not {own:x}. If the whole store was \
             replaced on purpose, remove {}",
            dir.display(),
            found.cluster,
            record.display()
        )),
    }
}

async fn recover(dir: &Path, dry_run: bool) -> Outcome {
    check(dir).await?;
    println!(
        "Recovery keeps this state, removes the other servers, and loses every later revision \
         that they have."
    );
    if dry_run {
        return Ok(());
    }
    let recovered = RaftStore::recover(&Env::real(), store(dir)?).await;
    let recovered = recovered.map_err(|e| error_chain(&e))?;
    println!("{} is now the only member.", dir.display());
    println!(
        "The next revision is {}, so clients will relist. Start the server, then add others with \
         `luthier member add`.",
        recovered.state.status().revision.next()
    );
    Ok(())
}

/// Verifies a stopped server's store and prints a summary.
pub(crate) async fn check(dir: &Path) -> Outcome {
    let found = read_stopped_store(dir).await?;
    let status = found.state.status();
    println!("{} is intact", dir.display());
    if let Some((file, at)) = &found.torn {
        println!(
            "  except for a torn last WAL record in {file} at byte {at}, which is normal after a \
             crash and is dropped at the next start"
        );
    }
    println!(
        "  member {:x}, revision {}, {} keys",
        found.member, status.revision, status.keys
    );
    let (term, index) = found.last;
    println!(
        "  last log entry: index {index}, term {term} (the server with the highest term, then \
         index, is the most up to date)"
    );
    if found.uncertain > 0 {
        println!(
            "  the last {} entries may not have been acknowledged",
            found.uncertain
        );
    }
    let others = found.members.iter().filter(|m| m.id != found.member);
    for MemberStatus { id, address, .. } in others {
        println!("  other member {id:x} at {address}");
    }
    Ok(())
}
