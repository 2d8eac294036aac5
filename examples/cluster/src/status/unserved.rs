//! The section on the Ingresses and load balancers that nothing serves.

use super::{
    objects::{for_each, title},
    screen::Section,
};
use crate::{Outcome, health::ask};
use k8s_openapi::api::{
    core::v1::{Node, Service},
    networking::v1::{Ingress, IngressClass},
};
use kube::{Client, Resource, client::Body};
use luthier::{
    env::Env,
    kube::rules::diagnosis::{Unserved, has_pool_address, is_announcer},
};

/// Returns `None` if everything that the user may list is served.
pub(super) async fn section(env: &Env, client: &Client) -> Outcome<Option<Section>> {
    // An Ingress controller takes its address from a load balancer, so those come first.
    let mut found = Vec::new();
    if may_list::<Service>(env, client).await? {
        found.extend(load_balancers(env, client).await?);
    }
    if may_list::<Ingress>(env, client).await? && may_list::<IngressClass>(env, client).await? {
        found.extend(ingresses(env, client).await?);
    }

    let now = luthier::kube::time(env.wall()).0;
    found.retain(|(_, unserved)| unserved.due <= now);
    let summary = match found.len() {
        0 => return Ok(None),
        1 => "1 object has no working address".to_owned(),
        count => format!("{count} objects have no working address"),
    };
    let line = |(name, unserved): (String, Unserved)| format!("{name}: {}", unserved.message);
    let details = found.into_iter().map(line).collect();
    Ok(Some(Section { summary, details }))
}

async fn load_balancers(env: &Env, client: &Client) -> Outcome<Vec<(String, Unserved)>> {
    let mut found = Vec::new();
    let mut pooled = Vec::new();
    for_each(env, client, |service: Service| {
        let unserved = Unserved::of_service(&service, false);
        let entry = unserved.map(|unserved| (title(&service), unserved));
        if has_pool_address(&service) {
            pooled.extend(entry);
        } else {
            found.extend(entry);
        }
    })
    .await?;

    if !pooled.is_empty() && may_list::<Node>(env, client).await? {
        let mut has_announcer = false;
        let visit = |node: Node| has_announcer |= is_announcer(&node);
        for_each(env, client, visit).await?;
        if !has_announcer {
            found.extend(pooled);
        }
    }
    Ok(found)
}

async fn ingresses(env: &Env, client: &Client) -> Outcome<Vec<(String, Unserved)>> {
    let mut classes = Vec::<IngressClass>::new();
    for_each(env, client, |class: IngressClass| classes.push(class)).await?;
    let classes = Vec::from_iter(&classes);

    let mut found = Vec::new();
    for_each(env, client, |ingress: Ingress| {
        let unserved = Unserved::of_ingress(&ingress, &classes);
        found.extend(unserved.map(|unserved| (title(&ingress), unserved)));
    })
    .await?;
    Ok(found)
}

/// Returns whether the API serves a kind, and the user may list it.
async fn may_list<K: Resource<DynamicType = ()>>(env: &Env, client: &Client) -> Outcome<bool> {
    let path = format!("{}?limit=1", K::url_path(&(), None));
    let request = http::Request::get(path).body(Body::empty())?;
    let response = ask(env, client.send(request)).await?;
    Ok(!matches!(response.status().as_u16(), 403 | 404))
}
