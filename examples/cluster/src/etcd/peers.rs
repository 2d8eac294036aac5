//! Peer networking for `luthier etcd`.

use crate::{
    Outcome,
    args::{ClusterState, EtcdPeers},
    datastore::{credentials, read},
};
use luthier::{
    core::error_chain,
    env::Env,
    pki::{self, ServerIdentity},
};
use luthier_store_etcd::peer_address;
use luthier_store_raft::{Network, TcpTransport, Tls};
use std::{net::SocketAddr, sync::Arc};

/// Binds the peer listener. Returns `None` for a standalone member.
pub(super) async fn network(env: &Env, name: &str, args: &EtcdPeers) -> Outcome<Option<Network>> {
    let Some(url) = &args.listen_peer_urls else {
        return Ok(None);
    };
    // Scripts pass an http:// peer URL to a single etcd only to move it off the default port.
    let single =
        args.initial_cluster.len() <= 1 && matches!(args.initial_cluster_state, ClusterState::New);
    if single && url.starts_with("http://") {
        println!("running standalone, not listening at {url}: members always use TLS");
        return Ok(None);
    }
    let listen = address("--listen-peer-urls", url)?;
    let (own, all) = members(name, listen, args)?;
    let failed = |why: String| format!("--listen-peer-urls: {url}: {why}");
    let found = tokio::net::lookup_host(listen).await;
    let at = found.map_err(|e| failed(e.to_string()))?.next();
    let at = at.ok_or_else(|| failed("the host has no address".to_owned()))?;
    let transport = TcpTransport::bind(env, at, tls(env, args)?).await;
    let network = Network::new(transport.map_err(|e| failed(e.to_string()))?, own).with_name(name);
    Ok(Some(match args.initial_cluster_state {
        ClusterState::New => network.with_initial_cluster(all),
        ClusterState::Existing => network.with_join(all),
    }))
}

fn address<'a>(flag: &str, url: &'a str) -> Outcome<&'a str> {
    peer_address(url.trim()).ok_or_else(|| {
        format!(
            "{flag}: expected one URL, such as https://10.0.0.1:2380, not `{url}`; members always use TLS"
        )
    })
}

/// Returns this member's peer address and the addresses of the initial cluster.
fn members<'a>(
    name: &str,
    listen: &'a str,
    args: &'a EtcdPeers,
) -> Outcome<(&'a str, Vec<&'a str>)> {
    const ADVERTISE: &str = "--initial-advertise-peer-urls";
    let (mut listed, mut all) = (None, vec![]);
    for member in &args.initial_cluster {
        let parts = member.split_once('=');
        let (member_name, url) = parts.ok_or_else(|| {
            format!("invalid value `{member}` for --initial-cluster: expected name=URL")
        })?;
        let address = address("--initial-cluster", url)?;
        if all.contains(&address) || member_name.trim() == name && listed.replace(address).is_some()
        {
            return Err(format!(
                "--initial-cluster: `{member}` repeats a name or a URL"
            ));
        }
        all.push(address);
    }
    let own = match &args.initial_advertise_peer_urls {
        Some(url) => address(ADVERTISE, url)?,
        None => listed.unwrap_or(listen),
    };
    if own
        .parse()
        .is_ok_and(|a: SocketAddr| a.ip().is_unspecified() || a.port() == 0)
    {
        return Err(format!(
            "{ADVERTISE}: other members cannot connect to {own}; set a specific IP and port"
        ));
    }
    if !all.is_empty() && listed != Some(own) {
        return Err(format!(
            "--initial-cluster: this member is missing: {name}=https://{own}"
        ));
    }
    Ok((own, all))
}

fn tls(env: &Env, args: &EtcdPeers) -> Outcome<Tls> {
    let files = (
        &args.peer_cert_file,
        &args.peer_key_file,
        &args.peer_trusted_ca_file,
    );
    let (Some(certificate), Some(key), Some(trusted)) = files else {
        return Err(
            "--listen-peer-urls requires --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
                .to_owned(),
        );
    };
    let server_credentials = credentials("--peer-cert-file", certificate, key)?;
    let identity = ServerIdentity::new(&server_credentials)
        .map_err(|e| format!("--peer-cert-file: {}", error_chain(&e)))?;
    let client_credentials = match (&args.peer_client_cert_file, &args.peer_client_key_file) {
        (Some(certificate), Some(key)) => credentials("--peer-client-cert-file", certificate, key)?,
        _ => server_credentials,
    };
    let authority = read(trusted)?;
    let failed = |e: luthier::pki::Error| {
        format!(
            "--peer-trusted-ca-file: {}: {}",
            trusted.display(),
            error_chain(&e)
        )
    };
    let server = pki::server_config(env, &identity, &authority).map_err(failed)?;
    let client = pki::client_config(env, &authority, Some(&client_credentials)).map_err(failed)?;
    // The transport rejects peers without a certificate, so any verified one is accepted.
    Ok(Tls::new(server, Arc::new(client), None, |_| true))
}
