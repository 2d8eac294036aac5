//! The section on the Ingresses and load balancers that nothing serves.

use super::{
    objects::{for_each, title},
    screen::Section,
};
use crate::Outcome;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    networking::v1::{Ingress, IngressClass},
};
use kube::Client;
use luthier::{
    env::Env,
    kube::rules::diagnosis::{Unserved, has_pool_address, is_announcer},
};

/// Returns `None` if everything is served.
pub(super) async fn section(env: &Env, client: &Client) -> Outcome<Option<Section>> {
    // An Ingress controller takes its address from a load balancer, so those come first.
    let mut found = load_balancers(env, client).await?;
    found.extend(ingresses(env, client).await?);

    let now = luthier::kube::time(env.wall()).0;
    found.retain(|(_, unserved)| unserved.due <= now);
    let summary = match found.len() {
        0 => return Ok(None),
        1 => "1 object gets no traffic from outside".to_owned(),
        count => format!("{count} objects get no traffic from outside"),
    };
    let line = |(name, unserved): (String, Unserved)| format!("{name}: {}", unserved.message);
    let details = found.into_iter().map(line).collect();
    Ok(Some(Section { summary, details }))
}

async fn load_balancers(env: &Env, client: &Client) -> Outcome<Vec<(String, Unserved)>> {
    let mut found = Vec::new();
    let mut pooled = Vec::new();
    for_each(env, client, |service: Service| {
        let unserved = Unserved::refusal(&service).or(Unserved::of_service(&service, false));
        let entry = unserved.map(|unserved| (title(&service), unserved));
        if has_pool_address(&service) {
            pooled.extend(entry);
        } else {
            found.extend(entry);
        }
    })
    .await?;

    if !pooled.is_empty() {
        let clear_if_announced = |node: Node| {
            if is_announcer(&node) {
                pooled.clear();
            }
        };
        for_each(env, client, clear_if_announced).await?;
    }
    found.extend(pooled);
    Ok(found)
}

async fn ingresses(env: &Env, client: &Client) -> Outcome<Vec<(String, Unserved)>> {
    let mut classes = Vec::<IngressClass>::new();
    let listed = for_each(env, client, |class: IngressClass| classes.push(class)).await;
    let classes = Vec::from_iter(&classes);

    let mut found = Vec::new();
    for_each(env, client, |ingress: Ingress| {
        let unserved = Unserved::of_ingress(&ingress, &classes);
        found.extend(unserved.map(|unserved| (title(&ingress), unserved)));
    })
    .await?;

    // The role `view` may not list classes, which matter only for an Ingress without an address.
    if !found.is_empty() {
        listed?;
    }
    Ok(found)
}
