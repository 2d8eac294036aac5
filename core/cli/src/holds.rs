//! The CSI volumes and snapshots that a server which may be a copy holds for its original.

use crate::{Outcome, health::ask};
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, GroupVersionKind, ListParams},
};
use luthier_apimachinery::inherited::{Hold, LABEL, SNAPSHOT_APIS};
use luthier_env::Env;
use std::collections::BTreeMap;

const PAGE_OBJECTS: u32 = 500;

/// The objects of one resource that have the same hold.
#[derive(Debug)]
pub(crate) struct Held {
    plural: &'static str,
    hold: Hold,
    count: usize,
    example: String,
}

impl Held {
    pub(crate) fn describe(&self) -> String {
        let Self {
            plural,
            count,
            example,
            ..
        } = self;
        let effect = match self.hold {
            Hold::Deletion => "used but not deleted",
            Hold::Everything => "neither used nor deleted",
        };
        format!("{plural}: {count} {effect}, such as {example}")
    }

    /// Returns the command that ends the hold.
    pub(crate) fn command(&self) -> String {
        format!("kubectl label {} --all -A {LABEL}-", self.plural)
    }
}

/// Returns the holds on the objects that the user may list.
pub(crate) async fn read(env: &Env, client: &Client) -> Outcome<Vec<Held>> {
    let mut resources = vec![
        ("", "v1", "persistentvolumes"),
        ("", "v1", "persistentvolumeclaims"),
    ];
    let served = ask(env, client.list_api_groups()).await?.groups;
    for api in SNAPSHOT_APIS {
        let group = served.iter().find(|group| group.name == api.group);
        if let Some(preferred) = group.and_then(|group| group.preferred_version.as_ref()) {
            let plurals = [api.requests, api.contents];
            resources.extend(plurals.map(|plural| (api.group, &*preferred.version, plural)));
        }
    }

    let mut found = Vec::new();
    for (group, version, plural) in resources {
        let kind = GroupVersionKind::gvk(group, version, "");
        let api = Api::all_with(
            client.clone(),
            &ApiResource::from_gvk_with_plural(&kind, plural),
        );
        found.extend(of_resource(env, &api, plural).await?);
    }
    Ok(found)
}

async fn of_resource(
    env: &Env,
    api: &Api<DynamicObject>,
    plural: &'static str,
) -> Outcome<Vec<Held>> {
    let mut found = BTreeMap::new();
    let mut params = ListParams::default().labels(LABEL).limit(PAGE_OBJECTS);
    loop {
        let list = async {
            match api.list_metadata(&params).await {
                Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
                listed => listed.map(Some),
            }
        };
        let Some(page) = ask(env, list).await? else {
            break;
        };

        for object in page.items.into_iter().map(|object| object.metadata) {
            let hold = object.labels.as_ref().and_then(|labels| labels.get(LABEL));
            let hold = hold.map_or(Hold::Everything, |value| Hold::of(value));
            let names = Vec::from_iter(object.namespace.into_iter().chain(object.name));
            let first = Held {
                plural,
                hold,
                count: 0,
                example: names.join("/"),
            };
            found.entry(hold).or_insert(first).count += 1;
        }
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            break;
        }
    }
    Ok(found.into_values().collect())
}
