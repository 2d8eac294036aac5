//! ServiceAccount admission: gives each pod a service account and mounts its token.

use super::{find, forbidden, is_core, is_create, is_pod_part};
use crate::{
    authorization::refers_to,
    hooks::Write,
    server::Server,
    status::{Result, Status},
    tree::{NodeId, Tree, Value},
};
use std::time::Duration;

const MOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUME: &str = "kube-api-access-";
/// The sources of the projected volume: a renewed token, the cluster CA and the pod's namespace.
const SOURCES: &str = r#"{"sources":[{"serviceAccountToken":{"expirationSeconds":3607,"path":"token"}},{"configMap":{"name":"kube-root-ca.crt","items":[{"key":"ca.crt","path":"ca.crt"}]}},{"downwardAPI":{"items":[{"path":"namespace","fieldRef":{"apiVersion":"v1","fieldPath":"metadata.namespace"}}]}}],"defaultMode":420}"#;
/// The time to wait for the default service account of a new namespace.
const DEFAULT_ACCOUNT_TIMEOUT: Duration = Duration::from_secs(1);

fn is_mirror(pod: &Tree) -> bool {
    let path = ["metadata", "annotations", "kubernetes.io/config.mirror"];
    pod.path(&path).is_some()
}

/// Finds the pod's service account. Waits briefly for the default one, which a controller creates
/// in every new namespace. Returns `None` for an absent one if accounts are optional.
async fn account(
    server: &Server,
    write: &Write<'_>,
    pod: &Tree,
    name: &str,
) -> Result<Option<Tree>> {
    let namespace = write.namespace;
    let end = server.env.now() + DEFAULT_ACCOUNT_TIMEOUT;
    loop {
        if let Some(found) = find(server, "", "serviceaccounts", namespace, name).await? {
            return Ok(Some(found));
        }
        if server.optional_accounts {
            return Ok(None);
        }
        if name != "default" || server.env.now() >= end {
            let why = format!(
                "error looking up service account {namespace}/{name}: serviceaccount {} not found",
                crate::status::go_quote(name)
            );
            return Err(forbidden(write, Some(pod), why));
        }
        let next = server.view().revision() + 1;
        let _ = server
            .env
            .timeout(Duration::from_millis(100), server.cache.reached(next))
            .await;
    }
}

fn set(tree: &mut Tree, spec: NodeId, name: &str) {
    // The deprecated field name is set too, for clients that read it.
    tree.set(spec, "serviceAccountName", name);
    tree.set(spec, "serviceAccount", name);
}

pub(super) async fn assign(server: &Server, write: &Write<'_>, pod: &mut Tree) -> Result<()> {
    if !is_core(write, "pods") || !is_create(write) || is_mirror(pod) {
        return Ok(());
    }
    let root = pod.root();
    let spec = pod.object_at(root, "spec");
    let specified = pod.text(spec, &["serviceAccountName"]).into_owned();
    let name = if specified.is_empty() {
        "default"
    } else {
        &specified
    };
    set(pod, spec, name);
    let Some(account) = account(server, write, pod, name).await? else {
        return Ok(());
    };
    let own = account.root();
    let flag = |tree: &Tree, at| {
        let flag = tree.get(at, "automountServiceAccountToken")?;
        tree.bool(flag)
    };
    if flag(pod, spec)
        .or_else(|| flag(&account, own))
        .unwrap_or(true)
    {
        mount(server, pod, spec).map_err(Status::internal)?;
    }
    let has_secrets = pod
        .get(spec, "imagePullSecrets")
        .is_some_and(|s| !pod.is_empty(s));
    if let Some(secrets) = account.get(own, "imagePullSecrets")
        && !has_secrets
        && !account.is_empty(secrets)
    {
        pod.graft(spec, "imagePullSecrets", &account, secrets);
    }
    Ok(())
}

/// Mounts the token where no volume is mounted yet.
fn mount(
    server: &Server,
    pod: &mut Tree,
    spec: NodeId,
) -> std::result::Result<(), crate::tree::SyntaxError> {
    let volumes = pod.get(spec, "volumes").into_iter();
    let names = volumes
        .flat_map(|v| pod.items(v))
        .map(|v| pod.text(v, &["name"]).into_owned());
    let there = names.into_iter().find(|name| name.starts_with(VOLUME));
    let volume = there
        .clone()
        .unwrap_or_else(|| format!("{VOLUME}{}", server.suffix()));
    let mut used = false;
    for list in ["initContainers", "containers"] {
        let containers = pod.get(spec, list).into_iter();
        let containers: Vec<NodeId> = containers.flat_map(|c| pod.items(c)).collect();
        for container in containers {
            let mounts = pod.array_at(container, "volumeMounts");
            let taken = pod
                .items(mounts)
                .any(|m| pod.text(m, &["mountPath"]) == MOUNT);
            if taken {
                continue;
            }
            used = true;
            let mount = pod.push(mounts, Value::Object);
            pod.set(mount, "name", volume.as_str());
            pod.set(mount, "readOnly", true);
            pod.set(mount, "mountPath", MOUNT);
        }
    }
    if used && there.is_none() {
        let volumes = pod.array_at(spec, "volumes");
        let added = pod.push(volumes, Value::Object);
        pod.set(added, "name", volume.as_str());
        pod.set_json(added, "projected", SOURCES.as_bytes())?;
    }
    Ok(())
}

pub(super) async fn check(server: &Server, write: &Write<'_>, pod: &Tree) -> Result<()> {
    let debugs = is_pod_part(write, "ephemeralcontainers");
    if !(debugs || is_core(write, "pods") && is_create(write)) {
        return Ok(());
    }
    let refuse = |why: String| Err(forbidden(write, Some(pod), why));
    let Some(spec) = pod.get(pod.root(), "spec") else {
        return Ok(());
    };
    let name = pod.text(spec, &["serviceAccountName"]);
    if is_mirror(pod) {
        return match name.is_empty() {
            true if refers_to(pod).contains("secrets") => {
                refuse("a mirror pod may not reference secrets".into())
            }
            true => Ok(()),
            false => refuse("a mirror pod may not reference service accounts".into()),
        };
    }
    let Some(account) = account(server, write, pod, &name).await? else {
        return Ok(());
    };
    let enforce = [
        "metadata",
        "annotations",
        "kubernetes.io/enforce-mountable-secrets",
    ];
    let enforce = account.text(account.root(), &enforce);
    if !["1", "t", "T", "true", "TRUE", "True"].contains(&&*enforce) {
        return Ok(());
    }
    let names = |field| {
        let list = account.get(account.root(), field).into_iter();
        let items = list.flat_map(|l| account.items(l));
        items
            .map(|i| account.text(i, &["name"]).into_owned())
            .collect::<Vec<_>>()
    };
    let (mountable, pull) = (names("secrets"), names("imagePullSecrets"));
    let items = |at: NodeId, field: &str| {
        let list = pod.get(at, field).into_iter();
        list.flat_map(|l| pod.items(l)).collect::<Vec<_>>()
    };
    let end = format!("is not allowed because service account {name} does not reference that");
    // Only what this write adds is checked: the account may have changed since the pod was created.
    let added = |field: &str| match debugs == (field == "ephemeralContainers") {
        true => items(spec, field),
        false => Vec::new(),
    };
    for volume in added("volumes") {
        let secret = pod.text(volume, &["secret", "secretName"]);
        if !secret.is_empty() && !mountable.iter().any(|m| *m == secret) {
            return refuse(format!(
                "volume with secret.secretName=\"{secret}\" {end} secret"
            ));
        }
    }
    for (list, what) in [
        ("initContainers", "init container"),
        ("containers", "container"),
        ("ephemeralContainers", "ephemeral container"),
    ] {
        for container in added(list) {
            let owner = format!("{what} {}", pod.text(container, &["name"]));
            let variables = items(container, "env").into_iter().map(|env| {
                let secret = pod.text(env, &["valueFrom", "secretKeyRef", "name"]);
                (secret, format!("envVar {}", pod.text(env, &["name"])))
            });
            let sources = items(container, "envFrom").into_iter();
            let sources =
                sources.map(|from| (pod.text(from, &["secretRef", "name"]), "envFrom".to_owned()));
            for (secret, by) in variables.chain(sources) {
                if !secret.is_empty() && !mountable.iter().any(|m| *m == secret) {
                    return refuse(format!(
                        "{owner} with {by} referencing secret.secretName=\"{secret}\" {end} secret"
                    ));
                }
            }
        }
    }
    for (i, secret) in added("imagePullSecrets").into_iter().enumerate() {
        let secret = pod.text(secret, &["name"]);
        if !pull.iter().any(|p| *p == secret) {
            return refuse(format!(
                "imagePullSecrets[{i}].name=\"{secret}\" {end} imagePullSecret"
            ));
        }
    }
    Ok(())
}
