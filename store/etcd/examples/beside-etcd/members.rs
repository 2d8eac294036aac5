//! Raft members connected over loopback with mutual TLS.

use crate::BenchResult;
use luthier_env::{Env, RealDisk};
use luthier_pki::{CertificateTemplate, PkiDir, ServerIdentity};
use luthier_store_raft::{Network, Options, RaftStore, TcpTransport, Tls};
use std::{fs, path::Path, sync::Arc};

/// Opens a member in `dir`. `first` is the first member's directory, which holds the CA and the
/// address to join.
pub(crate) async fn open(
    env: &Env,
    dir: &Path,
    first: &Path,
    learns: bool,
    options: Options,
) -> BenchResult<Arc<RaftStore>> {
    let pki = PkiDir::open(env.clone(), first.join("pki"))?;
    let authority = pki.authority();
    let server_cert =
        authority.issue(env, &CertificateTemplate::server("member", ["127.0.0.1"]))?;
    let client_cert = authority.issue(env, &CertificateTemplate::client("member"))?;
    let trusted = authority.certificate_pem();
    let server = luthier_pki::server_config(env, &ServerIdentity::new(&server_cert)?, trusted)?;
    let client = luthier_pki::client_config(env, trusted, Some(&client_cert))?;
    let tls = Tls::new(server, Arc::new(client), None, |_| true);
    let transport = TcpTransport::bind(env, "127.0.0.1:0".parse()?, tls).await?;
    let address = transport.address().to_string();
    let join = fs::read_to_string(first.join("address")).ok();
    fs::write(dir.join("address"), &address)?;
    let mut network = Network::new(transport, address).with_join(join);
    network.learns = learns;
    let disk = Arc::new(RealDisk::new(dir.join("store"))?);
    Ok(Arc::new(
        RaftStore::open_member(env, disk, options, network).await?,
    ))
}
