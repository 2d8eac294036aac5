//! Automatic approval of kubelet client and serving certificates.
//!
//! Source: `pkg/controller/certificates/approver/sarapprove.go`.

use super::{
    cleaner::Validity,
    has_condition, is_issued,
    name_claims::{NameClaims, REGISTERED, holds_name},
    parse_csr,
    rules::{NODE_CLIENT, NODE_SERVING, check},
};
use crate::{
    error::{Error, Result},
    server_clocks::{RECHECK_INTERVAL, ServerClocks},
    source_index::SourceIndex,
    time::{api_time, now, until},
    writer::Writer,
};
use k8s_openapi::api::{
    authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec},
    certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition},
    core::v1::Node,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{Informers, ObjectKey, Objects, ObjectsExt};
use luthier_macros::async_impl;
use luthier_pki::SigningRequest;
use std::{net::IpAddr, time::Duration};

/// The bounds of the delay before a pending request is checked again. A change of rights causes
/// no event. Kubernetes retries with backoff (`pkg/controller/certificates/approver/sarapprove.go`).
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The controller that approves the CSRs that nodes submit for themselves.
///
/// A client certificate is approved if the requester may `create` the `nodeclient` subresource and
/// the node name is free, or `selfnodeclient` for a renewal. A serving certificate is approved if a
/// node requests only names and addresses of its own Node object. Such a request stays pending
/// until the node has registered.
#[derive(Debug)]
pub(crate) struct CsrApprover {
    requests: Objects<CertificateSigningRequest>,
    /// The requests by the node that has made them, and by the node name that they claim.
    by_node: SourceIndex<CertificateSigningRequest>,
    nodes: Objects<Node>,
    claims: NameClaims,
    clocks: ServerClocks,
    writer: Writer,
    /// The writer that may approve serving certificates.
    serving_writer: Writer,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Request(ObjectKey),
    /// All requests that claim one node name. Sharing a key keeps two from being approved at once.
    NodeName(String),
}

#[async_impl]
impl ControlLoop for CsrApprover {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "certificatesigningrequest-approving-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        let claims = self.claims.clone();
        s.deltas(
            self.by_node.subscribe(),
            move |r: &CertificateSigningRequest| {
                vec![match claims.of(r) {
                    Some(claim) => Key::NodeName(claim.node),
                    None => Key::Request(luthier_kube::key_of(r)),
                }]
            },
        );

        let by_node = self.by_node.clone();
        let claims = self.claims.clone();
        let nodes = self.nodes.when(|old, new| {
            let addresses = |node: &Node| node.status.as_ref()?.addresses.clone();
            addresses(old) != addresses(new)
        });
        s.watch(&*nodes, move |n: &Node| {
            let name = n.name_any();
            let all = by_node.get(&name);
            let pending = all
                .iter()
                .filter(|r| is_pending(r) && requesting_node(r) == Some(&name));
            let released = claims
                .register(&name, &all)
                .then(|| Key::NodeName(name.clone()));
            pending
                .map(|r| Key::Request(luthier_kube::key_of(&**r)))
                .chain(released)
                .collect()
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::NodeName(name) => self.claim_name(cx, name).await,
            Key::Request(key) => self.review(cx, key).await,
        }
    }
}

/// The type and the reason of a condition.
const APPROVED: (&str, &str) = ("Approved", "AutoApproved");
const NAME_TAKEN: (&str, &str) = ("Denied", "NodeNameTaken");

fn is_pending(r: &CertificateSigningRequest) -> bool {
    !has_condition(r, "Approved")
        && !has_condition(r, "Denied")
        && !is_issued(r)
        && [NODE_CLIENT, NODE_SERVING].contains(&r.spec.signer_name.as_str())
}

fn requesting_node(request: &CertificateSigningRequest) -> Option<&str> {
    request
        .spec
        .username
        .as_deref()?
        .strip_prefix("system:node:")
}

impl CsrApprover {
    pub(crate) fn new(
        informers: &Informers,
        clocks: ServerClocks,
        writer: Writer,
        serving_writer: Writer,
    ) -> Self {
        let claims = NameClaims::default();
        let parsed = claims.clone();
        let nodes_of = move |request: &CertificateSigningRequest| {
            let claimed = parsed.of(request).map(|claim| claim.node);
            let requesting = requesting_node(request).map(String::from);
            claimed.into_iter().chain(requesting).collect()
        };

        Self {
            requests: informers.all(),
            by_node: SourceIndex::new(informers.all(), nodes_of),
            nodes: informers.all(),
            claims,
            clocks,
            writer,
            serving_writer,
        }
    }

    /// Returns the approval message, or `None` if the request cannot be approved automatically.
    async fn approval(&self, request: &CertificateSigningRequest) -> Result<Option<&'static str>> {
        let signer = &request.spec.signer_name;
        let usages = request.spec.usages.as_deref().unwrap_or(&[]);
        let csr = is_pending(request).then(|| parse_csr(request)).flatten();
        let Some(csr) = csr.filter(|a| check(signer, a, usages).is_ok()) else {
            return Ok(None);
        };
        let is_own = request.spec.username.as_ref() == Some(&csr.subject.user);
        Ok(Some(match signer.as_str() {
            NODE_CLIENT if is_own && self.is_authorized(request, "selfnodeclient").await? => {
                "Auto approving self kubelet client certificate after SubjectAccessReview."
            }
            NODE_CLIENT if self.is_authorized(request, "nodeclient").await? => {
                "Auto approving kubelet client certificate after SubjectAccessReview."
            }
            NODE_SERVING if is_own && self.has_only_own_names(&csr) => {
                "Auto approving kubelet serving certificate for the node's own names and addresses."
            }
            _ => return Ok(None),
        }))
    }

    /// Approves the request `key` if it qualifies, unless it claims a node's name.
    async fn review(&self, cx: &Ctx, key: &ObjectKey) -> Result<Next> {
        let Some(request) = self.requests.get(key) else {
            self.claims.prune(&self.requests);
            return Ok(Next::Done);
        };
        if self.claims.of(&request).is_some() {
            return Ok(Next::Done);
        }
        match Validity::of(&request, &cx.env, &self.clocks) {
            Validity::Valid => {}
            Validity::InDoubt => return Ok(Next::After(RECHECK_INTERVAL)),
            Validity::Lapsed => return Ok(Next::Done),
        }

        if let Some(message) = self.approval(&request).await? {
            self.decide(cx, &request, APPROVED, message).await?;
        } else if is_pending(&request) && requesting_node(&request).is_some() {
            let created = request.metadata.creation_timestamp.as_ref();
            let age = created.and_then(|time| until(now(&cx.env), time.0));
            let delay = age.unwrap_or_default() / 2;
            return Ok(Next::After(delay.clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)));
        }
        Ok(Next::Done)
    }

    /// Approves or denies the requests that claim the name `node`.
    async fn claim_name(&self, cx: &Ctx, node: &str) -> Result<Next> {
        self.claims.prune(&self.requests);
        let mut cached = self.by_node.get(node);
        if self.nodes.get(&ObjectKey::new("", node)).is_some() {
            self.claims.register(node, &cached);
        }
        cached.retain(|r| is_pending(r) || holds_name(r));
        cached.sort_by_key(|r| r.creation_timestamp());
        let (mut holders, mut pending) = (Vec::new(), Vec::new());
        let mut is_in_doubt = false;
        for request in cached {
            let Some(claim) = self.claims.of(&request).filter(|c| c.node == node) else {
                continue;
            };
            // The cache may not contain the latest approval yet.
            let live = self.writer.get_live(&*request).await?;
            let Some(request) = live.filter(|r| is_pending(r) || holds_name(r)) else {
                continue;
            };
            match Validity::of(&request, &cx.env, &self.clocks) {
                Validity::Lapsed => {}
                _ if !is_pending(&request) && claim.registered => {
                    let release = |r: &mut CertificateSigningRequest| {
                        r.annotations_mut().insert(REGISTERED.into(), "true".into());
                    };
                    self.writer
                        .update_subresource(
                            &request,
                            "approval",
                            "its node has registered",
                            release,
                        )
                        .await?;
                }
                Validity::InDoubt => is_in_doubt = true,
                Validity::Valid if is_pending(&request) => pending.push((request, claim)),
                Validity::Valid => holders.push((request, claim)),
            }
        }
        if is_in_doubt {
            return Ok(Next::After(RECHECK_INTERVAL));
        }

        for (request, claim) in pending {
            let Some(message) = self.approval(&request).await? else {
                continue;
            };
            let other_holder = holders
                .iter()
                .find(|(_, held)| held.public_key != claim.public_key);
            let conflict = match self.writer.get::<Node>(None, node).await? {
                Some(_) => Some((
                    "the cluster has a node of that name",
                    format!("node {node}"),
                )),
                None => other_holder.map(|(other, _)| {
                    (
                        "another machine is joining under it",
                        format!("csr {}", other.name_any()),
                    )
                }),
            };
            let Some((cause, holder)) = conflict else {
                self.decide(cx, &request, APPROVED, message).await?;
                holders.push((request, claim));
                continue;
            };
            let message = format!(
                "the node name {node} is taken: {cause}. Choose another name or, if this machine \
                 replaces that one, run `kubectl delete {holder}` and join again"
            );
            self.decide(cx, &request, NAME_TAKEN, &message).await?;
        }
        Ok(Next::Done)
    }

    async fn decide(
        &self,
        cx: &Ctx,
        request: &CertificateSigningRequest,
        (kind, reason): (&str, &str),
        message: &str,
    ) -> Result<()> {
        let at = api_time(now(&cx.env));
        let add = |r: &mut CertificateSigningRequest| {
            if !is_pending(r) {
                return;
            }
            let existing = r
                .status
                .get_or_insert_default()
                .conditions
                .get_or_insert_default();
            existing.push(CertificateSigningRequestCondition {
                type_: kind.into(),
                status: "True".into(),
                reason: Some(reason.into()),
                message: Some(message.into()),
                last_update_time: Some(at.clone()),
                last_transition_time: Some(at.clone()),
            });
        };
        let writer = if request.spec.signer_name == NODE_SERVING {
            &self.serving_writer
        } else {
            &self.writer
        };
        writer
            .update_subresource(request, "approval", "the request is decided", add)
            .await
            .map(drop)
    }

    /// Checks with a SubjectAccessReview whether the requester may create this CSR subresource.
    async fn is_authorized(
        &self,
        request: &CertificateSigningRequest,
        subresource: &str,
    ) -> Result<bool> {
        let spec = &request.spec;
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: spec.username.clone(),
                uid: spec.uid.clone(),
                groups: spec.groups.clone(),
                extra: spec.extra.clone(),
                resource_attributes: Some(ResourceAttributes {
                    group: Some("certificates.k8s.io".into()),
                    resource: Some("certificatesigningrequests".into()),
                    subresource: Some(subresource.into()),
                    verb: Some("create".into()),
                    version: Some("*".into()),
                    ..Default::default()
                }),
                ..Default::default()
            },
            ..Default::default()
        };
        let response = self
            .writer
            .create(&review, "approval depends on the requester's rights")
            .await?;
        Ok(response.status.is_some_and(|s| s.allowed))
    }

    /// Returns whether every requested name belongs to the requester's Node and none is the name of
    /// another Node. IP addresses may be shared, because several nodes can run on one machine.
    fn has_only_own_names(&self, csr: &SigningRequest) -> bool {
        let name = csr.subject.user.strip_prefix("system:node:").unwrap_or("");
        let Some(node) = self.nodes.get(&ObjectKey::new("", name)) else {
            return false;
        };
        let existing = node
            .status
            .as_ref()
            .and_then(|s| s.addresses.as_ref())
            .into_iter()
            .flatten();
        let existing: Vec<&str> = existing.map(|a| a.address.as_str()).chain([name]).collect();
        let is_other_node = |n: &str| {
            let n = n.to_ascii_lowercase();
            n != name
                && n.parse::<IpAddr>().is_err()
                && self.nodes.get(&ObjectKey::new("", &*n)).is_some()
        };
        csr.names
            .iter()
            .all(|n| existing.contains(&n.as_str()) && !is_other_node(n))
    }
}
