//! The service accounts of controllers that run outside a server.

use crate::{Error, ErrorKind};
use http::{HeaderValue, Request};
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use kube::{Api, Client, client::Body};
use luthier_kube::ApiError;
use luthier_macros::compiled_once;
use std::collections::{BTreeMap, BTreeSet};
use tower::service_fn;

const NAMESPACE: &str = "kube-system";

/// Returns the argument of
/// [`ComponentRunner::with_service_accounts`](crate::ComponentRunner::with_service_accounts) with
/// which the user of `client` impersonates each controller's account.
///
/// # Caveats
/// `client` itself stands in for an account that it may not impersonate, or that no binding names,
/// as on an API server of another version. A warning lists these accounts.
///
/// # Errors
/// Fails if the API server does not respond.
pub async fn impersonate_service_accounts(
    client: Client,
) -> Result<impl Fn(&str) -> Client + Send + Sync + 'static, Error> {
    let usable = usable_accounts(&client).await.map_err(|e| {
        Error::message(
            ErrorKind::Request,
            format!("cannot check the controllers' service accounts: {e}"),
        )
    })?;

    // PodGroups are usually not served, and their controller then has neither a role nor work.
    let mut others = Vec::from_iter(luthier_controllers::service_accounts());
    others.retain(|name| !usable.contains_key(*name) && *name != "podgroup-protection-controller");
    if !others.is_empty() {
        warn!(
            "these service accounts have no role or may not be impersonated, so their controllers \
             act as the kubeconfig's user: {}",
            others.join(", ")
        );
    }
    Ok(move |account: &str| usable.get(account).unwrap_or(&client).clone())
}

#[compiled_once]
async fn usable_accounts(client: &Client) -> kube::Result<BTreeMap<String, Client>> {
    let bound = match bound_accounts(client).await {
        Err(error) if matches!(error.status(), Some(403 | 404)) => BTreeSet::new(),
        bound => bound?,
    };
    let mut usable = BTreeMap::new();
    for account in luthier_controllers::service_accounts() {
        if !bound.contains(account) {
            continue;
        }
        let acting = impersonating(client.clone(), account);
        match acting.apiserver_version().await {
            Ok(_) => drop(usable.insert(account.to_owned(), acting)),
            Err(error) if error.status() == Some(403) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(usable)
}

async fn bound_accounts(client: &Client) -> kube::Result<BTreeSet<String>> {
    let all = Default::default();
    let global = Api::<ClusterRoleBinding>::all(client.clone())
        .list(&all)
        .await?;
    let local = Api::<RoleBinding>::namespaced(client.clone(), NAMESPACE)
        .list(&all)
        .await?;

    let global = global.into_iter().filter_map(|binding| binding.subjects);
    let local = local.into_iter().filter_map(|binding| binding.subjects);
    let subjects = global.chain(local).flatten();
    let accounts = subjects.filter(|subject| subject.namespace.as_deref() == Some(NAMESPACE));
    Ok(accounts.map(|account| account.name).collect())
}

fn impersonating(client: Client, account: &str) -> Client {
    let user = HeaderValue::try_from(format!("system:serviceaccount:{NAMESPACE}:{account}"));
    let user = user.expect("the names of accounts are DNS labels");
    let service = service_fn(move |mut request: Request<Body>| {
        let client = client.clone();
        request
            .headers_mut()
            .insert("impersonate-user", user.clone());
        async move { client.send(request).await }
    });
    Client::new(service, NAMESPACE)
}
