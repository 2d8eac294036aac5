//! Pulls from docker-registry and from mock registries, and the content store.
//!
//! Each test runs as root in a network namespace that has only loopback, with the system's CA
//! certificates hidden and no process-wide crypto provider.

mod credentials;
mod docker_registry;
mod faults;
mod image;
mod mock;
mod node;
mod pulls;
mod quotas;
mod retries;
mod store;
