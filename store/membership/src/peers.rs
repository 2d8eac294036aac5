//! The certificates and the addresses by which the members of a Raft store reach each other.

use crate::{Error, ErrorKind};
use luthier_env::Env;
use luthier_pki::{CertificateTemplate, Result, ServerIdentity, Subject};
use luthier_store_raft::Tls;
use rustls::pki_types::{CertificateDer, ServerName};
use std::{net::IpAddr, sync::Arc};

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

/// Checks the peer addresses of a server that is about to join one on another machine: its `own`,
/// and those of the `members`.
///
/// ```
/// use luthier_membership::check_remote_join;
///
/// let [own, loopback] = [[192, 0, 2, 1], [127, 0, 1, 1]].map(Into::into);
/// assert!(check_remote_join(Some(own), &[]).is_ok());
/// assert!(check_remote_join(Some(own), &[loopback]).is_err());
/// ```
///
/// # Errors
/// [`Invalid`](ErrorKind::Invalid) if one is loopback. Raft's responses would not arrive, and the
/// join would wait for ever.
pub fn check_remote_join(own: Option<IpAddr>, members: &[IpAddr]) -> crate::Result<()> {
    let (whose, address) = match (own, members.iter().find(|ip| ip.is_loopback())) {
        (Some(own), _) if own.is_loopback() => ("this server", own),
        (_, Some(member)) => ("a server of that cluster", *member),
        _ => return Ok(()),
    };
    let why = format!("{whose} has the loopback address {address}");
    Err(Error::new(ErrorKind::Invalid, "join", "the cluster", why))
}

pub(crate) fn dns_name<N: PeerNames>() -> ServerName<'static> {
    ServerName::try_from(N::DNS_NAME).expect("the constant should be a DNS name")
}

fn is_peer<N: PeerNames>(certificate: &CertificateDer<'_>) -> bool {
    Subject::of(certificate).is_ok_and(|subject| subject.groups.iter().any(|one| one == N::GROUP))
}
