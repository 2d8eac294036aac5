//! The revoked certificates of nodes, which Kubernetes lacks.
//!
//! A name that was revoked has a ConfigMap in `kube-system` with the only [`Generation`] that is
//! valid. A signing request gets its generation when it is created, so one that was pending at a
//! revocation yields a revoked certificate.

mod stream;

pub(crate) use stream::UntilRevoked;

use crate::{
    request::Identity,
    storage::{Object, Scope, Storage, View, key_of},
};
use luthier_object::status::{Cause, Result, Status};
use luthier_pki::{Generation, Revocation, SigningRequest, Subject};
use std::{sync::Arc, time::Duration};

pub(crate) const NAMESPACE: &str = "kube-system";
const RECORDS: &str = "/configmaps";
const USER_PREFIX: &str = "system:node:";
/// The time for which a cache that was seen to be current may decide that a node is not revoked.
const MAX_CACHE_AGE: Duration = Duration::from_secs(5);

/// The client certificate of a node.
pub(crate) struct NodeCertificate {
    node: String,
    generation: Option<Generation>,
}

impl NodeCertificate {
    /// Reads a certificate in DER. Returns `None` if it is not a node's.
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let subject = Subject::of(&der.into()).ok()?;
        Some(Self {
            node: subject.user.strip_prefix(USER_PREFIX)?.to_owned(),
            generation: Generation::of(der),
        })
    }

    /// Returns the certificate that has authenticated `user`. A server's own node has none.
    pub(crate) fn of(user: &Identity) -> Option<Self> {
        let node = user.name.strip_prefix(USER_PREFIX)?;
        let extra = |key: &str| user.extra.get(key)?.first();
        extra(Identity::CREDENTIAL_ID_KEY)?
            .starts_with("X509")
            .then(|| Self {
                node: node.to_owned(),
                generation: extra(Generation::ATTRIBUTE).and_then(|text| Generation::parse(text)),
            })
    }

    /// Fails with 401 if the certificate is revoked in `view`.
    pub(crate) fn check(&self, view: &View) -> Result<()> {
        self.check_against(of_node(view, &self.node))
    }

    /// Fails if the certificate is revoked, or this server is too far out of date to know.
    pub(crate) async fn confirm(&self, storage: &Storage) -> Result<()> {
        self.check(&storage.view())?;
        if storage.was_fresh_within(MAX_CACHE_AGE) {
            return Ok(());
        }
        Box::pin(self.check_store(storage)).await
    }

    /// Fails if the certificate was revoked before this call, on whichever server.
    pub(crate) async fn check_store(&self, storage: &Storage) -> Result<()> {
        match storage.fresh().await {
            Ok(view) => self.check(&view),
            // A cache that lags under load must not stop all heartbeats.
            Err(status) if status.code == 504 => {
                let record = storage.read(RECORDS, &record_key(&self.node)).await?;
                self.check_against(read(record.as_ref()))
            }
            Err(status) => Err(status),
        }
    }

    /// Waits for a revocation of this certificate other than that in `start`.
    pub(crate) async fn until_revoked(&self, storage: &Storage, start: View) {
        let known = of_node(&start, &self.node);
        drop(start);
        loop {
            let scope = Scope::Object(record_key(&self.node).into());
            let (view, watcher) = storage.cache.watch_from_now(RECORDS, scope);
            let current = of_node(&view, &self.node);
            drop(view);
            if current != known && current.covers(self.generation) {
                return;
            }
            watcher.wait().await;
        }
    }

    fn check_against(&self, revocation: Revocation) -> Result<()> {
        if !revocation.covers(self.generation) {
            return Ok(());
        }
        let node = &self.node;
        let message = format!(
            "this certificate of node {node} is revoked. To join again, stop the agent, remove \
             pki/node-{node} from its data directory, and start it with a valid token"
        );
        let cause = Cause::new("CertificateRevoked", "", "");
        Err(Status::new(401, "Unauthorized", message).with_cause(cause))
    }
}

/// Fails with 401 if `user` was authenticated by a certificate that is revoked in `view`.
pub(crate) fn check_user(view: &View, user: &Identity) -> Result<()> {
    NodeCertificate::of(user).map_or(Ok(()), |certificate| certificate.check(view))
}

/// Returns the revocation of a node's name.
pub(crate) fn of_node(view: &View, node: &str) -> Revocation {
    read(view.collection(RECORDS).get_key(&record_key(node)))
}

/// Returns the generation of the certificate that `user` requests with the PKCS #10 text `pem`.
pub(crate) fn generation_for(view: &View, user: &Identity, pem: &str) -> Option<Generation> {
    let request = SigningRequest::parse(pem).ok()?;
    let node = request.subject.user.strip_prefix(USER_PREFIX)?;

    // A renewal may have been authenticated just before a revocation, and must not outlive it.
    if let Some(own) = NodeCertificate::of(user).filter(|own| own.node == node) {
        return own.generation;
    }
    match of_node(view, node) {
        Revocation::AllBut(generation) => Some(generation),
        _ => None,
    }
}

fn record_key(node: &str) -> String {
    key_of(NAMESPACE, &Revocation::record_name(node))
}

fn read(record: Option<&Arc<Object>>) -> Revocation {
    record.map_or(Revocation::Never, |record| {
        let record = record.tree();
        let field = |name| record.text(record.root(), &["data", name]);
        Revocation::from_record(&field("version"), &field("generation"))
    })
}
