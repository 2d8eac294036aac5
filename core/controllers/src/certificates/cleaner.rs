//! The deletion of old CertificateSigningRequests.
//!
//! Source: `pkg/controller/certificates/cleaner/cleaner.go`.

use super::{has_condition, is_issued};
use crate::{
    error::{Error, Result},
    server_clocks::ServerClocks,
    time::{add_seconds, now},
    writer::{DeleteOptions, Writer},
};
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_env::Env;
use luthier_kube::{KubeSources, ObjectKey, Objects};
use luthier_macros::async_impl;

/// The controller that deletes CSRs some time after they were decided, or if they stay pending.
#[derive(Debug)]
pub(crate) struct CsrCleaner {
    pub(crate) requests: Objects<CertificateSigningRequest>,
    pub(crate) clocks: ServerClocks,
    pub(crate) writer: Writer,
}

const HOUR_SECONDS: i64 = 3600;

/// Returns when a request is deleted: an hour after it was issued, denied or failed, and otherwise
/// a day after its creation.
fn expires(r: &CertificateSigningRequest) -> Option<Timestamp> {
    let created = r.metadata.creation_timestamp.as_ref()?.0;
    let decided = is_issued(r) || has_condition(r, "Denied") || has_condition(r, "Failed");
    let conditions = r
        .status
        .as_ref()
        .and_then(|s| s.conditions.as_ref())
        .into_iter()
        .flatten();
    let last = conditions
        .filter_map(|c| c.last_update_time.as_ref().map(|t| t.0))
        .max();
    Some(if decided {
        add_seconds(last.unwrap_or(created), HOUR_SECONDS)
    } else {
        add_seconds(created, 24 * HOUR_SECONDS)
    })
}

/// The state of a request with respect to its expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Validity {
    Valid,
    /// It has expired by the time in use, but perhaps not on all clocks. Decisions about it wait.
    InDoubt,
    /// It is deleted or due for deletion. A finalizer, or a cleaner that does not run, can keep it
    /// for any time.
    Lapsed,
}

impl Validity {
    pub(super) fn of(
        request: &CertificateSigningRequest,
        env: &Env,
        clocks: &ServerClocks,
    ) -> Self {
        let has_expired = |time| expires(request).is_some_and(|at| at <= time);
        if request.metadata.deletion_timestamp.is_some() || has_expired(clocks.read().earliest) {
            Self::Lapsed
        } else if has_expired(now(env)) {
            Self::InDoubt
        } else {
            Self::Valid
        }
    }
}

#[async_impl]
impl ControlLoop for CsrCleaner {
    type Key = ObjectKey;
    type Error = Error;

    fn name(&self) -> &'static str {
        "certificatesigningrequest-cleaner-controller"
    }

    fn sources(&self, s: &mut Sources<ObjectKey>) {
        s.objects(&self.requests);
    }

    async fn reconcile(&self, _: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(request) = self.requests.get(key) else {
            return Ok(Next::Done);
        };
        let Some(expiry) = expires(&request) else {
            return Ok(Next::Done);
        };
        if let Some(wait) = self.clocks.read().until(expiry) {
            return Ok(Next::After(wait));
        }
        self.writer
            .delete(&*request, DeleteOptions::because("it has expired"))
            .await?;
        Ok(Next::Done)
    }
}
