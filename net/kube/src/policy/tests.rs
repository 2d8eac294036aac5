//! Tests of the policy loop. Those in `packets` run in network namespaces of their own, and need
//! root, `ip` and `nft`.

mod api;
mod lab;
mod loops;
mod packets;
mod random;
