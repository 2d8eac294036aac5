//! ServiceAccount admission: gives each pod a service account and mounts its token.
//!
//! Source: `plugin/pkg/admission/serviceaccount/admission.go`.

use super::{creates_pod, forbidden, is_create, is_pod_part, items};
use crate::{
    extend::{Admission, Context, Reinvocation, Review},
    plugins::{access::lookup, authorization::refers_to},
    request::Write,
    storage::Object,
};
use luthier_macros::async_impl;
use luthier_object::{
    kinds::BUILTIN,
    schema,
    status::{Result, Status},
    tree::{NodeId, SyntaxError, Tree, Value},
};
use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

const ENFORCE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";
const MOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUME: &str = "kube-api-access-";
/// The sources of the projected volume: a renewed token, the cluster CA and the pod's namespace.
const SOURCES: &str = r#"{"sources":[{"serviceAccountToken":{"expirationSeconds":3607,"path":"token"}},{"configMap":{"name":"kube-root-ca.crt","items":[{"key":"ca.crt","path":"ca.crt"}]}},{"downwardAPI":{"items":[{"path":"namespace","fieldRef":{"apiVersion":"v1","fieldPath":"metadata.namespace"}}]}}],"defaultMode":420}"#;
/// [`SOURCES`], decoded and defaulted. Both passes skip a copy of it in a pod.
static PROJECTED: LazyLock<Tree> = LazyLock::new(|| {
    let pods = BUILTIN
        .resource("", "v1", "pods")
        .expect("Pods are built in");
    let of = pods
        .schema
        .path(pods.root, &["spec", "volumes", "projected"]);
    let of = of.expect("a volume can be projected");
    let mut tree = Tree::parse(SOURCES.into()).expect("the sources are JSON");
    schema::decode(&pods.schema, of, &mut tree).expect("the sources fit the schema");
    schema::fill(&pods.schema, of, &mut tree);
    tree
});
/// The time to wait for the default service account of a new namespace.
const DEFAULT_ACCOUNT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Accounts {
    pub(super) are_optional: bool,
}

#[async_impl]
impl Admission for Accounts {
    fn name(&self) -> &str {
        "ServiceAccount"
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        creates_pod(review) || is_pod_part(review, "ephemeralcontainers")
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        _: &mut Reinvocation,
    ) -> Result<()> {
        let Some(pod) = new.filter(|_| is_create(review)) else {
            return Ok(());
        };
        if is_mirror(pod) {
            return check_mirror(review, pod);
        }
        let spec = pod.object_at(pod.root(), "spec");
        let specified = pod.text(spec, &["serviceAccountName"]).into_owned();
        let name = if specified.is_empty() {
            "default"
        } else {
            &specified
        };
        // The deprecated field is set too, for clients that read it.
        pod.set(spec, "serviceAccountName", name);
        pod.set(spec, "serviceAccount", name);
        let Some(account) = self.find(cx, review, pod, name).await? else {
            return Ok(());
        };
        inherit(cx, pod, spec, &account).map_err(Status::internal)?;
        check_secrets(review, pod, &account)
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let Some(pod) = new else { return Ok(()) };
        if is_mirror(pod) {
            return check_mirror(review, pod);
        }
        let name = pod.text(pod.root(), &["spec", "serviceAccountName"]);
        if name.is_empty() {
            return Err(forbidden(
                review,
                new,
                "no service account specified for the pod",
            ));
        }
        let account = self.find(cx, review, pod, &name).await?;
        account.map_or(Ok(()), |account| check_secrets(review, pod, &account))
    }
}

fn is_mirror(pod: &Tree) -> bool {
    let path = ["metadata", "annotations", "kubernetes.io/config.mirror"];
    pod.path(&path).is_some()
}

impl Accounts {
    /// Finds the pod's service account. Waits briefly for the default one, which a controller creates
    /// in every new namespace. Returns `None` for an absent one if accounts are optional.
    async fn find(
        &self,
        cx: &Context,
        write: &Write<'_>,
        pod: &Tree,
        name: &str,
    ) -> Result<Option<Arc<Object>>> {
        let namespace = write.namespace;
        let end = cx.env.now() + DEFAULT_ACCOUNT_TIMEOUT;
        loop {
            if let Some(found) = lookup(cx, "/serviceaccounts", namespace, name).await? {
                return Ok(Some(found));
            }
            if self.are_optional {
                return Ok(None);
            }
            if name != "default" || cx.env.now() >= end {
                let why = format!(
                    "error looking up service account {namespace}/{name}: serviceaccount {} not found",
                    luthier_object::status::go_quote(name)
                );
                return Err(forbidden(write, Some(pod), why));
            }
            let next = cx.view().revision() + 1;
            let _ = cx
                .env
                .timeout(Duration::from_millis(100), cx.storage.cache.reached(next))
                .await;
        }
    }
}

/// Gives a pod the token and the pull secrets of its account.
fn inherit(
    cx: &Context,
    pod: &mut Tree,
    spec: NodeId,
    account: &Object,
) -> std::result::Result<(), SyntaxError> {
    let field = "automountServiceAccountToken";
    let own = pod.get(spec, field).and_then(|at| pod.bool(at));
    if own.unwrap_or_else(|| account.member(field) != Some(b"false")) {
        mount(cx, pod, spec);
    }
    if items(pod, spec, &["imagePullSecrets"]).next().is_none()
        && let Some(secrets) = account.member("imagePullSecrets")
    {
        pod.set_json(spec, "imagePullSecrets", secrets)?;
    }
    Ok(())
}

/// Mounts the token where no volume is mounted yet.
fn mount(cx: &Context, pod: &mut Tree, spec: NodeId) {
    let volumes = pod.get(spec, "volumes").into_iter();
    let names = volumes
        .flat_map(|v| pod.items(v))
        .map(|v| pod.text(v, &["name"]).into_owned());
    let there = names.into_iter().find(|name| name.starts_with(VOLUME));
    let volume = there
        .clone()
        .unwrap_or_else(|| format!("{VOLUME}{}", cx.suffix()));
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
        pod.graft(added, "projected", &PROJECTED, PROJECTED.root());
    }
}

fn check_mirror(write: &Write<'_>, pod: &Tree) -> Result<()> {
    let references = refers_to(pod);
    let mut sources = items(pod, pod.root(), &["spec", "volumes"])
        .flat_map(|volume| items(pod, volume, &["projected", "sources"]));
    let fault = if references.contains("serviceaccounts") {
        "reference service accounts"
    } else if references.contains("secrets") {
        "reference secrets"
    } else if sources.any(|source| pod.get(source, "serviceAccountToken").is_some()) {
        "use ServiceAccountToken volume projections"
    } else {
        return Ok(());
    };
    Err(forbidden(
        write,
        Some(pod),
        format!("a mirror pod may not {fault}"),
    ))
}

/// Limits a pod to the Secrets that its account lists, if the account asks for that.
fn check_secrets(write: &Write<'_>, pod: &Tree, account: &Object) -> Result<()> {
    let is_annotated =
        memchr::memmem::find(account.metadata(), ENFORCE_SECRETS.as_bytes()).is_some();
    let Some(spec) = pod.path(&["spec"]).filter(|_| is_annotated) else {
        return Ok(());
    };
    let refuse = |why: String| Err(forbidden(write, Some(pod), why));
    let (name, account, debugs) = (account.name(), account.tree(), !is_create(write));
    let enforce = account.text(
        account.root(),
        &["metadata", "annotations", ENFORCE_SECRETS],
    );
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
    let added = |field: &str| {
        if debugs == (field == "ephemeralContainers") {
            items(spec, field)
        } else {
            Vec::new()
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_of_the_token_volume_are_in_stored_form() {
        assert_eq!(PROJECTED.to_string(), SOURCES);
    }
}
