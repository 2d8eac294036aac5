//! Pod networks across hosts: attachments, overlays, Services, policies and failures.
//!
//! The test's thread is on the switch, which has no route to pods or ClusterIPs. It is the client
//! outside the cluster.

mod cni_failures;
mod dns;
mod host_failures;
mod kube_proxy;
mod mesh;
mod modes;
mod own_ipam;
mod policy;
mod probe;
mod upgrades;
mod web;
