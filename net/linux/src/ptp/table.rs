//! Keeps the kernel's copy of the table equal to the rules, and drops the UDP flows that a change
//! leaves with a wrong translation.

use super::rules::Rules;
use crate::{
    Nft,
    conntrack::{Flow, delete_udp_flows},
    netlink::with_netlink,
};
use luthier_env::Env;
use luthier_net::{Protocol, Result};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

#[derive(Debug, Default)]
pub(super) struct Table {
    /// The script in force, and how nft listed its result. `None`: unknown.
    loaded: Option<(String, String)>,
    /// The UDP translations for which the flows were last cleaned.
    udp: BTreeSet<Translation>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Translation {
    /// `None`: every address of the node.
    address: Option<IpAddr>,
    port: u16,
    endpoint: SocketAddr,
}

impl Table {
    /// Loads `rules` unless they are in force. With `verify` it asks the kernel whether they are.
    pub(super) async fn load(
        &mut self,
        env: &Env,
        nft: &Nft,
        rules: &Rules,
        verify: bool,
    ) -> Result<()> {
        let (script, name) = (rules.to_string(), rules.id.table());
        let list = format!("list table ip {name}\n");
        if verify
            && let Some((_, listing)) = &self.loaded
            && !nft.run(&list).await.is_ok_and(|now| now == *listing)
        {
            tracing::warn!("the nftables table {name} was changed or deleted; restoring it");
            self.loaded = None;
        }
        let previous = self.loaded.take();
        if previous.as_ref().is_some_and(|(old, _)| *old == script) {
            self.loaded = previous;
            return Ok(());
        }
        nft.run(&script).await?;
        let listing = nft.run(&list).await?;
        let udp = translations(rules);
        // The rules are in force either way, and a stale flow ends once its client is silent.
        if (udp != self.udp || (previous.is_none() && !udp.is_empty()))
            && let Err(e) = delete_stale_flows(env, self.udp.clone(), udp.clone()).await
        {
            tracing::warn!("UDP clients of host ports or DNS may get no response for a while: {e}");
        }
        (self.loaded, self.udp) = (Some((script, listing)), udp);
        Ok(())
    }
}

fn translations(rules: &Rules) -> BTreeSet<Translation> {
    let ports = rules.host_ports.iter();
    let ports = ports.filter(|(port, _)| port.protocol == Protocol::Udp);
    let ports = ports.map(|(port, pod)| Translation {
        address: port.address,
        port: port.host,
        endpoint: (*pod, port.workload).into(),
    });
    let dns = rules.dns.map(|(address, server)| Translation {
        address: Some(address.into()),
        port: 53,
        endpoint: server.into(),
    });
    ports.chain(dns).collect()
}

async fn delete_stale_flows(
    env: &Env,
    old: BTreeSet<Translation>,
    new: BTreeSet<Translation>,
) -> Result<()> {
    let own = with_netlink(env, "list", "addresses", |netlink| netlink.addresses()).await?;
    let is_stale = move |flow: &Flow| {
        let to = flow.destination.ip();
        let local = || to.is_loopback() || own.iter().any(|(_, a)| a.addr() == to);
        let applies = |t: &&Translation| {
            t.port == flow.destination.port() && t.address.map_or_else(local, |a| a == to)
        };
        match new.iter().find(applies) {
            Some(current) => current.endpoint != flow.endpoint,
            None => old
                .iter()
                .filter(applies)
                .any(|t| t.endpoint == flow.endpoint),
        }
    };
    delete_udp_flows(env, is_stale).await.map(drop)
}
