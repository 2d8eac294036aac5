//! `luthier etcd`: a standalone store that serves the etcd API.

mod peers;

use crate::{
    Outcome,
    args::Etcd,
    data_dir::DataDir,
    datastore::{credentials, read},
    machine::shutdown_signal,
    server::open_store,
};
use luthier::{
    core::error_chain,
    env::Env,
    pki::{self, ServerIdentity},
};
use luthier_store_etcd::{EtcdServer, Member, ServerOptions};
use luthier_store_raft::{Network, Options};
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, pem::PemObject},
    server::WebPkiClientVerifier,
};
use std::{path::Path, sync::Arc};
use tokio::net::TcpListener;

pub(crate) async fn run(args: Etcd) -> Outcome {
    let env = Env::real();
    let tls = tls(&args)?;
    let mut listeners = vec![];
    for url in &args.listen_client_urls {
        listeners.push(listen("--listen-client-urls", url.trim(), tls.as_ref()).await?);
    }
    let mut metrics_listeners = vec![];
    for url in &args.listen_metrics_urls {
        metrics_listeners.push(listen("--listen-metrics-urls", url.trim(), tls.as_ref()).await?);
    }
    let urls = match &args.advertise_client_urls[..] {
        [] => listeners.iter().map(|l| l.url.clone()).collect(),
        given => given.to_vec(),
    };
    let data = DataDir::open(&args.data.data_dir)?;
    let limits = args.quota.limits().with_history(args.max_history_bytes);
    let limits = limits.with_txn(limits.txn.max(args.max_request_bytes));
    let network = peers::network(&env, &args.name, &args.peers).await?;
    let network = network.map(|n| n.with_client_urls(urls.clone()));
    if let Some(Network { address, .. }) = &network {
        println!("waiting for the other members; this member's peer URL is https://{address}");
    }
    let stop = shutdown_signal(&env);
    let store = luthier::env::select! {
        () = stop.cancelled() => return Err("interrupted before the store opened".to_owned()),
        store = open_store(&env, &data, Options::default().with_limits(limits), network) => store?,
    };
    let options = ServerOptions::default()
        .with_cluster(store.cluster())
        .with_member(Member::new(store.member(), &args.name).with_client_urls(urls))
        .with_request(args.max_request_bytes)
        .with_txn_ops(args.max_txn_ops)
        .with_progress(args.watch_progress_notify_interval);
    let server = EtcdServer::new(&env, store.clone(), options);
    let mut serving = vec![];
    for Listener { url, listener, tls } in metrics_listeners {
        let (server, stop) = (server.clone(), stop.clone());
        let serve = async move { server.serve_probes(listener, tls, stop).await };
        serving.push(env.spawn("etcd/probes", serve));
        println!("metrics and health are served at {url}");
    }
    for Listener { url, listener, tls } in listeners {
        let (server, stop) = (server.clone(), stop.clone());
        let serve = async move { server.serve(listener, tls, stop).await };
        serving.push(env.spawn("etcd", serve));
        println!("clients of etcd are served at {url}");
    }
    let ended = luthier::env::select! {
        () = stop.cancelled() => Ok(()),
        why = store.stopped() => Err(format!("the store has stopped: {}", error_chain(&why))),
    };
    stop.cancel();
    for served in serving {
        let _ = served.await;
    }
    store.close().await;
    data.release();
    ended
}

struct Listener {
    url: String,
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
}

async fn listen(flag: &str, url: &str, tls: Option<&Arc<ServerConfig>>) -> Outcome<Listener> {
    let failed = |why: String| format!("{flag}: {url}: {why}");
    let (scheme, address) = url
        .split_once("://")
        .ok_or_else(|| failed("expected a URL, such as http://localhost:2379".to_owned()))?;
    let tls = match (scheme, tls) {
        ("http", _) => None,
        ("https", Some(tls)) => Some(tls.clone()),
        ("https", None) => {
            return Err(failed(
                "https requires --cert-file and --key-file".to_owned(),
            ));
        }
        _ => {
            return Err(failed("expected the scheme http:// or https://".to_owned()));
        }
    };
    let listener = TcpListener::bind(address.trim_end_matches('/')).await;
    let listener = listener.map_err(|e| failed(e.to_string()))?;
    let port = listener
        .local_addr()
        .map_err(|e| failed(e.to_string()))?
        .port();
    let url = match address.trim_end_matches('/').rsplit_once(':') {
        Some((host, _)) => format!("{scheme}://{host}:{port}"),
        None => url.to_owned(),
    };
    Ok(Listener { url, listener, tls })
}

fn tls(args: &Etcd) -> Outcome<Option<Arc<ServerConfig>>> {
    let (Some(certificate), Some(key)) = (&args.cert_file, &args.key_file) else {
        return Ok(None);
    };
    let identity = credentials("--cert-file", certificate, key)?;
    let identity =
        ServerIdentity::new(&identity).map_err(|e| format!("--cert-file: {}", error_chain(&e)))?;
    let tls = ServerConfig::builder_with_provider(pki::provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| e.to_string())?;
    let tls = match &args.trusted_ca_file {
        None => tls.with_no_client_auth(),
        Some(file) => {
            let roots = Arc::new(trusted_roots(file)?);
            let clients = WebPkiClientVerifier::builder_with_provider(roots, pki::provider());
            let clients = clients
                .build()
                .map_err(|e| format!("--trusted-ca-file: {}: {e}", file.display()))?;
            tls.with_client_cert_verifier(clients)
        }
    };
    let mut tls = tls.with_cert_resolver(Arc::new(identity));
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Some(Arc::new(tls)))
}

fn trusted_roots(file: &Path) -> Outcome<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(read(file)?.as_bytes()) {
        let added = certificate.map_err(|e| e.to_string());
        let added = added.and_then(|c| roots.add(c).map_err(|e| e.to_string()));
        added.map_err(|e| format!("--trusted-ca-file: {}: {e}", file.display()))?;
    }
    Ok(roots)
}
