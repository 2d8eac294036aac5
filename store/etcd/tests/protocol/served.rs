//! The server end over a store, on a port of its own.

use luthier_env::{Cancel, Env};
use luthier_store::{MemoryStore, Store};
use luthier_store_etcd::{Channel, ClientOptions, EtcdServer, EtcdStore, ServerOptions};
use std::sync::Arc;
use tokio::net::TcpListener;

/// A server that ends with the value.
#[derive(Debug)]
pub(crate) struct Served<S = MemoryStore> {
    pub(crate) env: Env,
    pub(crate) store: Arc<S>,
    pub(crate) address: String,
    stop: Cancel,
}

impl<S> Drop for Served<S> {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Over an empty store in memory.
pub(crate) async fn serve(options: ServerOptions) -> Served {
    let env = Env::real();
    let store = MemoryStore::new(&env);
    serve_with(&env, store, options, None).await
}

pub(crate) async fn serve_with<S: Store>(
    env: &Env,
    store: S,
    options: ServerOptions,
    tls: Option<Arc<rustls::ServerConfig>>,
) -> Served<S> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let store = Arc::new(store);
    let server = EtcdServer::new(env, store.clone(), options);
    let stop = Cancel::new();
    let until = stop.clone();
    let serve = async move { server.serve(listener, tls, until).await };
    env.spawn("server", serve).detach();
    Served {
        env: env.clone(),
        store,
        address,
        stop,
    }
}

impl<S> Served<S> {
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// For clients of the bare protocol.
    pub(crate) fn channel(&self) -> Channel {
        Channel::new(&self.env, [self.url()], None).expect("a good URL")
    }

    pub(crate) async fn connect(&self) -> EtcdStore {
        let connected = EtcdStore::connect(&self.env, ClientOptions::new([self.url()]));
        connected.await.expect("connects")
    }
}
