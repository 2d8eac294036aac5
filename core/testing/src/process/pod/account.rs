//! The addresses and credentials by which a program finds the API.
//!
//! Source of the variables: `pkg/kubelet/envvars/envvars.go`.

use super::Pod;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::json;

const ADDRESS: &str = "10.96.0.1";
const NAMES: [&str; 5] = [
    ADDRESS,
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];
/// The API without TLS, which no mock may replace. The kubeconfig has the address, so that it also
/// serves a subprocess without a resolver, and a build of kube without TLS.
pub(crate) const KUBECONFIG_HOSTS: [&str; 2] = ["10.96.0.1:80", "kubernetes.default.svc:80"];
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
/// 2100-01-01.
const TOKEN_EXPIRY_UNIX_SECONDS: u64 = 4_102_444_800;

pub(super) const SERVICE_VARIABLES: [(&str, &str); 8] = [
    ("KUBERNETES_SERVICE_HOST", ADDRESS),
    ("KUBERNETES_SERVICE_PORT", "443"),
    ("KUBERNETES_SERVICE_PORT_HTTPS", "443"),
    ("KUBERNETES_PORT", "tcp://10.96.0.1:443"),
    ("KUBERNETES_PORT_443_TCP", "tcp://10.96.0.1:443"),
    ("KUBERNETES_PORT_443_TCP_ADDR", ADDRESS),
    ("KUBERNETES_PORT_443_TCP_PORT", "443"),
    ("KUBERNETES_PORT_443_TCP_PROTO", "tcp"),
];

pub(crate) fn is_api(name: &str, port: u16) -> bool {
    NAMES.contains(&name) && matches!(port, 80 | 443)
}

impl Pod {
    /// Returns a JWT with the claims of a service account's token, for programs that read them.
    ///
    /// The connection has the identity, so nothing verifies it. A real signature would differ
    /// between two runs of a seed.
    pub(super) fn token(&self, audience: Option<&str>) -> String {
        let claims = json!({
            "iss": ISSUER,
            "aud": [audience.unwrap_or(ISSUER)],
            "sub": self.user,
            "exp": TOKEN_EXPIRY_UNIX_SECONDS,
            "kubernetes.io": {
                "namespace": self.namespace,
                "pod": { "name": self.name },
                "serviceaccount": { "name": self.user.rsplit(':').next() },
            },
        });
        let parts = [r#"{"alg":"RS256"}"#, &claims.to_string(), "unsigned"];
        parts
            .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part))
            .join(".")
    }

    pub(super) fn kubeconfig(&self, authority_pem: &str) -> String {
        let cluster = json!({
            "server": format!("http://{}", KUBECONFIG_HOSTS[0]),
            "certificate-authority-data": BASE64_STANDARD.encode(authority_pem),
            // The client for Node.js refuses plain HTTP without this.
            "insecure-skip-tls-verify": true,
        });
        let context = json!({ "cluster": "test", "user": "test", "namespace": self.namespace });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{ "name": "test", "cluster": cluster }],
            "contexts": [{ "name": "test", "context": context }],
            "users": [{ "name": "test", "user": { "token": self.token(None) } }],
        });
        config.to_string()
    }
}
