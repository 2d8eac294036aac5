//! Permission checks for approving and signing CertificateSigningRequests.

use super::{forbidden, is_create};
use crate::{
    hooks::Write,
    request::Info,
    server::Server,
    status::{Result, go_quote},
    tree::Tree,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_pki::SigningRequest;

/// The groups that no requested client certificate may have, because RBAC does not limit them and
/// a certificate cannot be revoked. The second is that of Raft peers, which get the whole store.
const RESERVED_GROUPS: [&str; 2] = ["system:masters", "luthier:masters"];

/// Parses the PKCS #10 request in a CertificateSigningRequest.
pub(super) fn request(csr: &Tree) -> std::result::Result<SigningRequest, String> {
    let text = csr.text(csr.root(), &["spec", "request"]);
    let pem = STANDARD.decode(&*text).map_err(|e| e.to_string())?;
    let pem = String::from_utf8(pem).map_err(|e| e.to_string())?;
    SigningRequest::parse(&pem).map_err(|e| luthier_env::error_chain(&e))
}

pub(super) fn check(server: &Server, write: &Write<'_>, new: &Tree) -> Result<()> {
    if write.kind.group != "certificates.k8s.io"
        || write.kind.plural != "certificatesigningrequests"
    {
        return Ok(());
    }
    let refuse = |why: String| Err(forbidden(write, Some(new), why));
    let known = write.old.unwrap_or(new);
    let signer = known.text(known.root(), &["spec", "signerName"]);
    let may = |verb: &str| {
        let (domain, _) = signer.split_once('/').unwrap_or((&signer, ""));
        [signer.clone().into_owned(), format!("{domain}/*")]
            .into_iter()
            .any(|name| {
                let what = Info {
                    verb: verb.into(),
                    is_resource: true,
                    group: "certificates.k8s.io".into(),
                    resource: "signers".into(),
                    name,
                    ..Info::default()
                };
                server
                    .authorizer
                    .decide(&write.request.identity, &what)
                    .allowed
            })
    };
    let quoted = go_quote(&signer);
    match write.subresource {
        "approval" if !may("approve") => refuse(format!(
            "user not permitted to approve requests with signerName {quoted}"
        )),
        "status" => {
            let part = |tree: &Tree, field| {
                let at = tree.path(&["status", field]);
                at.map(|at| tree.bytes_at(at))
            };
            let same = |field| part(known, field) == part(new, field);
            match same("certificate") && same("conditions") || may("sign") {
                true => Ok(()),
                false => refuse(format!(
                    "user not permitted to sign requests with signerName {quoted}"
                )),
            }
        }
        "" if is_create(write) && signer == "kubernetes.io/kube-apiserver-client" => {
            let groups = match request(new) {
                Ok(request) => request.subject.groups,
                Err(why) => return refuse(format!("failed to parse CSR: {why}")),
            };
            match groups
                .iter()
                .find(|g| RESERVED_GROUPS.contains(&g.as_str()))
            {
                Some(group) => refuse(format!(
                    "use of {signer} signer with {group} group is not allowed"
                )),
                None => Ok(()),
            }
        }
        _ => Ok(()),
    }
}
