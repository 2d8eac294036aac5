//! Tests of our client against etcd, and of our server against etcdctl.

mod client;
mod contract;
#[path = "../protocol/contract_table.rs"]
mod contract_table;
mod etcd;
mod etcdctl;
#[path = "../protocol/test_server.rs"]
#[allow(dead_code, reason = "the protocol tests use the rest")]
mod test_server;
