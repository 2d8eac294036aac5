//! The phase `restart`: SIGKILL on the full cluster, and a comparison of all objects.

use super::{
    client::Request,
    driver::{Driver, POLL_INTERVAL},
    latencies::Verb,
    object::List,
    plan::{Kind, Workload},
};
use crate::Outcome;
use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIGroupList, APIResourceList};
use serde::de::DeserializeOwned;
use std::{collections::BTreeMap, time::Duration};

/// The name of the Deployment that shows that controllers and scheduler work. The names of its
/// other objects start with it.
const CANARY: &str = "canary";
/// The resources that change without a fault.
const VOLATILE_RESOURCES: [&str; 2] = ["events", "leases"];
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
const PAGE_OBJECTS: usize = 2000;
/// The time that controllers get to finish their work, before each reading of all objects.
const MIN_QUIET_DURATION: Duration = Duration::from_secs(5);
const QUIET_DURATION_PER_POD: Duration = Duration::from_micros(200);

pub(super) struct Recovery {
    /// The time from the kill until the API serves a read.
    pub(super) api: Duration,
    /// The time from the kill until the pod of a new Deployment is bound.
    pub(super) controllers: Duration,
    /// The objects that were created, changed or deleted.
    pub(super) changed: Vec<String>,
}

/// The resource version of each object, by resource, namespace and name.
type Versions = BTreeMap<String, String>;

pub(super) async fn run(driver: &Driver) -> Outcome<Recovery> {
    let env = &driver.env;
    let pods = u32::try_from(driver.running_pods())?;
    let quiet = MIN_QUIET_DURATION + QUIET_DURATION_PER_POD * pods;
    driver.observed.lock().is_node_status_paused = true;
    env.sleep(quiet).await;
    let before = read_versions(driver).await?;

    let killed = env.now();
    driver.system.borrow_mut().kill_and_restart()?;
    driver.until_readable("/api/v1/namespaces/default").await;
    let api = env.now() - killed;

    let canary = Workload {
        kind: Kind::Deployment,
        namespace: "default".into(),
        name: CANARY.into(),
        replicas: 1,
        scaled_replicas: 1,
        has_service: false,
        is_rolled: false,
    };
    driver.create(&canary).await?;
    until_canary_is_bound(driver).await?;
    let controllers = env.now() - killed;

    driver.until(|seen| seen.is_settled(CANARY, 1)).await;
    let delete = Request::new(Verb::Delete, "deployments", canary.path());
    driver.admin.call(delete).await?;
    env.sleep(quiet).await;
    let after = read_versions(driver).await?;
    driver.observed.lock().is_node_status_paused = false;
    driver.until_settled(Vec::new()).await;

    Ok(Recovery {
        api,
        controllers,
        changed: differences(before, after),
    })
}

/// Polls, because the watches of the driver and its nodes may not have reconnected yet.
async fn until_canary_is_bound(driver: &Driver) -> Outcome {
    loop {
        let list: List = get(driver, "/api/v1/namespaces/default/pods").await?;
        let mut pods = list.items.iter().flatten();
        if pods.any(|pod| !pod.spec.node_name.is_empty()) {
            return Ok(());
        }
        driver.env.sleep(POLL_INTERVAL).await;
    }
}

async fn read_versions(driver: &Driver) -> Outcome<Versions> {
    let mut versions = Versions::new();
    for collection in stored_collections(driver).await? {
        let mut token = String::new();
        loop {
            let path = format!("{collection}?limit={PAGE_OBJECTS}&continue={token}");
            let request = Request::new(Verb::List, "metadata", path).accepting(METADATA_LIST);
            // The response to a compacted token has another, which continues at the latest version.
            let request = request.tolerating(&[StatusCode::GONE]);
            let response = driver.admin.call(request).await?;
            let page: List = response.decode()?;
            if response.code == StatusCode::GONE && page.metadata.continue_token.is_empty() {
                return Err(format!("the list of {collection} expired and cannot continue").into());
            }

            let objects = page
                .items
                .into_iter()
                .flatten()
                .map(|object| object.metadata);
            for object in objects.filter(|object| !object.name.starts_with(CANARY)) {
                let key = format!("{collection} {}/{}", object.namespace, object.name);
                versions.insert(key, object.resource_version);
            }
            token = page.metadata.continue_token;
            if token.is_empty() {
                break;
            }
        }
    }
    Ok(versions)
}

/// Returns the path of each resource that discovery lists, except volatile and computed ones.
async fn stored_collections(driver: &Driver) -> Outcome<Vec<String>> {
    let groups: APIGroupList = get(driver, "/apis").await?;
    let preferred = groups
        .groups
        .into_iter()
        .filter_map(|group| group.preferred_version);
    let apis = preferred.map(|version| format!("/apis/{}", version.group_version));

    let mut collections = Vec::new();
    for api in apis.chain(["/api/v1".to_owned()]) {
        let list: APIResourceList = get(driver, &api).await?;
        for resource in list.resources {
            let is_stored = resource.verbs.iter().any(|verb| verb == "watch");
            if is_stored && !VOLATILE_RESOURCES.contains(&resource.name.as_str()) {
                collections.push(format!("{api}/{}", resource.name));
            }
        }
    }
    Ok(collections)
}

async fn get<T: DeserializeOwned>(driver: &Driver, path: &str) -> Outcome<T> {
    let request = Request::new(Verb::Get, "other", path);
    driver.admin.call(request).await?.decode()
}

fn differences(mut before: Versions, after: Versions) -> Vec<String> {
    let mut changed = Vec::new();
    for (key, version) in after {
        match before.remove(&key) {
            None => changed.push(format!("created {key}")),
            Some(former) if former != version => changed.push(format!("updated {key}")),
            Some(_) => {}
        }
    }
    changed.extend(before.into_keys().map(|key| format!("deleted {key}")));
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn created_updated_and_deleted_objects_count_as_changed() {
        let versions = |all: [(&str, &str); 3]| all.map(|(k, v)| (k.into(), v.into())).into();
        let before = versions([("a", "1"), ("b", "2"), ("c", "3")]);
        let after = versions([("a", "1"), ("b", "4"), ("d", "5")]);
        assert_eq!(
            differences(before, after),
            ["updated b", "created d", "deleted c"]
        );
    }
}
