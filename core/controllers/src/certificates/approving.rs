use super::{
    claims::{Claims, REGISTERED, holds_name},
    is, is_issued, read,
    rules::{NODE_CLIENT, NODE_SERVING, check},
};
use crate::{
    error::{Error, Result},
    time::{now, stamp},
    writer::Writer,
};
use async_trait::async_trait;
use k8s_openapi::api::{
    authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec},
    certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition},
    core::v1::Node,
};
use kube::ResourceExt;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_kube::{ObjectKey, Objects};
use luthier_pki::SigningRequest;
use std::net::IpAddr;

/// Approves what nodes ask for themselves.
///
/// A client certificate: if the asker may `create` the subresource `nodeclient` and the node's name
/// is free, or `selfnodeclient` for a renewal. A serving certificate: if a node asks for names and
/// addresses that its Node object has. It waits until the node registered.
#[derive(Debug)]
pub(crate) struct Approving {
    pub(crate) requests: Objects<CertificateSigningRequest>,
    pub(crate) nodes: Objects<Node>,
    pub(crate) claims: Claims,
    pub(crate) writer: Writer,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    Request(ObjectKey),
    /// All requests that claim one node name. Sharing a key keeps two from being approved at once.
    NodeName(String),
}

#[async_trait]
impl ControlLoop for Approving {
    type Key = Key;
    type Error = Error;

    fn name(&self) -> &'static str {
        "certificatesigningrequest-approving-controller"
    }

    fn sources(&self, s: &mut Sources<Key>) {
        let claims = self.claims.clone();
        s.watch(&*self.requests, move |r: &CertificateSigningRequest| {
            vec![match claims.of(r) {
                Some(claim) => Key::NodeName(claim.node),
                None => Key::Request(luthier_kube::key_of(r)),
            }]
        });
        let (requests, claims) = (self.requests.clone(), self.claims.clone());
        s.watch(&*self.nodes, move |n: &Node| {
            let (name, all) = (n.name_any(), requests.list());
            let user = format!("system:node:{name}");
            let waiting = all
                .iter()
                .filter(|r| is_waiting(r) && r.spec.username.as_ref() == Some(&user));
            let released = claims.register(&name, &all).then_some(Key::NodeName(name));
            waiting
                .map(|r| Key::Request(luthier_kube::key_of(&**r)))
                .chain(released)
                .collect()
        });
    }

    async fn reconcile(&self, cx: &Ctx, key: &Key) -> Result<Next> {
        match key {
            Key::NodeName(name) => self.claim_name(cx, name).await?,
            Key::Request(key) => match self.requests.get(key) {
                Some(request) if self.claims.of(&request).is_none() => {
                    if let Some(message) = self.approval(&request).await? {
                        self.decide(cx, &request, APPROVED, message).await?;
                    }
                }
                Some(_) => {}
                None => self.claims.retain(&self.requests.list()),
            },
        }
        Ok(Next::Done)
    }
}

/// The type and the reason of a condition.
const APPROVED: (&str, &str) = ("Approved", "AutoApproved");
const NAME_TAKEN: (&str, &str) = ("Denied", "NodeNameTaken");

fn is_waiting(r: &CertificateSigningRequest) -> bool {
    !is(r, "Approved")
        && !is(r, "Denied")
        && !is_issued(r)
        && [NODE_CLIENT, NODE_SERVING].contains(&r.spec.signer_name.as_str())
}

impl Approving {
    /// Returns the message with which a request can be approved; none if others must decide.
    async fn approval(&self, request: &CertificateSigningRequest) -> Result<Option<&'static str>> {
        let (signer, usages) = (
            &request.spec.signer_name,
            request.spec.usages.as_deref().unwrap_or(&[]),
        );
        let asks = is_waiting(request).then(|| read(request)).flatten();
        let Some(asks) = asks.filter(|a| check(signer, a, usages).is_ok()) else {
            return Ok(None);
        };
        let own = request.spec.username.as_ref() == Some(&asks.subject.user);
        Ok(Some(match signer.as_str() {
            NODE_CLIENT if own && self.may(request, "selfnodeclient").await? => {
                "Auto approving self kubelet client certificate after SubjectAccessReview."
            }
            NODE_CLIENT if self.may(request, "nodeclient").await? => {
                "Auto approving kubelet client certificate after SubjectAccessReview."
            }
            NODE_SERVING if own && self.is_of_node(&asks) => {
                "Auto approving kubelet serving certificate for the node's own names and addresses."
            }
            _ => return Ok(None),
        }))
    }

    /// Decides the requests that claim the name `node`.
    async fn claim_name(&self, cx: &Ctx, node: &str) -> Result<()> {
        let mut cached = self.requests.list();
        self.claims.retain(&cached);
        if self.nodes.get(&ObjectKey::new("", node)).is_some() {
            self.claims.register(node, &cached);
        }
        cached.retain(|r| is_waiting(r) || holds_name(r));
        cached.sort_by_key(|r| r.creation_timestamp());
        let (mut holders, mut waiting) = (Vec::new(), Vec::new());
        for request in cached {
            let Some(claim) = self.claims.of(&request).filter(|c| c.node == node) else {
                continue;
            };
            // The cache may not have the last approval yet.
            match self.writer.fresh(&*request).await? {
                Some(request) if is_waiting(&request) => waiting.push((request, claim)),
                Some(request) if holds_name(&request) && claim.registered => {
                    let release = |r: &mut CertificateSigningRequest| {
                        r.annotations_mut().insert(REGISTERED.into(), "true".into());
                    };
                    self.writer
                        .amend_part(&request, "approval", release)
                        .await?;
                }
                Some(request) if holds_name(&request) => holders.push((request, claim)),
                _ => {}
            }
        }
        for (request, claim) in waiting {
            let Some(message) = self.approval(&request).await? else {
                continue;
            };
            let rival = holders
                .iter()
                .find(|(_, held)| held.public_key != claim.public_key);
            let conflict = match self.writer.get::<Node>(None, node).await? {
                Some(_) => Some((
                    "the cluster has a node of that name",
                    format!("node {node}"),
                )),
                None => rival.map(|(other, _)| {
                    (
                        "another machine is joining under it",
                        format!("csr {}", other.name_any()),
                    )
                }),
            };
            let Some((why, holder)) = conflict else {
                self.decide(cx, &request, APPROVED, message).await?;
                holders.push((request, claim));
                continue;
            };
            let message = format!(
                "the node name {node} is taken: {why}. Choose another name or, if this machine \
                 replaces that one, run `kubectl delete {holder}` and join again"
            );
            self.decide(cx, &request, NAME_TAKEN, &message).await?;
        }
        Ok(())
    }

    async fn decide(
        &self,
        cx: &Ctx,
        request: &CertificateSigningRequest,
        (kind, reason): (&str, &str),
        message: &str,
    ) -> Result<()> {
        let at = stamp(now(&cx.env));
        let add = |r: &mut CertificateSigningRequest| {
            if !is_waiting(r) {
                return;
            }
            let known = r
                .status
                .get_or_insert_default()
                .conditions
                .get_or_insert_default();
            known.push(CertificateSigningRequestCondition {
                type_: kind.into(),
                status: "True".into(),
                reason: Some(reason.into()),
                message: Some(message.into()),
                last_update_time: Some(at.clone()),
                last_transition_time: Some(at.clone()),
            });
        };
        self.writer
            .amend_part(request, "approval", add)
            .await
            .map(drop)
    }

    /// Whether the asker may create this subresource of requests.
    async fn may(&self, request: &CertificateSigningRequest, subresource: &str) -> Result<bool> {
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
        let answer = self.writer.create(&review).await?;
        Ok(answer.status.is_some_and(|s| s.allowed))
    }

    /// Whether all names asked for are those of the Node, and none is the name of another.
    /// Nodes on one machine share its addresses.
    fn is_of_node(&self, asks: &SigningRequest) -> bool {
        let name = asks.subject.user.strip_prefix("system:node:").unwrap_or("");
        let Some(node) = self.nodes.get(&ObjectKey::new("", name)) else {
            return false;
        };
        let known = node
            .status
            .as_ref()
            .and_then(|s| s.addresses.as_ref())
            .into_iter()
            .flatten();
        let known: Vec<&str> = known.map(|a| a.address.as_str()).chain([name]).collect();
        let is_other_node = |n: &str| {
            let n = n.to_ascii_lowercase();
            n != name
                && n.parse::<IpAddr>().is_err()
                && self.nodes.get(&ObjectKey::new("", &*n)).is_some()
        };
        asks.names
            .iter()
            .all(|n| known.contains(&n.as_str()) && !is_other_node(n))
    }
}
