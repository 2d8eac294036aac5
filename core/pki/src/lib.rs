//! A cluster's certificate authority (CA), certificates and join tokens.
//!
//! Start with [`PkiDir`], which stores all keys and certificates in one directory. Its parts can
//! also be used alone:
//!
//! - [`CertificateAuthority`] issues certificates from a [`CertificateTemplate`] and signs the PKCS
//!   #10 request of a `CertificateSigningRequest`.
//! - [`server_config`] and [`client_config`] build rustls configurations. They verify peers with
//!   [`Roots`], by the rules of Go, and [`explain_tls_error`] words their failures.
//! - [`JoinToken`] lets a new machine verify that it has reached the right cluster.
//! - [`RenewalTimer`] paces that machine's requests for new certificates.
//! - [`TokenKey`] signs service account tokens.
//! - [`kubeconfig`] renders a kubeconfig file.
//!
//! ```
//! use luthier_env::Env;
//! use luthier_pki::{CertificateTemplate, JoinToken, PkiDir, kubeconfig};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
//! # let folder = tempfile::tempdir().unwrap();
//! let pki = PkiDir::open(Env::real(), folder.path())?;
//! let template = CertificateTemplate::client("admin").with_group("system:masters");
//! let admin = pki.credentials("admin", &template)?;
//! let ca = pki.authority().certificate_pem();
//! let text = kubeconfig("luthier", "https://127.0.0.1:6443", ca, &admin);
//! assert!(text.contains("client-certificate-data"));
//!
//! let token = JoinToken::new(pki.authority(), "abcdef", "0123456789abcdef")?;
//! assert_eq!(token.to_string().parse::<JoinToken>()?, token);
//! # Ok::<(), luthier_pki::Error>(())
//! # }).unwrap();
//! ```
//!
//! # Guarantees
//! - Keys are stored in files of mode 0600, in directories of mode 0700. Files are replaced
//!   atomically, so an identity's certificate and key always match.
//! - Certificates are reused after a restart, and reissued after 80% of their lifetime.
//! - No certificate is issued at a date that [`check_clock`] rejects, except in a simulation.
//! - Time comes from the [`Env`](luthier_env::Env), including in handshakes. Keys and signatures
//!   use system randomness even in a simulation, because ring accepts no other source.
//!
//! # Caveats
//! The cluster CA signs both API server and client certificates; extended key usage separates them.
//! Nodes choose their own names, so their serving certificates come from a second CA,
//! [`CertificateAuthority::for_nodes`]. Certificates are valid for a year and CAs for ten. There is
//! no revocation list in TLS: a server that revokes names checks each peer's [`Generation`].

mod alt_name;
mod authority;
mod clock;
mod compat;
mod control_plane_keys;
mod credentials;
mod der;
mod directory;
mod error;
mod file;
mod join;
mod key_format;
mod kubeconfig;
mod pem_text;
mod provider;
mod rejection;
mod renewal;
mod request;
mod revocation;
mod sealing;
mod signature;
mod template;
mod tls;
mod token_key;
mod trust;
mod unverified;
mod validity;
mod verify;

pub use authority::CertificateAuthority;
pub use clock::{check_clock, check_clock_of};
#[allow(deprecated)]
pub use compat::{Authority, Directory, MasterKeys, Template};
pub use control_plane_keys::ControlPlaneKeys;
pub use credentials::Credentials;
pub use directory::PkiDir;
pub use error::{Error, ErrorKind, Result};
pub use join::{JoinToken, PinnedAuthority};
pub use kubeconfig::{
    kubeconfig, kubeconfig_with_local_context, kubeconfig_with_token, local_context,
};
#[doc(hidden)]
pub use pem_text::{only_certificates, read_pem};
pub use provider::provider;
pub use rejection::{CertificateError, explain_tls_error};
pub use renewal::RenewalTimer;
pub use request::SigningRequest;
pub use revocation::{Generation, Revocation};
pub use sealing::{seal_keys, unseal_keys};
pub use template::{CertificateTemplate, Subject};
pub use tls::{
    ServerIdentity, ServerTls, client_config, client_config_with, client_verifier, server_config,
    server_verifier,
};
pub use token_key::TokenKey;
pub use trust::Trust;
pub use unverified::AnyServerCertificate;
pub use validity::Validity;
pub use verify::Roots;
