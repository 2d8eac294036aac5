//! The certificates by which the members of a Raft store recognize each other.

use luthier_env::Env;
use luthier_pki::{CertificateTemplate, Result, ServerIdentity, Subject};
use luthier_store_raft::Tls;
use rustls::pki_types::{CertificateDer, ServerName};
use std::sync::Arc;

/// The names in the certificates of a cluster's servers. The CA must give neither the DNS name nor
/// the group to anyone else, and they must not change between releases.
pub trait PeerNames {
    /// The common name.
    const USER: &'static str;
    /// The name that a member expects of the one that it dials, whatever its address.
    const DNS_NAME: &'static str;
    /// The group that a member requires of those that dial it.
    const GROUP: &'static str;
}

/// Returns mutual TLS between the members of a Raft store.
///
/// `issue` is called for a server's certificate and for a client's. If it renews them, that applies
/// from the next handshake on.
///
/// # Errors
/// Fails if `issue` does, or if `authority_pem` is not a certificate.
///
/// # Panics
/// If [`PeerNames::DNS_NAME`] is not a DNS name.
pub fn peer_tls<N: PeerNames>(
    env: &Env,
    authority_pem: &str,
    issue: impl Fn(CertificateTemplate) -> Result<ServerIdentity>,
) -> Result<Tls> {
    let server = issue(CertificateTemplate::server(N::USER, [N::DNS_NAME]).with_group(N::GROUP))?;
    let accepting = luthier_pki::server_config(env, &server, authority_pem)?;

    let client = issue(CertificateTemplate::client(N::USER).with_group(N::GROUP))?;
    let mut dialing = luthier_pki::client_config(env, authority_pem, None)?;
    dialing.client_auth_cert_resolver = Arc::new(client);

    let dialing = Arc::new(dialing);
    Ok(Tls::new(accepting, dialing, dns_name::<N>(), is_peer::<N>))
}

pub(crate) fn dns_name<N: PeerNames>() -> ServerName<'static> {
    ServerName::try_from(N::DNS_NAME).expect("the constant should be a DNS name")
}

fn is_peer<N: PeerNames>(certificate: &CertificateDer<'_>) -> bool {
    Subject::of(certificate).is_ok_and(|subject| subject.groups.iter().any(|one| one == N::GROUP))
}
