//! Permission checks for approving and signing CertificateSigningRequests.
//!
//! Source: `plugin/pkg/admission/certificates`.

use super::{Plugin, forbidden, is_create, is_to};
use crate::{
    extend::Context,
    request::{Info, Write},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_object::{
    status::{Result, go_quote},
    tree::Tree,
};
use luthier_pki::SigningRequest;

pub(super) const APPROVAL: Plugin =
    Plugin::new("CertificateApproval", |write| is_part(write, "approval"))
        .with_async_check(|cx, write, new| Box::pin(require(cx, write, new, "approve")));
pub(super) const SIGNING: Plugin =
    Plugin::new("CertificateSigning", |write| is_part(write, "status"))
        .with_async_check(|cx, write, new| Box::pin(check_signing(cx, write, new)));
pub(super) const SUBJECT_RESTRICTION: Plugin =
    Plugin::new("CertificateSubjectRestriction", |write| {
        is_create(write) && is_part(write, "")
    })
    .with_check(check_subject);

const GROUP: &str = "certificates.k8s.io";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// The groups that no requested client certificate may have, because RBAC does not limit them and
/// only nodes can be revoked. The second is that of Raft peers, which get the whole store.
const RESERVED_GROUPS: [&str; 2] = ["system:masters", "luthier:masters"];

/// Parses the PKCS #10 request in a CertificateSigningRequest.
pub(super) fn request(csr: &Tree) -> std::result::Result<SigningRequest, String> {
    let text = csr.text(csr.root(), &["spec", "request"]);
    let pem = STANDARD.decode(&*text).map_err(|e| e.to_string())?;
    let pem = String::from_utf8(pem).map_err(|e| e.to_string())?;
    SigningRequest::parse(&pem).map_err(|e| luthier_env::error_chain(&e))
}

fn is_part(write: &Write<'_>, subresource: &str) -> bool {
    is_to(write, GROUP, "certificatesigningrequests", subresource)
}

/// Fails unless the user has `verb` for the request's signer, or for all signers of its domain.
async fn require(cx: &Context, write: &Write<'_>, new: &Tree, verb: &str) -> Result<()> {
    let stored = write.old.unwrap_or(new);
    let signer = stored.text(stored.root(), &["spec", "signerName"]);
    let domain = signer.split('/').next().unwrap_or_default();
    for name in [signer.to_string(), format!("{domain}/*")] {
        let info = Info {
            verb: verb.into(),
            is_resource: true,
            group: GROUP.into(),
            version: "*".into(),
            resource: "signers".into(),
            name,
            ..Info::default()
        };
        if cx.allows(&write.request.identity, &info).await {
            return Ok(());
        }
    }
    let why = format!(
        "user not permitted to {verb} requests with signerName {}",
        go_quote(&signer)
    );
    Err(forbidden(write, Some(new), why))
}

async fn check_signing(cx: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    let signed = |csr: &Tree| {
        ["certificate", "conditions"]
            .map(|field| csr.path(&["status", field]).map(|at| csr.bytes_at(at)))
    };
    if write.old.is_some_and(|old| signed(old) == signed(new)) {
        return Ok(());
    }
    require(cx, write, new, "sign").await
}

fn check_subject(_: &Context, write: &Write<'_>, new: &Tree) -> Result<()> {
    if new.text(new.root(), &["spec", "signerName"]) != CLIENT_SIGNER {
        return Ok(());
    }
    let reject = |why: String| forbidden(write, Some(new), why);
    let parsed = request(new).map_err(|why| reject(format!("failed to parse CSR: {why}")))?;
    match parsed
        .subject
        .groups
        .iter()
        .find(|group| RESERVED_GROUPS.contains(&group.as_str()))
    {
        Some(group) => Err(reject(format!(
            "use of {CLIENT_SIGNER} signer with {group} group is not allowed"
        ))),
        None => Ok(()),
    }
}
