//! Tests over real sockets: our client and server against each other.

mod client;
mod contract;
mod contract_table;
mod hostile;
mod robustness;
mod server;
mod test_server;
