//! A process that is root only of a node's namespaces, and so has two networks.

pub(crate) use luthier_net_node::namespace::{Machine, in_node};
pub(crate) use luthier_rootless::is_machine_root;

use luthier_rootless::Namespaces;
use std::path::Path;

/// Returns whether this process has entered a node's namespaces.
pub(crate) fn is_active() -> bool {
    Namespaces::current().is_some()
}

/// Returns the run directory of the namespaces that this process has entered.
pub(crate) fn run_dir() -> Option<&'static Path> {
    Namespaces::current().map(Namespaces::run_dir)
}

/// Returns a client that sends from the machine's network, whichever thread uses it. An API
/// server in this process calls its webhooks from the thread of the request.
pub(crate) fn client(machine: &Machine, client: kube::Client) -> kube::Client {
    if !is_active() {
        return client;
    }
    let namespace = client.default_namespace().to_owned();
    let machine = machine.clone();
    let send = move |request: http::Request<kube::client::Body>| {
        let machine = machine.clone();
        let client = client.clone();
        async move { machine.run(async move { client.send(request).await }).await }
    };
    kube::Client::new(tower::service_fn(send), namespace)
}
