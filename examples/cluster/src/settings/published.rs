//! Publishes the recorded settings as a ConfigMap for agents and standalone controllers. Servers
//! write it and never read it.

use super::{DEFAULT_DOMAIN, Setting, Settings, Values, first_address};
use crate::{
    Outcome,
    data_dir::{DataDir, write_atomically},
    keys,
};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Service},
    networking::v1::ServiceCIDR,
    rbac::v1::{Role, RoleBinding},
};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams},
};
use luthier::{env::Env, kube::ApiError};
use serde_json::json;
use std::time::Duration;

const NAMESPACE: &str = "kube-public";
const NAME: &str = "luthier-settings";
/// Time limit for reading the ConfigMap: an agent must start its pods even if the API is down.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);
/// Name of the file in which an agent caches the cluster domain.
const DOMAIN_FILE: &str = "cluster-domain";

/// Writes the ConfigMap, and lets every authenticated user read it.
pub(crate) async fn publish(admin: Client, settings: &Settings) -> kube::Result<()> {
    let mut data = settings.recorded.clone();
    data.retain(|name, _| !name.ends_with(".pem") || name == keys::AUTHORITY);
    let (rbac, metadata) = ("rbac.authorization.k8s.io/v1", json!({ "name": NAME }));
    let map =
        json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data });
    let role = json!({
        "apiVersion": rbac, "kind": "Role", "metadata": metadata,
        "rules": [{ "apiGroups": [""], "resources": ["configmaps"], "resourceNames": [NAME], "verbs": ["get"] }],
    });
    let group = "rbac.authorization.k8s.io";
    let binding = json!({
        "apiVersion": rbac, "kind": "RoleBinding", "metadata": metadata,
        "subjects": [{ "kind": "Group", "apiGroup": group, "name": "system:authenticated" }],
        "roleRef": { "kind": "Role", "apiGroup": group, "name": NAME },
    });
    let apply = PatchParams::apply("luthier").force();
    let maps = Api::<ConfigMap>::namespaced(admin.clone(), NAMESPACE);
    maps.patch(NAME, &apply, &Patch::Apply(map)).await?;
    let roles = Api::<Role>::namespaced(admin.clone(), NAMESPACE);
    roles.patch(NAME, &apply, &Patch::Apply(role)).await?;
    let bindings = Api::<RoleBinding>::namespaced(admin, NAMESPACE);
    bindings.patch(NAME, &apply, &Patch::Apply(binding)).await?;
    Ok(())
}

/// Deletes the `kubernetes` ServiceCIDR and Service if they belong to a previous Service range. The
/// API server recreates them.
pub(crate) async fn retire_service_range(admin: Client, settings: &Settings) -> kube::Result<()> {
    let (range, params) = (settings.services[0], DeleteParams::default());
    let services = Api::<Service>::namespaced(admin.clone(), "default");
    let ranges = Api::<ServiceCIDR>::all(admin);
    if let Some(old) = ranges
        .get_opt("kubernetes")
        .await?
        .and_then(|r| r.spec?.cidrs)
        && old.first() != Some(&range.to_string())
    {
        ranges.delete("kubernetes", &params).await?;
        // The finalizer would block deletion while any Service has an address in the range.
        let (params, clear_finalizers) = (
            PatchParams::default(),
            json!({ "metadata": { "finalizers": null } }),
        );
        match ranges
            .patch("kubernetes", &params, &Patch::Merge(clear_finalizers))
            .await
        {
            Err(e) if !e.is_not_found() => return Err(e),
            _ => {}
        }
    }
    if let Some(old) = services
        .get_opt("kubernetes")
        .await?
        .and_then(|s| s.spec?.cluster_ip)
        && old != first_address(range).to_string()
    {
        services.delete("kubernetes", &params).await?;
    }
    Ok(())
}

/// Returns the published settings. Other API servers and earlier releases have none.
pub(crate) async fn read(client: &Client) -> kube::Result<Values> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE);
    match maps.get(NAME).await {
        Ok(map) => Ok(map.data.unwrap_or_default()),
        Err(e) if matches!(e.status(), Some(403 | 404)) => Ok(Values::new()),
        Err(e) => Err(e),
    }
}

/// Returns an agent's cluster domain: its flag, or else the one that the cluster has recorded.
pub(crate) async fn agent_domain(
    env: &Env,
    client: &Client,
    data: &DataDir,
    flag: Option<&str>,
) -> Outcome<String> {
    let file = data.join(DOMAIN_FILE);
    let recorded = match env.timeout(AGENT_TIMEOUT, read(client)).await {
        Ok(Ok(mut values)) => values.remove(&Setting::ClusterDomain.name()),
        _ => std::fs::read_to_string(&file).ok(),
    };
    if let Some(recorded) = &recorded {
        write_atomically(&file, recorded)?;
        if let Some(flag) = flag.filter(|flag| flag != recorded) {
            tracing::warn!(
                "--cluster-domain is {flag}, but the cluster has recorded {recorded}: pods on this \
                 node use a different DNS domain from the rest of the cluster"
            );
        }
    }
    Ok(flag
        .or(recorded.as_deref())
        .unwrap_or(DEFAULT_DOMAIN)
        .to_owned())
}
