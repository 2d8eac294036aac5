//! Tests with real packets. Each runs in network namespaces of its own, and needs root, `ip` and
//! `nft`.

mod addresses;
mod changes;
mod lab;
mod traffic;
