//! The ServiceAccount controllers: the `default` account of each namespace, and token Secrets.
//!
//! Source: `pkg/controller/serviceaccount/serviceaccounts_controller.go`.

mod legacy;
mod tokens;

pub(crate) use legacy::LegacyTokenCleaner;
pub(crate) use tokens::{TOKEN_SECRETS, TokensController};

use crate::{
    error::{Error, Result},
    root_ca_publisher::{ignore_create_race, is_active},
    writer::Writer,
};
use k8s_openapi::{
    api::core::v1::{Namespace, ServiceAccount},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};
use luthier_macros::async_impl;

/// The controller that creates the `default` ServiceAccount in each namespace that lacks it.
#[derive(Debug)]
pub(crate) struct ServiceAccountController {
    pub(crate) namespaces: Objects<Namespace>,
    /// The ServiceAccounts named `default`.
    pub(crate) accounts: Objects<ServiceAccount>,
    pub(crate) writer: Writer,
}

#[async_impl]
impl ControlLoop for ServiceAccountController {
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
        let exists = self
            .accounts
            .get(&ObjectKey::new(&key.name, "default"))
            .is_some();
        if exists || !self.namespaces.get(key).is_some_and(|n| is_active(&n)) {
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
        ignore_create_race(
            self.writer
                .create(&account, "the namespace lacks its default account")
                .await,
        )
    }
}
