//! `luthier etcd`: a standalone store that serves the etcd API.

mod compaction;

use crate::{
    Outcome,
    args::{self, ClusterState, Etcd},
    machine::shutdown_signal,
    output::announce,
};
use compaction::Compactor;
use luthier_assembly::admin::{EtcdBuilder, EtcdMember, EtcdPeers};
use luthier_env::{Env, select};
use luthier_store_etcd::ServerOptions;

pub(crate) async fn run(args: Etcd) -> Outcome {
    let env = Env::real();
    let compactor = Compactor::new(args.auto_compaction_mode, &args.auto_compaction_retention)?;
    let options = ServerOptions::default()
        .with_request(args.max_request_bytes)
        .with_txn_ops(args.max_txn_ops)
        .with_progress(args.watch_progress_notify_interval);
    let mut builder = EtcdMember::builder(env.clone(), args.data.data_dir)
        .with_name(args.name)
        .with_limits(args.quota.limits().with_history(args.max_history_bytes))
        .with_options(options);
    builder = (args.listen_client_urls.iter()).fold(builder, EtcdBuilder::listen);
    builder = (args.listen_metrics_urls.iter()).fold(builder, EtcdBuilder::listen_metrics);
    builder = (args.advertise_client_urls.iter()).fold(builder, EtcdBuilder::with_advertised_url);
    if let (Some(certificate), Some(key)) = (args.cert_file, args.key_file) {
        builder = builder.with_tls(certificate, key);
    }
    builder = (args.trusted_ca_file.iter()).fold(builder, EtcdBuilder::with_client_ca);
    builder = (peers(args.peers)?.into_iter()).fold(builder, EtcdBuilder::with_peers);

    let bound = builder.bind().await?;
    if let Some(url) = bound.peer_url() {
        announce(&format!(
            "waiting for the other members; this member's peer URL is {url}"
        ));
    }
    let stop = shutdown_signal(&env);
    let member = select! {
        () = stop.cancelled() => return Err("interrupted before the store opened".into()),
        member = bound.start() => member?,
    };
    for url in member.metrics_urls() {
        announce(&format!("metrics and health are served at {url}"));
    }
    for url in member.client_urls() {
        announce(&format!("clients of etcd are served at {url}"));
    }
    let compaction = async {
        match compactor {
            Some(compactor) => compactor.run(env.clone(), member.store().clone()).await,
            None => std::future::pending().await,
        }
    };
    let ended = select! {
        () = compaction => Ok(()),
        () = stop.cancelled() => Ok(()),
        why = member.failed() => Err(why.into()),
    };
    member.stop().await;
    ended
}

/// Returns `None` for a standalone member.
fn peers(args: args::EtcdPeers) -> Outcome<Option<EtcdPeers>> {
    let Some(url) = args.listen_peer_urls else {
        return Ok(None);
    };
    let mut peers = EtcdPeers::new(&url);
    if args.initial_cluster_state == ClusterState::Existing {
        peers = peers.join_existing();
    } else if args.initial_cluster.len() <= 1 && url.starts_with("http://") {
        // Scripts pass an http:// peer URL to a single etcd only to move it off the default port.
        announce(&format!(
            "running standalone, not listening at {url}: members always use TLS"
        ));
        return Ok(None);
    }
    for member in args.initial_cluster {
        let (name, url) = member.split_once('=').ok_or_else(|| {
            format!("invalid value `{member}` for --initial-cluster: expected name=URL")
        })?;
        peers = peers.with_member(name, url);
    }
    peers = (args.initial_advertise_peer_urls.iter()).fold(peers, EtcdPeers::with_advertised_url);
    let identity = args.peer_cert_file.zip(args.peer_key_file);
    if let (Some((certificate, key)), Some(ca)) = (identity, args.peer_trusted_ca_file) {
        peers = peers.with_tls(certificate, key, ca);
    }
    if let Some((certificate, key)) = args.peer_client_cert_file.zip(args.peer_client_key_file) {
        peers = peers.with_client_certificate(certificate, key);
    }
    Ok(Some(peers))
}
