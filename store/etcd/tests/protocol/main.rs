//! Tests over real sockets: our client and server, against each other and against etcd.

mod client;
mod contract;
mod etcd;
mod etcdctl;
mod hostile;
mod robustness;
mod server;
mod test_server;
