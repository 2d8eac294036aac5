//! The methods of a control plane that serves on the network.

use crate::{ControlPlane, server::served::Served};
use std::{net::SocketAddr, path::Path};

/// # A real server
///
/// These methods need the feature `server`. The [`server`](crate::server) module has an overview.
impl ControlPlane {
    /// Returns the address at which clients on this machine reach the API, or `None` without
    /// [`listen`](crate::Builder::listen).
    pub fn address(&self) -> Option<SocketAddr> {
        self.served()?.address
    }

    /// Returns the URL at which other machines reach the API, or `None` without
    /// [`listen`](crate::Builder::listen). It names the [virtual
    /// IP](crate::ClusterNetwork::with_virtual_ip) if there is one. Otherwise it changes with the
    /// machine's address, and names loopback while the machine has no other.
    pub fn url(&self) -> Option<String> {
        Some(format!("https://{}", self.served()?.for_joining()?))
    }

    /// Returns the text of a kubeconfig with full permissions, for clients on this machine, or
    /// `None` without [`listen`](crate::Builder::listen).
    ///
    /// It is the text as of the start. With a data directory its certificate is valid for at least
    /// 73 days, and the one in [`kubeconfig_path`](Self::kubeconfig_path) is renewed.
    pub fn kubeconfig(&self) -> Option<&str> {
        self.served()?.kubeconfig.as_deref()
    }

    /// Returns the absolute path of a file that holds [`kubeconfig`](Self::kubeconfig): the last
    /// one given to [`with_kubeconfig`](crate::Builder::with_kubeconfig), or else the one in the
    /// data directory.
    pub fn kubeconfig_path(&self) -> Option<&Path> {
        self.served()?.kubeconfig_path.as_deref()
    }

    pub(crate) fn served(&self) -> Option<&Served> {
        self.served.as_deref()
    }
}
