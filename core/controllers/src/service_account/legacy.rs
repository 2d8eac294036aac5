//! The cleanup of the token Secrets that Kubernetes before 1.24 generated for every account.
//!
//! One that has not been used for a year is labelled invalid, and deleted a year after that. The
//! dates of use come from kube-apiserver. Against a server that does not record them, as Luthier's
//! does not, nothing is touched.
//!
//! Source: `pkg/controller/serviceaccount/legacy_serviceaccount_token_cleaner.go`.

use super::tokens::{account_name, has_requested_token, is_for, lists};
use crate::{
    error::{Error, Result},
    finalizers::ignore_obsolete,
    live,
    server_clocks::{RECHECK_INTERVAL, ServerClocks},
    time::add_seconds,
    writer::{DeleteOptions, Writer},
};
use jiff::{Timestamp, civil::Date, tz::Offset};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, ServiceAccount};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{KubeSources, ObjectKey, Objects};
use luthier_macros::async_impl;
use std::time::Duration;

const TRACKING: &str = "kube-apiserver-legacy-service-account-token-tracking";
const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
const CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const UNUSED_SECONDS: i64 = 365 * 24 * 3600;

#[derive(Debug)]
pub(crate) struct LegacyTokenCleaner {
    pub(crate) secrets: Objects<Secret>,
    pub(crate) clocks: ServerClocks,
    pub(crate) writer: Writer,
}

fn date(at: Timestamp) -> Date {
    Offset::UTC.to_datetime(at).date()
}

fn is_before(text: &str, limit: Timestamp) -> bool {
    text.parse::<Date>().is_ok_and(|day| day < date(limit))
}

/// Returns whether a token was neither created nor used since `limit`. The use of a token from a
/// TokenRequest is not recorded, so such a token never counts as unused.
fn is_unused(secret: &Secret, limit: Timestamp) -> bool {
    secret.metadata.deletion_timestamp.is_none()
        && !has_requested_token(secret)
        && secret.creation_timestamp().is_some_and(|at| at.0 < limit)
        && (secret.labels().get(LAST_USED)).is_none_or(|day| is_before(day, limit))
}

#[async_impl]
impl ControlLoop for LegacyTokenCleaner {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "legacy-serviceaccount-token-cleaner-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.secrets);
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(secret) = self.secrets.get(key) else {
            return Ok(Next::Done);
        };
        let Some(clocks) = self.clocks.read_known() else {
            return Ok(Next::After(RECHECK_INTERVAL));
        };
        let limit = add_seconds(clocks.earliest, -UNUSED_SECONDS);
        if is_unused(&secret, limit) && self.is_abandoned(key, &secret, limit).await? {
            let since = secret.labels().get(INVALID_SINCE);
            match since.filter(|day| day.parse::<Date>().is_ok()) {
                None => self.invalidate(&secret, clocks.latest).await?,
                Some(day) if is_before(day, limit) => {
                    self.writer
                        .delete_unchanged(
                            &*secret,
                            DeleteOptions::because("it has stayed unused since it was invalidated"),
                        )
                        .await?;
                }
                Some(_) => {}
            }
        }
        Ok(Next::After(CHECK_INTERVAL))
    }
}

impl LegacyTokenCleaner {
    /// Returns whether uses have been recorded since `limit`, the Secret was generated for its
    /// account, and no pod names it.
    async fn is_abandoned(
        &self,
        key: &ObjectKey,
        secret: &Secret,
        limit: Timestamp,
    ) -> Result<bool> {
        let tracking = self
            .writer
            .get::<ConfigMap>(Some("kube-system"), TRACKING)
            .await?;
        let since = tracking.and_then(|map| map.data?.remove("since"));
        if !since.is_some_and(|day| is_before(&day, limit)) {
            return Ok(false);
        }
        let namespace = Some(&*key.namespace);
        let account = self
            .writer
            .get::<ServiceAccount>(namespace, account_name(secret))
            .await?;
        if !account.is_some_and(|a| is_for(secret, a.metadata.uid.as_ref()) && lists(&a, &key.name))
        {
            return Ok(false);
        }
        // Any string in the spec counts, which covers every field that can name a Secret.
        let quoted = format!("\"{}\"", key.name);
        let names_it =
            |pod: &Pod| serde_json::to_string(&pod.spec).is_ok_and(|spec| spec.contains(&quoted));
        Ok(live::list(self.writer.manager(), namespace, names_it)
            .await?
            .is_empty())
    }

    async fn invalidate(&self, secret: &Secret, now: Timestamp) -> Result<()> {
        let written = self.writer.update(secret, "the token is unused", |s| {
            s.labels_mut()
                .insert(INVALID_SINCE.into(), date(now).to_string());
            s.resource_version() == secret.resource_version()
        });
        ignore_obsolete(written.await)
    }
}
