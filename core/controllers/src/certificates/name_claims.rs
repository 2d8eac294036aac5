//! Requests for a node's first client certificate, each of which claims the node's name.
//!
//! A name is taken while its Node exists. Between approval and registration the approved request
//! holds the name. Once the Node has been seen, the request is annotated and holds nothing, so
//! deleting the Node frees the name. Neither does a request that is deleted or due for deletion.

use super::{has_condition, parse_csr, rules::NODE_CLIENT};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kube::ResourceExt;
use luthier_env::lock;
use luthier_kube::Objects;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

/// The annotation that marks a request whose node has registered.
pub(super) const REGISTERED: &str = "luthier.dev/node-registered";

#[derive(Clone, Debug)]
pub(super) struct NameClaim {
    pub(super) node: String,
    pub(super) public_key: Vec<u8>,
    /// Whether the Node was observed after the approval, even if it has since been deleted.
    pub(super) registered: bool,
}

/// A cache of claims by request UID. It exists because parsing a request verifies a signature.
#[derive(Clone, Debug, Default)]
pub(crate) struct NameClaims {
    by_uid: Arc<Mutex<BTreeMap<String, Option<NameClaim>>>>,
    /// The number of entries that the last pruning left.
    kept: Arc<AtomicUsize>,
}

impl NameClaims {
    /// Returns the claim of a request. A renewal, or a request by an administrator, makes none.
    pub(super) fn of(&self, request: &CertificateSigningRequest) -> Option<NameClaim> {
        let uid = request
            .uid()
            .filter(|_| request.spec.signer_name == NODE_CLIENT)?;
        let parse = || {
            let csr = parse_csr(request)?;
            let node = csr.subject.user.strip_prefix("system:node:")?;
            let in_group = |group| request.spec.groups.iter().flatten().any(|g| g == group);
            let renews = request.spec.username.as_ref() == Some(&csr.subject.user);
            (!renews && !in_group("system:masters")).then(|| NameClaim {
                node: node.to_owned(),
                public_key: csr.public_key(),
                registered: false,
            })
        };
        self.lock().entry(uid).or_insert_with(parse).clone()
    }

    /// Records that `node` exists, and returns whether one of `requests` held its name.
    pub(super) fn register(&self, node: &str, requests: &[Arc<CertificateSigningRequest>]) -> bool {
        let mut held = false;
        for request in requests.iter().filter(|r| holds_name(r)) {
            if let Some(mut claim) = self.of(request).filter(|claim| claim.node == node) {
                (claim.registered, held) = (true, true);
                self.lock()
                    .insert(request.uid().unwrap_or_default(), Some(claim));
            }
        }
        held
    }

    /// Removes the entries of deleted requests. That takes a scan, so it waits until the entries
    /// have doubled.
    pub(super) fn prune(&self, requests: &Objects<CertificateSigningRequest>) {
        if self.lock().len() <= 2 * self.kept.load(Relaxed) {
            return;
        }

        let requests = requests.list();
        let uids: BTreeSet<_> = requests
            .iter()
            .filter_map(|r| r.metadata.uid.as_ref())
            .collect();
        let mut by_uid = self.lock();
        by_uid.retain(|uid, _| uids.contains(uid));
        self.kept.store(by_uid.len(), Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Option<NameClaim>>> {
        lock(&self.by_uid)
    }
}

pub(super) fn holds_name(request: &CertificateSigningRequest) -> bool {
    has_condition(request, "Approved")
        && !has_condition(request, "Failed")
        && !request.annotations().contains_key(REGISTERED)
}
