//! A cluster's certificate authority, the certificates it issues, and the tokens by which machines join.
//!
//! [`Directory`] keeps everything below one folder and is where most users begin. What it is made of can be used alone:
//! an [`Authority`] issues certificates from a [`Template`] and signs requests (PKCS #10) as a
//! `CertificateSigningRequest` carries them; [`server_config`] and [`client_config`] make rustls configurations; a
//! [`JoinToken`] lets a machine that knows nothing else find out whether it talks to the right cluster;
//! a [`TokenKey`] signs service account tokens; [`kubeconfig`] writes what kubectl reads.
//!
//! ```
//! use luthier_env::Env;
//! use luthier_pki::{Directory, JoinToken, Template, kubeconfig};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
//! # let folder = tempfile::tempdir().unwrap();
//! let pki = Directory::open(Env::real(), folder.path())?;
//! let admin = pki.credentials("admin", &Template::client("admin").with_group("system:masters"))?;
//! let text = kubeconfig("luthier", "https://127.0.0.1:6443", pki.authority().certificate_pem(), &admin);
//! assert!(text.contains("client-certificate-data"));
//!
//! let token = JoinToken::new(pki.authority(), "abcdef", "0123456789abcdef")?;
//! assert_eq!(token.to_string().parse::<JoinToken>()?, token);
//! # Ok::<(), luthier_pki::Error>(())
//! # }).unwrap();
//! ```
//!
//! # Guarantees
//! - Keys are files of mode 0600 in folders of mode 0700. A file is replaced whole or not at all, so certificate and key
//!   of one identity always fit together.
//! - What was issued is used again after a restart, and issued anew once four fifths of its life are over.
//! - Time comes from the [`Env`](luthier_env::Env), in handshakes too. Keys and signatures take their randomness from the
//!   system, also in a simulation: ring lets nobody choose it.
//!
//! # Caveats
//! The cluster's authority signs the API's servers and all clients; extended key usage keeps them
//! apart. Nodes choose their own names, so their serving certificates come from a second authority,
//! [`Authority::for_nodes`]. Certificates last a year and authorities ten. There is no revocation
//! list: a certificate is good until it expires.

mod authority;
mod credentials;
mod der;
mod directory;
mod error;
mod file;
mod join;
mod kubeconfig;
mod master_keys;
mod request;
mod template;
mod tls;
mod token_key;
mod unverified;

pub use authority::Authority;
pub use credentials::{Credentials, Validity};
pub use directory::Directory;
pub use error::{Error, ErrorKind, Result};
pub use join::{JoinToken, PinnedAuthority};
pub use kubeconfig::{kubeconfig, kubeconfig_with_token};
pub use master_keys::MasterKeys;
pub use request::SigningRequest;
pub use template::{Subject, Template};
pub use tls::{ServerIdentity, client_config, provider, server_config, server_verifier};
pub use token_key::TokenKey;
pub use unverified::AnyServerCertificate;
