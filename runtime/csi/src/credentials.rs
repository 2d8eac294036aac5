//! The Secrets and service account tokens that are sent to drivers (`podServiceAccountTokenAttrs`
//! in Kubernetes' pkg/volume/csi/csi_mounter.go).

use crate::{
    api::Map,
    error::{Error, Result},
    host::Host,
    spec::{SecretName, Spec},
};
use k8s_openapi::api::{
    authentication::v1::TokenRequestStatus,
    core::v1::{Pod, Secret, ServiceAccount},
    storage::v1::TokenRequest as WantedToken,
};
use kube::{Api, api::PostParams};
use luthier_apimachinery::name::{is_label, is_subdomain};
use luthier_kube::rules::{pod_token_request, token_renewal};
use serde_json::json;
use std::collections::BTreeMap;

pub(crate) fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

pub(crate) fn service_account(pod: &Pod) -> &str {
    let name = pod
        .spec
        .as_ref()
        .and_then(|s| s.service_account_name.as_deref());
    name.unwrap_or_default()
}

/// Returns the content of a Secret, which is empty if none is named.
pub(crate) async fn secret(host: &Host, pod: &Pod, name: Option<&SecretName>) -> Result<Map> {
    let (namespace, name) = match name {
        None => return Ok(Map::new()),
        Some(SecretName::OfPod(name)) => (namespace(pod), name),
        Some(SecretName::OfVolume { namespace, name }) => (namespace.as_str(), name),
    };
    // Both become parts of a URL, and the node may read the Secrets of other namespaces.
    if !is_label(namespace) || !is_subdomain(name) {
        return Err(Error::InvalidName(format!("the Secret {namespace}/{name}")));
    }

    let secrets = Api::<Secret>::namespaced(host.client.clone(), namespace);
    let action = format!("read the Secret {namespace}/{name}");
    let found = host.api(&action, secrets.get(name)).await?;
    let mut content = Map::new();
    for (key, value) in found.data.unwrap_or_default() {
        let text = String::from_utf8(value.0).map_err(|_| Error::Api {
            action: action.clone(),
            message: format!("CSI can pass only text, and the key {key:?} is not UTF-8"),
            is_conflict: false,
        })?;
        content.insert(key, text);
    }
    Ok(content)
}

/// Returns the pod's tokens by audience, as the JSON that drivers expect.
pub(crate) async fn tokens(
    host: &Host,
    pod: &Pod,
    spec: &Spec,
    wanted: &[WantedToken],
) -> Result<String> {
    let mut by_audience = BTreeMap::new();
    for wanted in wanted {
        let key = (wanted.audience.clone(), wanted.expiration_seconds);
        let known = host
            .volumes
            .with_user(spec, |user| user.tokens.get(&key).cloned());
        let token = match known.flatten() {
            Some((token, renewal)) if renewal > host.env.wall() => token,
            _ => {
                let token = request_token(host, pod, wanted).await?;
                let entry = (token.clone(), token_renewal(&token, host.env.wall()));
                host.volumes
                    .with_user(spec, |user| user.tokens.insert(key, entry));
                token
            }
        };
        by_audience.insert(&wanted.audience, token);
    }
    Ok(json!(by_audience).to_string())
}

async fn request_token(host: &Host, pod: &Pod, wanted: &WantedToken) -> Result<TokenRequestStatus> {
    let request = pod_token_request(pod, &wanted.audience, wanted.expiration_seconds);
    let account = service_account(pod);
    let accounts = Api::<ServiceAccount>::namespaced(host.client.clone(), namespace(pod));
    let params = PostParams::default();
    let action = format!("request a token for the service account {account:?}");
    let issued = accounts.create_token_request(account, &params, &request);
    Ok(host.api(&action, issued).await?.status.unwrap_or_default())
}
