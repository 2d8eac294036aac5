//! The loopback interface of a network namespace that stands in for a machine.

use crate::netlink::with_netlink;
use luthier_env::Env;
use luthier_net::Result;
use std::net::IpAddr;

/// Brings up `lo` in the calling thread's network namespace, and leaves it `addresses` beside its
/// own. Any other address is removed, so the namespace must be the caller's own.
///
/// # Errors
/// [`Denied`](luthier_net::ErrorKind::Denied) without `CAP_NET_ADMIN`.
pub async fn set_loopback_addresses(env: &Env, mut addresses: Vec<IpAddr>) -> Result<()> {
    addresses.retain(|address| !address.is_loopback());
    with_netlink(env, "configure", "lo", move |netlink| {
        let index = netlink.existing_link("lo")?.index;
        netlink.set_up(index)?;

        for address in &addresses {
            netlink.add_address(index, (*address).into())?;
        }
        for (link, found) in netlink.addresses()? {
            let is_wanted = found.addr().is_loopback() || addresses.contains(&found.addr());
            if link == index && !is_wanted {
                netlink.delete_address(index, found)?;
            }
        }
        Ok(())
    })
    .await
}
