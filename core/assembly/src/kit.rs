//! The internals that `luthier-testing` uses. They may change in any release, and `luthier` does
//! not re-export them.

pub use crate::manifests::{
    apply::{Applier, DEFINITION_KIND, described, is_established, rank},
    parse::{Manifest, flatten, has_manifest_extension, parse},
};
pub use crate::node_rights::allow_node_network;
#[cfg(all(feature = "worker", feature = "testing"))]
pub use crate::worker::given::{GivenCluster, cluster_dns, connect_to_kubelet, image_store_in};

use crate::{Error, https::Pki};
use luthier_env::Env;
use luthier_pki::{CertificateAuthority, ServerTls};
use std::{net::SocketAddr, sync::Arc};

/// Returns the TLS settings for an API at `address` with a certificate of `authority`, and an
/// administrator's kubeconfig for it. The users' CA is new, and exists only in memory.
pub fn ephemeral_credentials(
    env: &Env,
    authority: Arc<CertificateAuthority>,
    address: SocketAddr,
) -> Result<(ServerTls, String), Error> {
    let users = Pki::ephemeral(env)?;
    let url = format!("https://{address}");
    let kubeconfig = luthier_pki::kubeconfig(
        "luthier",
        &url,
        authority.certificate_pem(),
        &users.admin()?,
    );

    let identity = Pki::in_memory(env, authority).api_identity([address.ip().to_string()], &[])?;
    Ok((users.serving_as(&identity, None)?, kubeconfig))
}

/// Returns a builder on which a test cannot replace the store or the election that its cluster has set.
pub fn strict_builder(env: Env) -> crate::Builder {
    let mut builder = crate::ControlPlane::builder(env);
    builder.is_strict = true;
    builder
}

/// Creates the store that a control plane without a data directory would create.
pub fn memory_store(env: &Env) -> luthier_store::MemoryStore {
    crate::compaction::memory_store(env)
}

/// Changes the controllers' options, whether they are the given or the default ones.
#[cfg(feature = "controllers")]
pub fn adjust_controllers(
    builder: crate::Builder,
    adjust: impl FnOnce(luthier_controllers::Options) -> luthier_controllers::Options + Send + 'static,
) -> crate::Builder {
    builder.adjust_controllers(adjust)
}
