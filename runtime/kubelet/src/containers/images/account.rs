//! A pod's service account, as credential providers use it.
//!
//! Source: `pkg/credentialprovider/plugin/plugin.go`.

use crate::{
    agent::{api::ApiServer, fetch},
    settings::credentials::PodAccount,
    spec::{api_objects::Token, environment::namespace},
};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Pod, ServiceAccount, ServiceAccountTokenProjection};
use kube::Api;
use std::error::Error;

pub(super) struct Account<'a> {
    server: ApiServer<'a>,
    pod: &'a Pod,
    name: &'a str,
}

impl<'a> Account<'a> {
    /// Returns `None` for a pod without a service account, such as a static pod.
    pub(super) fn of(server: ApiServer<'a>, pod: &'a Pod) -> Option<Self> {
        let name = pod.spec.as_ref()?.service_account_name.as_deref()?;
        (!name.is_empty()).then_some(Self { server, pod, name })
    }
}

#[async_trait]
impl PodAccount for Account<'_> {
    fn pod_uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }

    async fn get(&self) -> kube::Result<ServiceAccount> {
        let client = self.server.client.clone();
        let accounts = Api::<ServiceAccount>::namespaced(client, namespace(self.pod));
        self.server.call(accounts.get(self.name)).await
    }

    async fn token(&self, audience: &str) -> Result<Token, Box<dyn Error + Send + Sync>> {
        let wanted = ServiceAccountTokenProjection {
            audience: Some(audience.to_owned()),
            ..Default::default()
        };
        Ok(fetch::request_token(self.server, self.pod, &wanted).await?)
    }
}
