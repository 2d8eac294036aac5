//! An address that moves between the machines of one link.

use super::{LinkAnnouncer, links};
use crate::netlink::{Netlink, with_netlink};
use luthier_env::Env;
use luthier_net::{Announcer, Error, ErrorKind, Result};
use std::{collections::BTreeSet, io, net::IpAddr, time::Duration};

const LOOPBACK: &str = "lo";

/// The kernel removes the address this long after the last renewal, or up to a second later.
const LIFETIME_SECONDS: u32 = 2;

/// The announcement is repeated after this many renewals. A neighbor may have missed the first
/// ones, or have heard the previous holder afterwards.
const RENEWALS_PER_BROADCAST: u32 = 6;

/// An address that one machine of a link holds at a time, such as that of a group of servers.
///
/// The holder announces it as a [`LinkAnnouncer`] does, and has it on its loopback interface, so
/// its programs can listen on it. The caller elects the holder.
///
/// # Guarantees
/// The address has a lifetime in the kernel. A process that is killed or frozen loses it within
/// 3 s, and so does not compete with its successor.
///
/// # Assumptions
/// `CAP_NET_ADMIN` and `CAP_NET_RAW`.
#[derive(Debug)]
pub struct FloatingAddress {
    env: Env,
    address: IpAddr,
    announcer: LinkAnnouncer,
    renewals: u32,
}

impl FloatingAddress {
    /// The interval at which the holder calls [`hold`](Self::hold).
    pub const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

    /// Creates the handle of `address`. It changes nothing yet.
    pub fn new(env: &Env, address: IpAddr) -> Self {
        Self {
            env: env.clone(),
            address,
            announcer: LinkAnnouncer::new(env, []),
            renewals: 0,
        }
    }

    /// Checks that this machine is on the address's link.
    ///
    /// # Errors
    /// [`NotReady`](ErrorKind::NotReady) if no working Ethernet interface has its subnet, and
    /// [`Failed`](ErrorKind::Failed) if it is an interface's own address.
    pub fn check(&self) -> Result<()> {
        let error = |kind| Error::new(kind, "hold", self.address.to_string());
        let mut is_on_link = false;

        for link in links()? {
            if link.subnets.iter().any(|net| net.addr() == self.address) {
                let why = format!("it is an address of {}: choose an unused one", link.name);
                return Err(error(ErrorKind::Failed(why)));
            }
            let has_subnet = link.subnets.iter().any(|net| net.contains(&self.address));
            is_on_link |= has_subnet && link.has_carrier;
        }

        if !is_on_link {
            let why = "no Ethernet interface with a carrier is in its subnet";
            return Err(error(ErrorKind::NotReady(why.into())));
        }
        Ok(())
    }

    /// Takes the address, or renews it.
    ///
    /// # Errors
    /// As [`check`](Self::check), and if the process lacks the capabilities.
    pub async fn hold(&mut self) -> Result<()> {
        self.check()?;
        self.change("hold", |netlink, index, address| {
            netlink.lease_address(index, address.into(), LIFETIME_SECONDS)
        })
        .await?;

        self.renewals = self.renewals.wrapping_add(1);
        if self.renewals.is_multiple_of(RENEWALS_PER_BROADCAST) {
            self.announcer.repeat().await;
        }
        let addresses = BTreeSet::from([self.address]);
        self.announcer.announce(&addresses).await
    }

    /// Gives the address up. Succeeds if this machine does not hold it.
    ///
    /// # Errors
    /// Fails without `CAP_NET_ADMIN`, whether or not the address is held.
    pub async fn release(&mut self) -> Result<()> {
        self.renewals = 0;
        self.announcer.announce(&BTreeSet::new()).await?;
        self.change("release", |netlink, index, address| {
            netlink.delete_address(index, address.into())
        })
        .await
    }

    async fn change(
        &self,
        op: &'static str,
        work: fn(&Netlink, u32, IpAddr) -> io::Result<()>,
    ) -> Result<()> {
        let address = self.address;
        with_netlink(&self.env, op, address.to_string(), move |netlink| {
            work(netlink, netlink.existing_link(LOOPBACK)?.index, address)
        })
        .await
    }
}
