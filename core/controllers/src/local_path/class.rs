//! The `local-path` StorageClass, which is created once per cluster.

use super::{CONTROLLER_NAME, PROVISIONER};
use crate::{
    error::{Error, Result},
    volumes::{DEFAULT_CLASS, is_default},
    writer::{Kind, Writer},
};
use k8s_openapi::api::{core::v1::ConfigMap, storage::v1::StorageClass};
use kube::api::ObjectMeta;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::Objects;
use luthier_macros::async_impl;

const CLASS_NAME: &str = "local-path";
/// A ConfigMap in kube-system records that the class was created, so that it stays deleted if a
/// user deletes it.
const MARKER_NAME: &str = "local-path-installed";

#[derive(Debug)]
pub(crate) struct StorageClassInstaller {
    pub(crate) classes: Objects<StorageClass>,
    pub(crate) writer: Writer,
}

#[async_impl]
impl ControlLoop for StorageClassInstaller {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        CONTROLLER_NAME
    }

    fn sources(&self, sources: &mut Sources<()>) {
        sources.once(());
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next> {
        let marker = self
            .writer
            .get::<ConfigMap>(Some("kube-system"), MARKER_NAME);
        if marker.await?.is_some() {
            return Ok(Next::Done);
        }
        self.classes.ready().await;
        // The newest default wins, so a second one would displace the user's.
        let default = !self.classes.list().iter().any(|class| is_default(class));
        let class = StorageClass {
            metadata: ObjectMeta {
                name: Some(CLASS_NAME.into()),
                annotations: default.then(|| [(DEFAULT_CLASS.into(), "true".into())].into()),
                ..Default::default()
            },
            provisioner: PROVISIONER.into(),
            reclaim_policy: Some("Delete".into()),
            volume_binding_mode: Some("WaitForFirstConsumer".into()),
            ..Default::default()
        };
        self.create(&class).await?;
        let note = "Delete this ConfigMap and restart the server to get the StorageClass again.";
        let marker = ConfigMap {
            metadata: ObjectMeta {
                name: Some(MARKER_NAME.into()),
                namespace: Some("kube-system".into()),
                ..Default::default()
            },
            data: Some([("note".into(), note.into())].into()),
            ..Default::default()
        };
        self.create(&marker).await?;
        Ok(Next::Done)
    }
}

impl StorageClassInstaller {
    async fn create(&self, object: &impl Kind) -> Result<()> {
        match self
            .writer
            .create_returning_version(object, "the default StorageClass is being installed")
            .await
        {
            Err(error) if !error.has_code(409) => Err(error),
            _ => Ok(()),
        }
    }
}
