//! The sections on the Ingresses and load balancers that nothing serves, or is known to serve.

use super::{
    objects::{for_each, may_list, title},
    screen::Section,
};
use crate::Outcome;
use k8s_openapi::api::{
    core::v1::{Node, Service},
    networking::v1::{Ingress, IngressClass},
};
use kube::Client;
use luthier_env::Env;
use luthier_kube::rules::diagnosis::{Severity, Unserved, has_pool_address, is_announcer};

/// Returns the sections that have findings, with their titles.
pub(super) async fn sections(env: &Env, client: &Client) -> Vec<(&'static str, Outcome<Section>)> {
    let found = match findings(env, client).await {
        Ok(found) => found,
        Err(why) => return vec![("Unserved", Err(why))],
    };

    let mut sections = Vec::new();
    for (title, severity, predicate) in [
        (
            "Unserved",
            Severity::Warning,
            "no address that is known to work",
        ),
        (
            "Unconfirmed",
            Severity::Note,
            "no sure sign of a controller",
        ),
    ] {
        let own = found.iter().filter(|(_, one)| one.severity == severity);
        let details = Vec::from_iter(own.map(|(name, one)| format!("{name}: {}", one.message)));
        let summary = match details.len() {
            0 => continue,
            1 => format!("1 object has {predicate}"),
            count => format!("{count} objects have {predicate}"),
        };
        sections.push((title, Ok(Section { summary, details })));
    }
    sections
}

/// Returns the findings that are due, on the objects that the user may list.
async fn findings(env: &Env, client: &Client) -> Outcome<Vec<(String, Unserved)>> {
    // An Ingress controller takes its address from a load balancer, so those come first.
    let mut found = Vec::new();
    if may_list::<Service>(env, client).await? {
        found.extend(load_balancers(env, client).await?);
    }
    if may_list::<Ingress>(env, client).await? && may_list::<IngressClass>(env, client).await? {
        found.extend(ingresses(env, client).await?);
    }

    let now = luthier_kube::time(env.wall()).0;
    found.retain(|(_, unserved)| unserved.due <= now);
    Ok(found)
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
