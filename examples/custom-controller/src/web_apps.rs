//! The controller as a Luthier control loop.

use crate::{WebApp, serve};
use async_trait::async_trait;
use k8s_openapi::api::apps::v1::Deployment;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{Informers, KubeSources, ObjectKey, Objects};

/// A control loop that reconciles each `WebApp` when it or its Deployment changes.
#[derive(Debug)]
pub struct WebApps {
    informers: Informers,
    apps: Objects<WebApp>,
    deployments: Objects<Deployment>,
}

impl WebApps {
    /// Creates the loop. It reads from `informers`, which other loops may share, and writes with
    /// their client.
    pub fn new(informers: &Informers) -> Self {
        Self {
            apps: informers.all(),
            deployments: informers.all(),
            informers: informers.clone(),
        }
    }
}

#[async_trait]
impl ControlLoop for WebApps {
    type Key = ObjectKey;
    type Error = kube::Error;

    fn name(&self) -> &'static str {
        "webapps"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.apps).owned::<WebApp, _>(&self.deployments);
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next, kube::Error> {
        if let Some(app) = self.apps.get(key) {
            serve(self.informers.client(), &app).await?;
        }
        Ok(Next::Done)
    }
}
