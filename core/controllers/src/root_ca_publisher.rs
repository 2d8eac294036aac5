//! The root CA publisher: keeps the `kube-root-ca.crt` ConfigMap, with which pods verify the API
//! server, in every namespace.
//!
//! Source: `pkg/controller/certificates/rootcacertpublisher/publisher.go`.

use crate::{
    error::{Error, Result},
    writer::Writer,
};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Namespace},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};
use luthier_macros::async_impl;

/// The name of the ConfigMap.
pub(crate) const NAME: &str = "kube-root-ca.crt";
const DESCRIPTION: (&str, &str) = (
    "kubernetes.io/description",
    "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints such as the \
     internal service IP or kubernetes.default.svc. No other usage is guaranteed across distributions of Kubernetes clusters.",
);

/// The controller that creates the ConfigMap where it is missing and reverts changes to it.
#[derive(Debug)]
pub(crate) struct RootCaPublisher {
    pub(crate) namespaces: Objects<Namespace>,
    /// The ConfigMaps named [`NAME`].
    pub(crate) maps: Objects<ConfigMap>,
    /// The CA certificate in PEM format.
    pub(crate) certificate: String,
    pub(crate) writer: Writer,
}

#[async_impl]
impl ControlLoop for RootCaPublisher {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "root-ca-certificate-publisher-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.namespaces)
            .watch(&*self.maps, |m: &ConfigMap| {
                vec![ObjectKey::new("", m.namespace().unwrap_or_default())]
            });
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        if !self.namespaces.get(key).is_some_and(|n| is_active(&n)) {
            return Ok(Next::Done);
        }
        let data = [("ca.crt".to_owned(), self.certificate.clone())].into();
        let Some(map) = self.maps.get(&ObjectKey::new(&key.name, NAME)) else {
            let map = ConfigMap {
                metadata: ObjectMeta {
                    name: Some(NAME.into()),
                    namespace: Some(key.name.clone()),
                    annotations: Some(
                        [(DESCRIPTION.0.to_owned(), DESCRIPTION.1.to_owned())].into(),
                    ),
                    ..Default::default()
                },
                data: Some(data),
                ..Default::default()
            };
            return ignore_create_race(
                self.writer
                    .create(&map, "the namespace lacks the CA bundle")
                    .await,
            );
        };
        if map.data.as_ref() != Some(&data) || !map.annotations().contains_key(DESCRIPTION.0) {
            self.writer
                .update(&*map, "it differs from the CA bundle", |m| {
                    m.data = Some(data.clone());
                    m.annotations_mut()
                        .insert(DESCRIPTION.0.into(), DESCRIPTION.1.into());
                    true
                })
                .await?;
        }
        Ok(Next::Done)
    }
}

/// Returns whether a namespace accepts new objects, that is, it is not terminating.
pub(crate) fn is_active(namespace: &Namespace) -> bool {
    let phase = namespace.status.as_ref().and_then(|s| s.phase.as_deref());
    namespace.metadata.deletion_timestamp.is_none() && phase != Some("Terminating")
}

/// Treats a create as successful if the object exists or its namespace is terminating or gone.
pub(crate) fn ignore_create_race<K>(result: Result<K>) -> Result<Next> {
    match result {
        Ok(_) => Ok(Next::Done),
        Err(e) if e.has_code(409) || e.has_code(404) || e.is_namespace_terminating() => {
            Ok(Next::Done)
        }
        Err(e) => Err(e),
    }
}
