//! The description of a certificate to issue.

use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The subject of a certificate, as a Kubernetes user and its groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subject {
    /// The user name: the common name (CN).
    pub user: String,
    /// The groups: the organizations (O), in order.
    pub groups: Vec<String>,
}

/// The subject, names, usages and lifetime of a certificate to issue.
///
/// ```
/// let template = luthier_pki::CertificateTemplate::client("ann").with_group("dev");
/// assert!(template.client && !template.server);
/// assert_eq!(template.subject.groups, ["dev"]);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "CertificateParams")]
pub struct CertificateTemplate {
    /// The certificate's subject.
    pub subject: Subject,
    /// The subject alternative names of a server: DNS names and IP addresses.
    pub names: Vec<String>,
    /// Whether the certificate allows server authentication.
    pub server: bool,
    /// Whether the certificate allows client authentication.
    pub client: bool,
    /// The length of the validity period. The default is one year.
    pub lifetime: Duration,
}

impl CertificateTemplate {
    fn new(user: impl Into<String>) -> Self {
        Self {
            subject: Subject {
                user: user.into(),
                groups: Vec::new(),
            },
            names: Vec::new(),
            server: false,
            client: false,
            lifetime: DAY * 365,
        }
    }

    /// Returns a template for a client certificate of `user`.
    pub fn client(user: impl Into<String>) -> Self {
        Self {
            client: true,
            ..Self::new(user)
        }
    }

    /// Returns a template for a serving certificate with these DNS names and IP addresses.
    pub fn server<N: Into<String>>(
        user: impl Into<String>,
        names: impl IntoIterator<Item = N>,
    ) -> Self {
        Self {
            server: true,
            names: names.into_iter().map(Into::into).collect(),
            ..Self::new(user)
        }
    }

    /// Returns the template for a kubelet's client certificate.
    pub fn kubelet_client(node: &str) -> Self {
        Self::client(format!("system:node:{node}")).with_group("system:nodes")
    }

    /// Returns the template for a kubelet's serving certificate.
    pub fn kubelet_server<N: Into<String>>(node: &str, names: impl IntoIterator<Item = N>) -> Self {
        Self::server(format!("system:node:{node}"), names).with_group("system:nodes")
    }

    /// Adds a group to the subject.
    #[must_use]
    pub fn with_group(mut self, group: impl Into<String>) -> Self {
        self.subject.groups.push(group.into());
        self
    }

    /// Sets the lifetime. A certificate never outlives its CA.
    #[must_use]
    pub fn with_lifetime(mut self, lifetime: Duration) -> Self {
        self.lifetime = lifetime;
        self
    }
}
