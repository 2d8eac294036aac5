//! Fetches the ConfigMaps, Secrets, claims and tokens that a pod references.

use crate::{
    agent::{api::ApiServer, volume_plugin::VolumeSource, watches::Source},
    error::describe,
    spec::{
        api_objects::{Fetched, Token},
        claim_name,
        containers::pod_containers,
        environment::{file_selectors, namespace},
        resources::containers,
        volumes,
    },
};
use k8s_openapi::api::core::v1::{
    ConfigMap, Node, PersistentVolume, PersistentVolumeClaim, Pod, Secret, ServiceAccount,
    ServiceAccountTokenProjection, Volume,
};
use kube::{Api, api::PostParams};
use luthier_kube::{
    controller_of,
    rules::{pod_token_request, selects_node, token_renewal},
};
use std::{collections::BTreeSet, sync::Arc};

/// The finalizer that keeps a deleted claim for as long as a pod uses it.
const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";

impl Fetched {
    /// Returns the resourceVersion of each object that exists.
    pub(crate) fn versions(&self) -> Vec<(Source, String)> {
        let config_maps = self.config_maps.iter().filter_map(|(name, found)| {
            let version = found.as_ref()?.metadata.resource_version.clone()?;
            Some((Source::ConfigMap(name.clone()), version))
        });
        let secrets = self.secrets.iter().filter_map(|(name, found)| {
            let version = found.as_ref()?.metadata.resource_version.clone()?;
            Some((Source::Secret(name.clone()), version))
        });
        config_maps.chain(secrets).collect()
    }

    /// Returns whether it has a result for each object that the pod's environment refers to.
    pub(crate) fn covers_environment(&self, pod: &Pod) -> bool {
        let mut names = Names::default();
        names.of_environment(pod);
        names
            .config_maps
            .iter()
            .all(|name| self.config_maps.contains_key(name))
            && names
                .secrets
                .iter()
                .all(|name| self.secrets.contains_key(name))
    }
}

/// The names of the ConfigMaps and Secrets that a pod references.
#[derive(Debug, Default)]
struct Names {
    config_maps: BTreeSet<String>,
    secrets: BTreeSet<String>,
}

impl Names {
    fn of_environment(&mut self, pod: &Pod) {
        for pod_container in pod_containers(pod) {
            for from in pod_container.container.env_from.iter().flatten() {
                self.config_maps
                    .extend(from.config_map_ref.iter().map(|r| r.name.clone()));
                self.secrets
                    .extend(from.secret_ref.iter().map(|r| r.name.clone()));
            }
            let vars = pod_container.container.env.iter().flatten();
            for from in vars.filter_map(|v| v.value_from.as_ref()) {
                self.config_maps
                    .extend(from.config_map_key_ref.iter().map(|r| r.name.clone()));
                self.secrets
                    .extend(from.secret_key_ref.iter().map(|r| r.name.clone()));
            }
        }
    }

    fn of_volumes(&mut self, pod: &Pod) {
        for volume in volumes(pod) {
            self.config_maps
                .extend(volume.config_map.iter().map(|r| r.name.clone()));
            let secret = volume.secret.as_ref().and_then(|s| s.secret_name.clone());
            self.secrets.extend(secret);
            for source in projections(volume) {
                self.config_maps
                    .extend(source.config_map.iter().map(|r| r.name.clone()));
                self.secrets
                    .extend(source.secret.iter().map(|r| r.name.clone()));
            }
        }
    }
}

fn projections(
    volume: &Volume,
) -> impl Iterator<Item = &k8s_openapi::api::core::v1::VolumeProjection> {
    let sources = volume.projected.iter().flat_map(|p| p.sources.iter());
    sources.flatten()
}

/// Returns whether the pod has pull secrets, or variables from Secrets or files.
pub(crate) fn has_secrets_outside_volumes(pod: &Pod) -> bool {
    let mut names = Names::default();
    names.of_environment(pod);
    let pull_secrets = pod
        .spec
        .as_ref()
        .and_then(|s| s.image_pull_secrets.as_ref());

    // An init container can fetch secrets into a volume in memory, which must not reach the disk.
    let has_env_files = containers(pod).any(|c| file_selectors(c).next().is_some());
    !names.secrets.is_empty() || has_env_files || pull_secrets.is_some_and(|all| !all.is_empty())
}

/// Returns the ConfigMaps and Secrets that the pod's volumes mount.
pub(crate) fn sources(pod: &Pod) -> Vec<Source> {
    let mut names = Names::default();
    names.of_volumes(pod);
    let config_maps = names.config_maps.into_iter().map(Source::ConfigMap);
    config_maps
        .chain(names.secrets.into_iter().map(Source::Secret))
        .collect()
}

/// Fetches the objects that the environment of the pod's containers references.
///
/// # Errors
/// An API request fails. An object that does not exist is not an error here.
pub(crate) async fn for_environment(server: ApiServer<'_>, pod: &Pod) -> Result<Fetched, String> {
    let mut names = Names::default();
    names.of_environment(pod);
    objects(server, pod, names).await
}

/// Fetches the objects that the pod's volumes reference, and their claims if `with_claims`. The
/// tokens in `before` are kept until they are due for renewal and a new one is issued. Its
/// ConfigMaps are not read again.
///
/// # Errors
/// An API request fails. A missing object, claim or token is not an error here.
pub(crate) async fn for_volumes(
    server: ApiServer<'_>,
    node: &Node,
    pod: &Pod,
    before: &Fetched,
    with_claims: bool,
) -> Result<Fetched, String> {
    let mut names = Names::default();
    names.of_volumes(pod);
    names
        .config_maps
        .retain(|name| !before.config_maps.contains_key(name));
    let (objects, rest) = futures::join!(
        objects(server, pod, names),
        claims_and_tokens(server, node, pod, before, with_claims)
    );
    let Fetched {
        mut config_maps,
        secrets,
        ..
    } = objects?;
    config_maps.extend(before.config_maps.clone());
    Ok(Fetched {
        config_maps,
        secrets,
        ..rest
    })
}

async fn objects(server: ApiServer<'_>, pod: &Pod, names: Names) -> Result<Fetched, String> {
    let ns = namespace(pod);
    let mut out = Fetched::default();
    let failed = |kind: &str, name: &str, e: kube::Error| {
        format!("reading {kind} {ns}/{name}: {}", describe(&e))
    };
    let maps = Api::<ConfigMap>::namespaced(server.client.clone(), ns);
    for name in names.config_maps {
        let found = server.call(maps.get_opt(&name)).await;
        let found = found.map_err(|e| failed("ConfigMap", &name, e))?;
        out.config_maps.insert(name, found.map(Arc::new));
    }
    let secrets = Api::<Secret>::namespaced(server.client.clone(), ns);
    for name in names.secrets {
        let found = server.call(secrets.get_opt(&name)).await;
        let found = found.map_err(|e| failed("Secret", &name, e))?;
        out.secrets.insert(name, found.map(Arc::new));
    }
    Ok(out)
}

async fn claims_and_tokens(
    server: ApiServer<'_>,
    node: &Node,
    pod: &Pod,
    before: &Fetched,
    with_claims: bool,
) -> Fetched {
    let mut out = Fetched::default();
    for volume in volumes(pod) {
        if let Some(name) = claim_name(pod, volume).filter(|_| with_claims) {
            // Boxed, because few pods have claims, and the future holds objects of kilobytes.
            let must_own = volume.ephemeral.is_some();
            let bound = Box::pin(bound_volume(server, node, pod, &name, must_own)).await;
            match bound.and_then(|bound| check_mode(pod, volume, &bound).map(|()| bound)) {
                Ok(bound_volume) => drop(out.claims.insert(name, bound_volume)),
                Err(why) => drop(out.failures.insert(volume.name.clone(), why)),
            }
        }
        for wanted in projections(volume).filter_map(|s| s.service_account_token.as_ref()) {
            let key = (volume.name.clone(), wanted.path.clone());
            let old = before.tokens.get(&key);
            let token = match old.filter(|t| t.renew > server.env.wall()) {
                Some(token) => Ok(token.clone()),
                None => request_token(server, pod, wanted).await,
            };
            match (token, old) {
                (Ok(token), _) => drop(out.tokens.insert(key, token)),
                (Err(why), Some(old)) => {
                    tracing::warn!(
                        pod = pod.metadata.uid,
                        "cannot renew a token, keeping the old one: {why}"
                    );
                    out.tokens.insert(key, old.clone());
                }
                (Err(why), None) => drop(out.failures.insert(volume.name.clone(), why)),
            }
        }
    }
    out
}

/// Returns the volume that a claim is bound to. Anyone may write any `volumeName` into a claim, so
/// only the volume's `claimRef` proves the binding.
async fn bound_volume(
    server: ApiServer<'_>,
    node: &Node,
    pod: &Pod,
    name: &str,
    must_own: bool,
) -> Result<PersistentVolume, String> {
    let ns = namespace(pod);
    let claims = Api::<PersistentVolumeClaim>::namespaced(server.client.clone(), ns);
    let claim = server.call(claims.get(name)).await;
    let claim = claim.map_err(|e| format!("reading the claim {ns}/{name}: {}", describe(&e)))?;
    if must_own && controller_of(&claim).map(|owner| &owner.uid) != pod.metadata.uid.as_ref() {
        return Err(format!(
            "the claim {ns}/{name} was not created for this pod"
        ));
    }
    let mut finalizers = claim.metadata.finalizers.iter().flatten();
    if claim.metadata.deletion_timestamp.is_some() && !finalizers.any(|f| f == CLAIM_PROTECTION) {
        return Err(format!("the claim {ns}/{name} is being deleted"));
    }
    let unbound = || format!("the claim {ns}/{name} is not bound yet");
    let volume = claim.spec.and_then(|s| s.volume_name);
    let volume = volume.filter(|v| !v.is_empty()).ok_or_else(unbound)?;
    let volumes = Api::<PersistentVolume>::all(server.client.clone());
    let found = server.call(volumes.get(&volume)).await;
    let found = found.map_err(|e| format!("reading the volume {volume}: {}", describe(&e)))?;
    let spec = found.spec.as_ref();
    if spec.and_then(|s| s.claim_ref.as_ref()?.uid.as_ref()) != claim.metadata.uid.as_ref() {
        return Err(format!(
            "the volume {volume} is not bound to the claim {ns}/{name}"
        ));
    }
    let affinity = spec.and_then(|s| s.node_affinity.as_ref()?.required.as_ref());
    if affinity.is_some_and(|required| !selects_node(required, node)) {
        return Err(format!(
            "the nodeAffinity of the volume {volume} does not match this node"
        ));
    }
    Ok(found)
}

/// Checks that containers use a block volume only as a device, and any other only as a mount.
fn check_mode(pod: &Pod, volume: &Volume, bound: &PersistentVolume) -> Result<(), String> {
    let name = &volume.name;
    let is_block = VolumeSource::new(volume, Some(bound)).is_block();
    for pod_container in pod_containers(pod) {
        let container = &pod_container.container;
        let mut mounts = container.volume_mounts.iter().flatten();
        let mut devices = container.volume_devices.iter().flatten();
        let fault = if is_block && mounts.any(|mount| mount.name == *name) {
            "Block, but is specified in volumeMounts"
        } else if !is_block && devices.any(|device| device.name == *name) {
            "Filesystem, but is specified in volumeDevices"
        } else {
            continue;
        };
        return Err(format!("volume {name} has volumeMode {fault}"));
    }
    Ok(())
}

pub(crate) async fn request_token(
    server: ApiServer<'_>,
    pod: &Pod,
    wanted: &ServiceAccountTokenProjection,
) -> Result<Token, String> {
    let spec = pod.spec.as_ref();
    let account = spec.and_then(|s| s.service_account_name.as_deref());
    let account = account.unwrap_or("default");
    let audience = wanted.audience.as_deref().unwrap_or_default();
    let lifetime_seconds = wanted.expiration_seconds.unwrap_or(3600);
    let token_request = pod_token_request(pod, audience, Some(lifetime_seconds));

    let accounts = Api::<ServiceAccount>::namespaced(server.client.clone(), namespace(pod));
    let issued = server
        .call(accounts.create_token_request(account, &PostParams::default(), &token_request))
        .await
        .map_err(|e| {
            let why = describe(&e);
            format!("requesting a token for service account {account}: {why}")
        })?;

    let issued = issued.status.unwrap_or_default();
    let renew = token_renewal(&issued, server.env.wall());
    let text = issued
        .token
        .ok_or("the TokenRequest response has no token")?;
    Ok(Token { text, renew })
}
