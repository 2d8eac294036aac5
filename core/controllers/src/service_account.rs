//! The ServiceAccount `default` that every namespace has, and the tokens that Secrets hold.

mod legacy;
mod tokens;

pub(crate) use legacy::LegacyTokenCleaner;
pub(crate) use tokens::{AccountTokens, TOKEN_SECRETS};

use crate::{
    error::{Error, Result},
    root_certificate::{is_active, made},
    writer::Writer,
};
use async_trait::async_trait;
use k8s_openapi::{
    api::core::v1::{Namespace, ServiceAccount},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};

/// Makes it where it is missing.
#[derive(Debug)]
pub(crate) struct DefaultAccounts {
    pub(crate) namespaces: Objects<Namespace>,
    /// Only those named `default`.
    pub(crate) accounts: Objects<ServiceAccount>,
    pub(crate) writer: Writer,
}

#[async_trait]
impl ControlLoop for DefaultAccounts {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "serviceaccount-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.namespaces)
            .watch(&*self.accounts, |a: &ServiceAccount| {
                vec![ObjectKey::new("", a.namespace().unwrap_or_default())]
            });
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        let there = self
            .accounts
            .get(&ObjectKey::new(&key.name, "default"))
            .is_some();
        if there || !self.namespaces.get(key).is_some_and(|n| is_active(&n)) {
            return Ok(Next::Done);
        }
        let account = ServiceAccount {
            metadata: ObjectMeta {
                name: Some("default".into()),
                namespace: Some(key.name.clone()),
                ..Default::default()
            },
            ..Default::default()
        };
        made(self.writer.create(&account).await)
    }
}
