//! A load balancer with TLS on loopback, which sends each request to the next replica.

use hyper::{Request, Response, body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use luthier::env::{Env, Task};
use luthier_lab::Outcome;
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::RwLock,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, crypto::ring},
};

pub(crate) struct LoadBalancer {
    address: SocketAddr,
    certificate_pem: String,
    backends: Arc<Backends>,
    _accepting: Task<()>,
}

struct Backends {
    env: Env,
    /// Read until the head of a response has arrived, so that a removal waits for those requests.
    addresses: RwLock<Vec<SocketAddr>>,
    requests: AtomicUsize,
}

impl LoadBalancer {
    pub(crate) async fn start(env: &Env) -> Outcome<Self> {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        #[allow(deprecated, reason = "ring has no post-quantum key exchange")]
        let provider = Arc::new(ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], own.signing_key.into())?;
        let acceptor = TlsAcceptor::from(Arc::new(config));

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let backends = Arc::new(Backends {
            env: env.clone(),
            addresses: RwLock::default(),
            requests: AtomicUsize::new(0),
        });
        Ok(Self {
            address: listener.local_addr()?,
            certificate_pem: own.cert.pem(),
            backends: backends.clone(),
            _accepting: env.spawn("balancer", accept(listener, acceptor, backends)),
        })
    }

    pub(crate) fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    pub(crate) fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    pub(crate) fn add(&self, replica: SocketAddr) {
        self.backends.addresses.blocking_write().push(replica);
    }

    /// Sends no further request to a replica. Its watches go on.
    pub(crate) fn remove(&self, replica: SocketAddr) {
        let mut addresses = self.backends.addresses.blocking_write();
        addresses.retain(|address| *address != replica);
    }
}

async fn accept(listener: TcpListener, acceptor: TlsAcceptor, backends: Arc<Backends>) {
    while let Ok((stream, _)) = listener.accept().await {
        let connection = converse(stream, acceptor.clone(), backends.clone());
        backends.env.spawn("client", connection).detach();
    }
}

async fn converse(stream: TcpStream, acceptor: TlsAcceptor, backends: Arc<Backends>) -> Outcome {
    stream.set_nodelay(true)?;
    let stream = TokioIo::new(acceptor.accept(stream).await?);
    let service = service_fn(|request| backends.clone().forward(request));
    let server = hyper::server::conn::http1::Builder::new();
    Ok(server.serve_connection(stream, service).await?)
}

impl Backends {
    async fn forward(self: Arc<Self>, request: Request<Incoming>) -> Outcome<Response<Incoming>> {
        let addresses = self.addresses.read().await;
        let turn = self.requests.fetch_add(1, Ordering::Relaxed);
        let stream = TcpStream::connect(addresses[turn % addresses.len()]).await?;
        stream.set_nodelay(true)?;

        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await?;
        self.env.spawn("replica", connection).detach();
        Ok(sender.send_request(request).await?)
    }
}
