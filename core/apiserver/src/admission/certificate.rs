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

/// Parses the PKCS #10 request in a CertificateSigningRequest.
pub(super) fn request(csr: &Tree) -> std::result::Result<SigningRequest, String> {
    let text = csr.text(csr.root(), &["spec", "request"]);
    let pem = STANDARD.decode(&*text).map_err(|e| e.to_string())?;
    let pem = String::from_utf8(pem).map_err(|e| e.to_string())?;
    SigningRequest::parse(&pem).map_err(|e| e.to_string())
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
            match request(new) {
                Err(why) => refuse(format!("failed to parse CSR: {why}")),
                Ok(request) if request.subject.groups.iter().any(|g| g == "system:masters") => {
                    refuse(format!(
                        "use of {signer} signer with system:masters group is not allowed"
                    ))
                }
                Ok(_) => Ok(()),
            }
        }
        _ => Ok(()),
    }
}
