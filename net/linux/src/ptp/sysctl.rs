//! Network sysctls, and the record from which IPv4 forwarding is restored.

use crate::netlink::{Link, during};
use serde::{Deserialize, Serialize};
use std::{fs, io};

const IP_FORWARD: &str = "ipv4/ip_forward";
const ACCEPT_REDIRECTS: &str = "ipv4/conf/all/accept_redirects";
const DEFAULT_FORWARDING: &str = "ipv4/conf/default/forwarding";

fn read(name: &str) -> io::Result<i32> {
    let text = fs::read_to_string(format!("/proc/sys/net/{name}"));
    let text = text.map_err(during(format!("read the sysctl net/{name}")))?;
    text.trim().parse().map_err(io::Error::other)
}

pub(super) fn write(name: &str, value: i32) -> io::Result<()> {
    let written = fs::write(format!("/proc/sys/net/{name}"), value.to_string());
    written.map_err(during(format!("set the sysctl net/{name}")))
}

/// Turns IPv6 off on an interface of ours, so that nothing reaches the node by a link-local
/// address or advertises itself as a router. A kernel without IPv6 has no such sysctl.
pub(super) fn disable_ipv6(interface: &str) -> io::Result<()> {
    unless_gone(write(&format!("ipv6/conf/{interface}/disable_ipv6"), 1))
}

/// Returns whether `rp_filter` is loose on all interfaces, which overrides their own setting.
pub(super) fn rp_filter_is_loose() -> io::Result<bool> {
    Ok(read("ipv4/conf/all/rp_filter")? == 2)
}

pub(super) fn is_forwarding() -> io::Result<bool> {
    Ok(read(IP_FORWARD)? != 0)
}

pub(super) fn enable_forwarding() -> io::Result<()> {
    write(IP_FORWARD, 1)
}

/// The sysctls that the kernel overwrites when `ip_forward` changes, as they were while it was 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BeforeForwarding {
    redirects: i32,
    default: i32,
    /// The indexes of the interfaces that forwarded nevertheless.
    on: Vec<u32>,
}

impl BeforeForwarding {
    pub(super) fn read(links: &[Link]) -> io::Result<Self> {
        let on = links
            .iter()
            .filter(|link| read(&forwarding(link)).is_ok_and(|value| value != 0));
        Ok(Self {
            redirects: read(ACCEPT_REDIRECTS)?,
            default: read(DEFAULT_FORWARDING)?,
            on: on.map(|link| link.index).collect(),
        })
    }

    pub(super) fn restore(&self, links: &[Link]) -> io::Result<()> {
        write(IP_FORWARD, 0)?;
        write(ACCEPT_REDIRECTS, self.redirects)?;
        // The kernel copies a new default to the interfaces that have no value of their own.
        write(DEFAULT_FORWARDING, self.default)?;
        for link in links {
            let on = self.on.contains(&link.index);
            if on || self.default != 0 {
                unless_gone(write(&forwarding(link), on.into()))?;
            }
        }
        Ok(())
    }
}

fn forwarding(link: &Link) -> String {
    format!("ipv4/conf/{}/forwarding", link.name)
}

fn unless_gone(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
