//! The scenario of every operator: create an `App`, change it, and perhaps delete it.

use super::bug::Bug;
use super::context::{App, Cloud, Context, app_resource};
use futures::future::BoxFuture;
use kube::api::{Api, Patch};
use luthier::operator::testing::{Builder, Explorer, Identity, Result, TestCluster};
use serde_json::{Value, json};

const API_VERSION: &str = "example.luthier.dev/v1";

/// An operator, and the objects with which it is tested.
#[derive(Clone, Copy)]
pub(super) struct Subject {
    pub(super) name: &'static str,
    pub(super) run: fn(Context) -> BoxFuture<'static, ()>,
    pub(super) bugs: &'static [Bug],
    /// The OpenAPI schema of the spec, in YAML's flow style.
    pub(super) schema: &'static str,
    /// The first spec, in YAML's flow style.
    pub(super) spec: &'static str,
    /// A JSON merge patch of the spec.
    pub(super) change: &'static str,
    /// The manifest of an object to which the spec refers.
    pub(super) referenced: Option<&'static str>,
    pub(super) processes: &'static [&'static str],
    pub(super) cluster: fn() -> Builder,
    pub(super) endings: &'static [Ending],
}

/// The last step of the scenario. A search compares end states, so each ending needs its own.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub(super) enum Ending {
    Changed,
    Deleted,
    Recreated,
}

impl Subject {
    pub(super) const fn new(
        name: &'static str,
        run: fn(Context) -> BoxFuture<'static, ()>,
    ) -> Self {
        Self {
            name,
            run,
            bugs: &[],
            schema: "{ type: object }",
            spec: "{}",
            change: "{}",
            referenced: None,
            processes: &["op"],
            cluster: || TestCluster::builder().api_only(),
            endings: &[Ending::Changed],
        }
    }

    /// Returns a search with the default settings.
    pub(super) fn explorer(self, bug: Option<Bug>, ending: Ending) -> Explorer {
        (self.cluster)().explore(async move |c| {
            let cloud = self.play(&c, bug, ending).await?;
            c.settle().await?;
            Ok(cloud.lock().unwrap().values().cloned().collect::<Vec<_>>())
        })
    }

    pub(super) async fn play(
        self,
        c: &TestCluster,
        bug: Option<Bug>,
        ending: Ending,
    ) -> Result<Cloud> {
        c.apply_yaml(&self.definition()).await?;
        if let Some(manifest) = self.referenced {
            c.apply_yaml(manifest).await?;
        }
        let cloud = Cloud::default();
        for &name in self.processes {
            let cloud = cloud.clone();
            c.process_with_env(name, Identity::admin(), move |env, client| {
                (self.run)(Context {
                    name,
                    env,
                    client,
                    cloud: cloud.clone(),
                    bug,
                })
            });
        }
        self.create(c).await?;

        let apps = Api::<App>::default_namespaced_with(c.client(), &app_resource());
        let change = Patch::Merge(json!({ "spec": self.change.parse::<Value>()? }));
        apps.patch("shop", &Default::default(), &change).await?;
        until_reconciled(c).await?;

        if ending >= Ending::Deleted {
            apps.delete("shop", &Default::default()).await?;
            c.until_gone_dynamic(API_VERSION, "App", "shop").await?;
        }
        if ending == Ending::Recreated {
            self.create(c).await?;
        }
        Ok(cloud)
    }

    async fn create(self, c: &TestCluster) -> Result {
        let spec = self.spec;
        let manifest = format!(
            "{{ apiVersion: {API_VERSION}, kind: App, metadata: {{ name: shop }}, spec: {spec} }}"
        );
        c.apply_yaml(&manifest).await?;
        until_reconciled(c).await
    }

    fn definition(self) -> String {
        include_str!("app.yaml").replace("SCHEMA", &self.schema.replace('\n', " "))
    }
}

async fn until_reconciled(c: &TestCluster) -> Result {
    let is_reconciled =
        |app: &Value| app["status"]["observedGeneration"] == app["metadata"]["generation"];
    c.until_dynamic(API_VERSION, "App", "shop", is_reconciled)
        .await
        .map(drop)
}
