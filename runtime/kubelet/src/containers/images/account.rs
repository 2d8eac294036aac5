//! A pod's service account, as credential providers use it.
//!
//! Source: `pkg/credentialprovider/plugin/plugin.go`.

use crate::{
    agent::{api::ApiServer, fetch},
    spec::environment::namespace,
};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Pod, ServiceAccount, ServiceAccountTokenProjection};
use kube::Api;
use luthier_containers::credentials::{Account, AccountError, AccountInfo, AccountToken};
use serde_json::json;

pub(super) struct PodAccount<'a> {
    server: ApiServer<'a>,
    pod: &'a Pod,
    name: &'a str,
}

impl<'a> PodAccount<'a> {
    /// Returns `None` for a pod without a service account, such as a static pod.
    pub(super) fn of(server: ApiServer<'a>, pod: &'a Pod) -> Option<Self> {
        let name = pod.spec.as_ref()?.service_account_name.as_deref()?;
        (!name.is_empty()).then_some(Self { server, pod, name })
    }
}

#[async_trait]
impl Account for PodAccount<'_> {
    fn requester_id(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }

    async fn get(&self) -> Result<AccountInfo, AccountError> {
        let client = self.server.client.clone();
        let accounts = Api::<ServiceAccount>::namespaced(client, namespace(self.pod));
        let meta = self.server.call(accounts.get(self.name)).await?.metadata;
        let id = json!([meta.namespace, meta.name, meta.uid]).to_string();
        Ok(AccountInfo::new(id, meta.annotations.unwrap_or_default()))
    }

    async fn token(&self, audience: &str) -> Result<AccountToken, AccountError> {
        let wanted = ServiceAccountTokenProjection {
            audience: Some(audience.to_owned()),
            ..Default::default()
        };
        let token = fetch::request_token(self.server, self.pod, &wanted).await?;
        Ok(AccountToken::new(token.text, token.renew))
    }
}
