//! Runs the operator in a pod, and serves its webhooks on port 8443 with the certificate in `/tls`.
//! It stops on SIGTERM.

use futures::{StreamExt, stream};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use luthier_example_webhooks::{Error, run, webhooks};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use std::sync::Arc;
use tokio::{
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
};
use tokio_rustls::TlsAcceptor;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    // The first process of a container ignores a signal for which it has no handler.
    let mut terminate = signal(SignalKind::terminate())?;

    let chain = CertificateDer::pem_file_iter("/tls/tls.crt")?.collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_file("/tls/tls.key")?;
    #[allow(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider);
    let config = config
        .with_safe_default_protocol_versions()?
        .with_no_client_auth();
    let tls = TlsAcceptor::from(Arc::new(config.with_single_cert(chain, key)?));
    let listener = TcpListener::bind("0.0.0.0:8443").await?;
    let connections = stream::poll_fn(|cx| listener.poll_accept(cx).map(Some));
    let serving = connections.for_each_concurrent(None, async |accepted| {
        if let Err(error) = async { serve(&tls, accepted?.0).await }.await {
            eprintln!("a connection failed: {error}");
        }
    });
    let operator = run(kube::Client::try_default().await?);
    tokio::select! {
        biased;
        _ = terminate.recv() => Ok(()),
        ended = operator => ended,
        () = serving => Ok(()),
    }
}

async fn serve(tls: &TlsAcceptor, socket: TcpStream) -> Result<(), Error> {
    let stream = TokioIo::new(tls.accept(socket).await?);
    Ok(http1::Builder::new()
        .serve_connection(stream, service_fn(webhooks))
        .await?)
}
