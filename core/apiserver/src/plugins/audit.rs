//! Audit: a log of requests, as Events of `audit.k8s.io/v1`. `docs/features/audit.md` describes it.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/filters/audit.go`.

mod log;
mod policy;
mod record;

pub use log::AuditLog;
pub(crate) use policy::Policy;
pub(crate) use record::Record;

use crate::{
    extend::Extensions,
    request::{Identity, Info},
};
use http::{HeaderMap, Uri};
use log::Sink;
use luthier_env::{Env, Rng, lock};
use std::{
    fmt, io,
    net::IpAddr,
    sync::{Arc, Mutex},
};

/// The length of an Audit-ID that a client may choose.
const MAX_ID_BYTES: usize = 256;

/// The policy and the log of one server.
pub(crate) struct Auditor {
    policy: Policy,
    sink: Arc<Sink>,
    ids: Mutex<Rng>,
}

/// The parts of a request that only its audit events use.
#[derive(Clone, Copy)]
pub(crate) struct Origin<'a> {
    pub(crate) id: &'a str,
    pub(crate) uri: &'a Uri,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) peer: Option<IpAddr>,
}

impl Auditor {
    /// Opens the log, and adds the task that writes it.
    pub(crate) fn install(
        env: &Env,
        extensions: &mut Extensions,
        policy: Policy,
        log: AuditLog,
    ) -> io::Result<Arc<Self>> {
        let sink = Arc::new(Sink::open(env, log)?);
        let writer = sink.clone();
        extensions.add_task(move |_| writer.run());
        Ok(Arc::new(Self {
            policy,
            sink,
            ids: Mutex::new(env.fresh_rng("apiserver/audit")),
        }))
    }

    /// Returns the Audit-ID that the client sent, or a new one.
    pub(crate) fn id(&self, headers: &HeaderMap) -> String {
        match headers.get("audit-id").and_then(|id| id.to_str().ok()) {
            Some(id) if (1..=MAX_ID_BYTES).contains(&id.len()) => id.to_owned(),
            _ => lock(&self.ids).uuid(),
        }
    }

    /// Starts the record of a request, unless the policy omits it. `user` is `None` if authentication
    /// failed.
    pub(crate) fn begin(
        &self,
        origin: Origin<'_>,
        user: Option<&Identity>,
        info: &Info,
    ) -> Option<Record> {
        let extent = self.policy.extent(user, info)?;
        Some(Record::begin(self.sink.clone(), extent, origin, user, info))
    }

    /// Writes the events that are queued.
    pub(crate) async fn flush(&self) {
        self.sink.flush().await;
    }
}

impl fmt::Debug for Auditor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auditor").finish_non_exhaustive()
    }
}
