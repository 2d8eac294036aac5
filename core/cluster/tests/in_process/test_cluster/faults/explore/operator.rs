//! A correct kube-rs operator, with switches that each plant one bug.

use futures::StreamExt;
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{ConfigMap, Secret, Service},
};
use kube::{
    Api, Client, CustomResource, Resource, ResourceExt,
    api::{ListParams, Patch, PatchParams},
    runtime::{
        Controller, WatchStreamExt,
        controller::Action,
        events::{self, EventType, Recorder},
        finalizer::{self, finalizer},
        reflector::{self, Store},
        watcher,
    },
};
use luthier::{env::Env, testing::secs};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    future::ready,
    sync::{Arc, Mutex, MutexGuard},
};

const FINALIZER: &str = "example.com/site";
const SITE_ID: &str = "example.com/site-id";

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Site", namespaced)]
#[kube(status = "SiteStatus")]
pub(super) struct SiteSpec {
    image: String,
    port: u16,
    tier: Tier,
    hosts: Vec<String>,
    banner: Option<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
enum Tier {
    Free,
    Paid,
}

#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct SiteStatus {
    observed_generation: i64,
}

impl Site {
    pub(super) fn is_current(&self) -> bool {
        self.status.as_ref().map(|s| s.observed_generation) == self.metadata.generation
    }
}

/// A mock of the services outside the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Cloud {
    buckets: Vec<String>,
    /// The image that each site is announced with.
    routes: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    None,
    /// Annotates its Service only in the reconcile that creates it, as restate-operator 2.8 does.
    AnnotatesOnlyAfterCreate,
    /// Asks its status, not the cloud, whether the bucket exists.
    TrustsStatus,
    RemovesFinalizerFirst,
    /// Cleans up only after the sites that this instance has seen alive.
    KeepsStateInMemory,
    /// Records a generation as done before the work, and then skips it.
    ReportsBeforeWork,
    /// Its role lacks `patch` on events, as that of controller-rs does.
    LacksRightToRepeatEvent,
    SwallowsError,
    NeverRetries,
    RetriesOnlyOnce,
    /// Takes a failed read of its password for an absent one.
    TakesErrorForAbsence,
    PanicsOnError,
    /// Repeats a create with a generated name, without looking whether it took effect.
    RetriesCreateBlindly,
    FailsIfAlreadyDeleted,
    /// Counts its backups in a cache, after a pause for the cache to catch up.
    TrustsCache,
    /// Has no finalizer, and cleans up when it sees the deletion.
    CleansUpOnEvent,
    /// Announces a site at each event, but not after a new list.
    IgnoresRelist,
    KeepsRemovedField,
    NeverPrunes,
    SetsPortOnlyAtCreation,
    /// Puts a field that may change into the Deployment's selector, which may not.
    ChangesImmutableField,
}

struct Context {
    env: Env,
    client: Client,
    cloud: Arc<Mutex<Cloud>>,
    bug: Bug,
    recorder: Recorder,
    maps: Store<ConfigMap>,
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    seen: BTreeSet<String>,
    failures: usize,
}

pub(super) async fn run(env: Env, client: Client, cloud: Arc<Mutex<Cloud>>, bug: Bug) {
    let (maps, writer) = reflector::store();
    let cx = Arc::new(Context {
        recorder: Recorder::new(client.clone(), "sites".into()),
        memory: Mutex::default(),
        env,
        client,
        cloud,
        bug,
        maps,
    });
    if bug == Bug::TrustsCache {
        let events = watcher(cx.api::<ConfigMap>(), Default::default()).default_backoff();
        let cache = events.reflect(writer).for_each(|_| ready(()));
        cx.env.spawn("cache", cache).detach();
        cx.maps.wait_until_ready().await.expect("the cache runs");
    }
    if matches!(bug, Bug::CleansUpOnEvent | Bug::IgnoresRelist) {
        cx.env.spawn("events", follow_events(cx.clone())).detach();
    }
    Controller::new(cx.api::<Site>(), Default::default())
        .run(reconcile, error_policy, cx)
        .for_each(|_| ready(()))
        .await;
}

async fn follow_events(cx: Arc<Context>) {
    let events = watcher(cx.api::<Site>(), Default::default()).default_backoff();
    let mut events = events.boxed();
    while let Some(event) = events.next().await {
        match (event, cx.bug) {
            (Ok(watcher::Event::Delete(site)), Bug::CleansUpOnEvent) => cx.release(&site),
            (Ok(watcher::Event::Apply(site)), Bug::IgnoresRelist)
                if site.metadata.deletion_timestamp.is_none() =>
            {
                cx.announce(&site);
            }
            _ => {}
        }
    }
}

async fn reconcile(
    site: Arc<Site>,
    cx: Arc<Context>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    if cx.bug == Bug::CleansUpOnEvent {
        return cx.apply(&site).await.map_err(finalizer::Error::ApplyFailed);
    }
    let action = finalizer(&cx.api(), FINALIZER, site, |event| async {
        match event {
            finalizer::Event::Apply(site) => cx.apply(&site).await,
            finalizer::Event::Cleanup(site) => cx.clean_up(&site).await,
        }
    })
    .await?;
    locked(&cx.memory).failures = 0;
    Ok(action)
}

fn error_policy(_: Arc<Site>, _: &finalizer::Error<kube::Error>, cx: Arc<Context>) -> Action {
    let mut memory = locked(&cx.memory);
    memory.failures += 1;
    match cx.bug {
        Bug::NeverRetries => Action::await_change(),
        Bug::RetriesOnlyOnce if memory.failures > 1 => Action::await_change(),
        _ => Action::requeue(secs(15)),
    }
}

impl Context {
    async fn apply(&self, site: &Site) -> kube::Result<Action> {
        locked(&self.memory).seen.insert(site.name_any());
        if self.bug == Bug::ReportsBeforeWork {
            if site.is_current() {
                return Ok(Action::await_change());
            }
            self.report(site).await?;
        }
        self.provision(site);
        self.keep_service(site).await?;
        self.keep_password(site).await?;
        self.keep_deployment(site).await?;
        self.keep_listing(site).await?;
        self.keep_maps(site).await?;
        self.report(site).await?;
        Ok(Action::await_change())
    }

    async fn clean_up(&self, site: &Site) -> kube::Result<Action> {
        let name = site.name_any();
        if self.bug == Bug::RemovesFinalizerFirst {
            let patch = json!({ "metadata": { "finalizers": null } });
            self.merge::<Site>(&name, patch).await?;
        }
        let event = events::Event {
            type_: EventType::Normal,
            reason: "Deleting".into(),
            note: None,
            action: "Delete".into(),
            secondary: None,
        };
        self.recorder.publish(&event, &site.object_ref(&())).await?;
        if self.bug != Bug::KeepsStateInMemory || locked(&self.memory).seen.contains(&name) {
            self.release(site);
        }

        let maps = self.api::<ConfigMap>();
        match maps.delete(&name, &Default::default()).await {
            Err(kube::Error::Api(status))
                if status.code == 404 && self.bug != Bug::FailsIfAlreadyDeleted => {}
            Err(error) if self.bug != Bug::SwallowsError => return Err(error),
            _ => {}
        }
        Ok(Action::await_change())
    }

    fn provision(&self, site: &Site) {
        if self.bug != Bug::IgnoresRelist {
            self.announce(site);
        }
        let mut cloud = locked(&self.cloud);
        let exists = match self.bug {
            Bug::TrustsStatus => site.status.is_some(),
            _ => cloud.buckets.contains(&site.name_any()),
        };
        if !exists {
            cloud.buckets.push(site.name_any());
        }
    }

    fn announce(&self, site: &Site) {
        let routes = &mut locked(&self.cloud).routes;
        routes.insert(site.name_any(), site.spec.image.clone());
    }

    fn release(&self, site: &Site) {
        let mut cloud = locked(&self.cloud);
        cloud.buckets.retain(|name| *name != site.name_any());
        cloud.routes.remove(&site.name_any());
    }

    async fn keep_service(&self, site: &Site) -> kube::Result<()> {
        let name = site.name_any();
        let found = self.api::<Service>().get_opt(&name).await;
        if self.bug == Bug::PanicsOnError {
            assert!(found.is_ok(), "cannot read the Service");
        }
        let found = found?;
        let port = found
            .as_ref()
            .map(|s| json!(s)["spec"]["ports"][0]["port"].clone());
        let is_outdated = port != Some(json!(site.spec.port));
        if found.is_none() || is_outdated && self.bug != Bug::SetsPortOnlyAtCreation {
            let spec = json!({ "ports": [{ "port": site.spec.port }] });
            self.write::<Service>(&name, json!({ "spec": spec }))
                .await?;
        }
        let is_annotated = found.is_some_and(|service| {
            self.bug == Bug::AnnotatesOnlyAfterCreate || service.annotations().contains_key(SITE_ID)
        });
        if !is_annotated {
            let patch = json!({ "metadata": { "annotations": { SITE_ID: name } } });
            self.merge::<Service>(&name, patch).await?;
        }
        Ok(())
    }

    async fn keep_password(&self, site: &Site) -> kube::Result<()> {
        let name = site.name_any();
        let found = match self.api::<Secret>().get_opt(&name).await {
            Err(_) if self.bug == Bug::TakesErrorForAbsence => None,
            other => other?,
        };
        if found.is_none() {
            let password = format!("drawn at {:?}", self.env.now());
            let secret = json!({ "stringData": { "password": password } });
            self.write::<Secret>(&name, secret).await?;
        }
        Ok(())
    }

    async fn keep_deployment(&self, site: &Site) -> kube::Result<()> {
        let name = site.name_any();
        let labels = json!({ "site": name, "tier": site.spec.tier });
        let selector = match self.bug {
            Bug::ChangesImmutableField => labels.clone(),
            _ => json!({ "site": name }),
        };
        let pod = json!({ "containers": [{ "name": "web", "image": site.spec.image }] });
        let template = json!({ "metadata": { "labels": labels }, "spec": pod });
        let spec = json!({ "selector": { "matchLabels": selector }, "template": template });
        self.write::<Deployment>(&name, json!({ "spec": spec }))
            .await
    }

    async fn keep_listing(&self, site: &Site) -> kube::Result<()> {
        let name = site.name_any();
        let mut listing = json!({ "data": { "name": name } });
        if let Some(banner) = &site.spec.banner {
            listing["data"]["banner"] = json!(banner);
            // A merge patch has another manager, whose fields no later apply removes.
            if self.bug == Bug::KeepsRemovedField {
                self.write::<ConfigMap>(&name, json!({})).await?;
                return self.merge::<ConfigMap>(&name, listing).await;
            }
        }
        self.write::<ConfigMap>(&name, listing).await
    }

    /// Keeps one ConfigMap for each host, and one backup with a generated name.
    async fn keep_maps(&self, site: &Site) -> kube::Result<()> {
        let name = site.name_any();
        let api = self.api::<ConfigMap>();
        let own = ListParams::default().labels(&format!("site={name}"));
        let found = api.list(&own).await?.into_iter().map(|map| map.name_any());
        let prefix = format!("{name}-backup-");
        let (backups, pages): (BTreeSet<_>, _) = found.partition(|name| name.starts_with(&prefix));

        let wanted = site.spec.hosts.iter().map(|host| format!("{name}.{host}"));
        let wanted: BTreeSet<_> = wanted.collect();
        let mut map = json!({ "metadata": { "labels": { "site": name } } });
        for page in wanted.difference(&pages) {
            self.write::<ConfigMap>(page, map.clone()).await?;
        }
        if self.bug != Bug::NeverPrunes {
            for page in pages.difference(&wanted) {
                api.delete(page, &Default::default()).await?;
            }
        }

        let has_backup = match self.bug {
            Bug::TrustsCache => {
                (self.maps.state().iter()).any(|m| m.name_any().starts_with(&prefix))
            }
            _ => !backups.is_empty(),
        };
        if has_backup {
            return Ok(());
        }
        map["metadata"]["generateName"] = json!(prefix);
        let backup: ConfigMap = serde_json::from_value(map).map_err(kube::Error::SerdeError)?;
        let mut created = api.create(&Default::default(), &backup).await;
        if created.is_err() && self.bug == Bug::RetriesCreateBlindly {
            created = api.create(&Default::default(), &backup).await;
        }
        if self.bug == Bug::TrustsCache {
            self.env.sleep(secs(1)).await;
        }
        created.map(drop)
    }

    async fn report(&self, site: &Site) -> kube::Result<()> {
        if !site.is_current() {
            let status = json!({ "status": { "observedGeneration": site.metadata.generation } });
            (self.api::<Site>())
                .patch_status(&site.name_any(), &Default::default(), &Patch::Merge(status))
                .await?;
        }
        Ok(())
    }

    async fn write<K: Child>(&self, name: &str, mut object: Value) -> kube::Result<()> {
        object["apiVersion"] = json!(K::api_version(&()));
        object["kind"] = json!(K::kind(&()));
        object["metadata"]["name"] = json!(name);
        let params = PatchParams::apply("sites").force();
        let api = self.api::<K>();
        api.patch(name, &params, &Patch::Apply(object)).await?;
        Ok(())
    }

    async fn merge<K: Child>(&self, name: &str, patch: Value) -> kube::Result<()> {
        let api = self.api::<K>();
        (api.patch(name, &Default::default(), &Patch::Merge(patch))).await?;
        Ok(())
    }

    fn api<K: Child>(&self) -> Api<K> {
        Api::default_namespaced(self.client.clone())
    }
}

trait Child:
    Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>
    + Clone
    + Debug
    + DeserializeOwned
{
}

impl<K> Child for K where
    K: Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
{
}

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}
