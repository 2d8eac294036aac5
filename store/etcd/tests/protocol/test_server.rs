//! An `EtcdServer` on an ephemeral port.

use luthier_env::{Cancel, Env};
use luthier_store::{MemoryStore, Store};
use luthier_store_etcd::{Channel, ClientOptions, EtcdServer, EtcdStore, ServerOptions};
use std::sync::Arc;
use tokio::net::TcpListener;

/// A running server that stops on drop.
#[derive(Debug)]
pub(crate) struct TestServer<S = MemoryStore> {
    pub(crate) env: Env,
    pub(crate) store: Arc<S>,
    pub(crate) address: String,
    stop: Cancel,
}

impl<S> Drop for TestServer<S> {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Starts a server on an empty in-memory store.
pub(crate) async fn serve(options: ServerOptions) -> TestServer {
    let env = Env::real();
    let store = MemoryStore::new(&env);
    serve_with(&env, store, options, None).await
}

pub(crate) async fn serve_with<S: Store>(
    env: &Env,
    store: S,
    options: ServerOptions,
    tls: Option<Arc<rustls::ServerConfig>>,
) -> TestServer<S> {
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a loopback port is free");
    let address = listener
        .local_addr()
        .expect("the listener has an address")
        .to_string();
    let store = Arc::new(store);
    let server = EtcdServer::new(env, store.clone(), options);
    let stop = Cancel::new();
    let until = stop.clone();
    let serve = async move { server.serve(listener, tls, until).await };
    env.spawn("server", serve).detach();
    TestServer {
        env: env.clone(),
        store,
        address,
        stop,
    }
}

impl<S> TestServer<S> {
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns a channel for the generated gRPC clients.
    pub(crate) fn channel(&self) -> Channel {
        Channel::new(&self.env, [self.url()], None).expect("the URL is valid")
    }

    pub(crate) async fn connect(&self) -> EtcdStore {
        let connected = EtcdStore::connect(&self.env, ClientOptions::new([self.url()]));
        connected.await.expect("the client connects")
    }
}
