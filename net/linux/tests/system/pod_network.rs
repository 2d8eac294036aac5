//! Tests against the kernel. Each runs in network namespaces of its own, and needs root, `ip` and
//! `nft`.

pub(crate) mod lab;
mod lifecycle;
mod modes;
mod traffic;
