//! The etcd v3 protocol over real sockets: our client and server, with each other and with etcd.

mod client;
mod contract;
mod etcd;
mod etcdctl;
mod hostile;
mod robustness;
mod served;
mod server;
