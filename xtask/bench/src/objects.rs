//! Objects that the benchmarks create, and a watch that waits for their pods.

use crate::Outcome;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use k8s_openapi::api::{apps::v1::Deployment, core::v1::Pod};
use kube::{Api, Client, ResourceExt, runtime::watcher};
use luthier::env::Env;
use serde_json::json;
use std::{collections::BTreeMap, time::Duration};

/// The timeout of any single step, far above its expected duration.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn deployment(name: &str, replicas: usize, container: &serde_json::Value) -> Deployment {
    let labels = json!({ "app": name });
    let pod = json!({ "containers": [container], "terminationGracePeriodSeconds": 1 });
    let spec = json!({ "replicas": replicas, "selector": { "matchLabels": labels },
        "template": { "metadata": { "labels": labels }, "spec": pod } });
    serde_json::from_value(json!({ "metadata": { "name": name }, "spec": spec }))
        .expect("the Deployment should decode")
}

fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|s| s.conditions.as_ref());
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|c| c.type_ == "Ready" && c.status == "True")
}

/// A watch of the pods with one value of the label `app`.
pub(crate) struct Pods {
    env: Env,
    events: BoxStream<'static, watcher::Result<watcher::Event<Pod>>>,
    /// The readiness of each pod, by name.
    readiness: BTreeMap<String, bool>,
}

impl Pods {
    /// Starts the watch, and returns once it is established.
    pub(crate) async fn watch(env: &Env, client: &Client, app: &str) -> Outcome<Self> {
        let pods = Api::<Pod>::default_namespaced(client.clone());
        let config = watcher::Config::default().labels(&format!("app={app}"));
        let events = watcher(pods, config).boxed();
        let readiness = BTreeMap::new();
        let env = env.clone();
        let mut new = Self {
            env,
            events,
            readiness,
        };
        while !matches!(new.next().await?, watcher::Event::InitDone) {}
        Ok(new)
    }

    async fn next(&mut self) -> Outcome<watcher::Event<Pod>> {
        let event = self
            .env
            .timeout(STEP_TIMEOUT, self.events.try_next())
            .await??;
        let event = event.ok_or("the watch ended")?;
        match &event {
            watcher::Event::InitApply(pod) | watcher::Event::Apply(pod) => {
                self.readiness.insert(pod.name_any(), is_ready(pod));
            }
            watcher::Event::Delete(pod) => {
                self.readiness.remove(&pod.name_any());
            }
            watcher::Event::Init => self.readiness.clear(),
            watcher::Event::InitDone => {}
        }
        Ok(event)
    }

    /// Waits until exactly `count` pods exist and all are Ready.
    pub(crate) async fn ready(&mut self, count: usize) -> Outcome {
        while self.readiness.len() != count || self.readiness.values().any(|ready| !ready) {
            self.next().await?;
        }
        Ok(())
    }
}
