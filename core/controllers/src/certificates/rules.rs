//! The constraints that each built-in Kubernetes signer places on a request.
//!
//! Sources: `pkg/apis/certificates/helpers.go` and `pkg/controller/certificates/signer/signer.go`.

use luthier_pki::SigningRequest;

pub(super) const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
pub(super) const NODE_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub(super) const NODE_SERVING: &str = "kubernetes.io/kubelet-serving";

/// Checks that `signer` may sign `csr` for `usages`.
///
/// # Errors
/// The violated constraint, as a message for the request's status.
pub(super) fn check(
    signer: &str,
    csr: &SigningRequest,
    usages: &[String],
) -> Result<(), &'static str> {
    let has = |u: &str| usages.iter().any(|x| x == u);
    let only_allows = |required: &str| {
        let allowed = ["digital signature", "key encipherment", required];
        has(required) && usages.iter().all(|u| allowed.contains(&u.as_str()))
    };
    let is_node = csr
        .subject
        .user
        .strip_prefix("system:node:")
        .is_some_and(|n| !n.is_empty());
    let in_nodes_group = csr.subject.groups == ["system:nodes"];
    match signer {
        NODE_CLIENT | NODE_SERVING if !csr.other_names.is_empty() => {
            Err("subject alternative names must be DNS names or IP addresses")
        }
        CLIENT if !only_allows("client auth") => {
            Err("usages must be client auth and optionally digital signature, key encipherment")
        }
        CLIENT => Ok(()),
        NODE_CLIENT | NODE_SERVING if !is_node => {
            Err("the subject common name must be system:node:<node name>")
        }
        NODE_CLIENT | NODE_SERVING if !in_nodes_group => {
            Err("the subject organization must be system:nodes")
        }
        NODE_CLIENT if !csr.names.is_empty() => {
            Err("a kubelet client certificate must not have subject alternative names")
        }
        NODE_CLIENT if !(only_allows("client auth") && has("digital signature")) => {
            Err("usages must be client auth, digital signature and optionally key encipherment")
        }
        NODE_SERVING if csr.names.is_empty() => {
            Err("a kubelet serving certificate requires a DNS name or an IP address")
        }
        NODE_SERVING if !(only_allows("server auth") && has("digital signature")) => {
            Err("usages must be server auth, digital signature and optionally key encipherment")
        }
        NODE_CLIENT | NODE_SERVING => Ok(()),
        _ => Err("unknown signer name"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_pki::{CertificateTemplate, Credentials};

    fn csr(template: &CertificateTemplate) -> SigningRequest {
        SigningRequest::parse(&Credentials::request(template).unwrap().0).unwrap()
    }

    #[test]
    fn signers_reject_wrong_subjects_and_usages() {
        let usages = ["digital signature", "client auth"].map(ToOwned::to_owned);
        let node = csr(&CertificateTemplate::client("system:node:a").with_group("system:nodes"));
        assert_eq!(check(NODE_CLIENT, &node, &usages), Ok(()));
        assert!(check(NODE_SERVING, &node, &usages).is_err());
        let admin = csr(&CertificateTemplate::client("admin").with_group("system:masters"));
        assert!(check(NODE_CLIENT, &admin, &usages).is_err());
        assert!(check(CLIENT, &admin, &["server auth".to_owned()]).is_err());
        assert!(check("example.com/other", &node, &usages).is_err());
    }
}
