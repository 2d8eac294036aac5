//! `luthier member`: the masters of a cluster; `luthier check`: what one has on its disk.

use crate::{
    Outcome, admin_socket,
    args::{DataDir, Kubeconfig, Member},
    data_dir::{CLUSTER, recorded_cluster},
    machine,
    parts::client,
    peers::{self, LABEL, PROMOTE, keys_for, name},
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
use luthier::{env::Env, pki::MasterKeys};
use luthier_store_raft::{MemberStatus, RaftStore, Remains};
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

/// What is said of a cluster that has no list of masters.
const UNLISTED: &str = "this cluster has no list of masters: `luthier member add` begins one, on a master that runs with --store raft";

async fn listed(api: &Kubeconfig) -> Outcome<(Api<ConfigMap>, Vec<ConfigMap>)> {
    let maps = Api::namespaced(client(api)?, "kube-system");
    let all = maps.list(&ListParams::default().labels(LABEL)).await;
    Ok((maps, all.map_err(|e| e.to_string())?.items))
}

/// One or more.
async fn masters(api: &Kubeconfig) -> Outcome<(Api<ConfigMap>, Vec<ConfigMap>)> {
    match listed(api).await? {
        (_, all) if all.is_empty() => Err(UNLISTED.to_owned()),
        found => Ok(found),
    }
}

fn said<'a>(master: &'a ConfigMap, what: &str) -> &'a str {
    let data = master.data.as_ref();
    data.and_then(|d| d.get(what)).map_or("", String::as_str)
}

async fn list(api: &Kubeconfig) -> Outcome {
    let (_, all) = listed(api).await?;
    println!("{:18} {:24} {:8} LEADS", "ID", "STORE", "VOTES");
    if all.is_empty() {
        eprintln!("{UNLISTED}");
    }
    for master in all {
        let id = master.name_any().replace("master-", "");
        let of = |what| said(&master, what);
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
    let (maps, all) = masters(api).await?;
    let master = find(&all, id)?;
    let others = all.iter().filter(|m| said(m, "votes") == "true");
    if others.filter(|m| m.uid() != master.uid()).count() == 0 {
        return Err("it is the only master that votes: add another one first".to_owned());
    }
    let (name, uid) = (master.name_any(), master.uid().unwrap_or_default());
    let deleted = maps.delete(&name, &DeleteParams::default()).await;
    deleted.map_err(|e| e.to_string())?;
    let gone = await_condition(maps, &name, is_deleted(&uid));
    match Env::real().timeout(Duration::from_secs(60), gone).await {
        Ok(Ok(_)) => println!("{id} removed: it stops, and its data directory is of no more use"),
        Ok(Err(_)) => println!(
            "{id} is being removed. The master that was asked no longer answers, as when it is that one: ask another for `luthier member list`"
        ),
        Err(_) => return Err("it is not out after a minute: do most masters run?".to_owned()),
    }
    Ok(())
}

async fn promote(api: &Kubeconfig, id: &str) -> Outcome {
    let (maps, all) = masters(api).await?;
    let name = find(&all, id)?.name_any();
    let wish = json!({ "metadata": { "annotations": { PROMOTE: "" } } });
    let asked = maps
        .patch(&name, &PatchParams::default(), &Patch::Merge(wish))
        .await;
    asked.map_err(|e| e.to_string())?;
    let votes = |m: Option<&ConfigMap>| m.is_some_and(|m| said(m, "votes") == "true");
    let done = await_condition(maps, &name, votes);
    match Env::real().timeout(Duration::from_secs(60), done).await {
        Ok(Ok(_)) => println!("{id} votes"),
        _ => return Err("it does not vote after a minute, and will once it has caught up: does it run, and most other masters?".to_owned()),
    }
    Ok(())
}

fn find<'a>(all: &'a [ConfigMap], id: &str) -> Outcome<&'a ConfigMap> {
    let name = u64::from_str_radix(id, 16).map(name).unwrap_or_default();
    let found = all.iter().find(|m| m.name_any() == name);
    found.ok_or_else(|| format!("there is no master {id}: see `luthier member list`"))
}

/// Puts what all masters share where the holder of a new token finds it, sealed with a key that only the token has.
async fn add(data: &DataDir, ttl: Duration) -> Outcome {
    let (env, dir) = (Env::real(), &data.data_dir);
    let api = Kubeconfig::at(dir.join("kubeconfig"));
    // without an answer, the list of masters tells whether it listens all the same
    admin_socket::request_peers(dir).await.transpose()?;
    let (_, all) = masters(&api).await?;
    let stores: Vec<_> = all.iter().map(|m| said(m, "address")).collect();
    let mut key = [0; 32];
    env.secret("master key", &mut key);
    let sealed = MasterKeys::load(&dir.join("pki")).and_then(|keys| keys.seal(&env, &key));
    let sealed = sealed.map_err(|e| e.to_string())?;

    let (token, secret) = token::make(&env, &api, ttl, "a master").await?;
    let (id, client) = (token.id(), client(&api)?);
    let name = keys_for(id);
    // it all goes with the token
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
    let made = all.create(&PostParams::default(), &object).await;
    made.map(drop).map_err(|e| e.to_string())
}

/// Where others reach the API that a kubeconfig of this machine names.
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

/// Where a master keeps its store.
fn store(dir: &Path) -> Outcome<PathBuf> {
    let store = dir.join("store");
    match store.is_dir() {
        true => Ok(store),
        false => Err(format!("{} is no master's data directory", dir.display())),
    }
}

/// What a master that does not run has in its store, unless that is of another cluster.
pub(crate) async fn remains(dir: &Path) -> Outcome<Remains> {
    let found = RaftStore::read(&Env::real(), store(dir)?).await;
    let found = found.map_err(|e| e.to_string())?;
    let record = dir.join(CLUSTER);
    match recorded_cluster(&record).filter(|own| *own != found.cluster) {
        None => Ok(found),
        Some(own) => Err(format!(
            "the store in {} is of another cluster: {:x}, not {own:x}. If all of it was put there on purpose, remove {}",
            dir.display(),
            found.cluster,
            record.display()
        )),
    }
}

async fn recover(dir: &Path, dry_run: bool) -> Outcome {
    check(dir).await?;
    println!(
        "A recovery keeps all of that, removes the other masters, and loses every later revision that they have."
    );
    if dry_run {
        return Ok(());
    }
    let left = RaftStore::recover(&Env::real(), store(dir)?).await;
    let left = left.map_err(|e| e.to_string())?;
    println!("{} is the only master now.", dir.display());
    println!(
        "Clients list everything again, as the next revision is {}. Start it, and add others with `luthier member add`.",
        left.state.status().revision.next()
    );
    Ok(())
}

pub(crate) async fn check(dir: &Path) -> Outcome {
    let found = remains(dir).await?;
    let status = found.state.status();
    println!("{} is whole", dir.display());
    if let Some((file, at)) = &found.torn {
        println!(
            "  but for an unfinished last record in {file} at byte {at}, as a crash leaves one: a start drops it"
        );
    }
    println!(
        "  master {:x}, revision {}, {} keys",
        found.member, status.revision, status.keys
    );
    let (term, index) = found.last;
    println!(
        "  its last entry is {index} of term {term}: of several masters, the one with the greatest term, then entry, has the most"
    );
    if found.uncertain > 0 {
        println!(
            "  the last {} entries may not have been acknowledged",
            found.uncertain
        );
    }
    let others = found.members.iter().filter(|m| m.id != found.member);
    for MemberStatus { id, address, .. } in others {
        println!("  another master is {id:x}, at {address}");
    }
    Ok(())
}
