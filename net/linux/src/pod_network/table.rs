//! Keeps the kernel's copy of a table equal to the rules, and drops the UDP flows that a change
//! leaves with a wrong translation.

use super::rules::Rules;
use crate::{
    Nft,
    conntrack::{Flow, delete_udp_flows},
    netlink::with_netlink,
    nft::with_remedy,
};
use luthier_env::Env;
use luthier_net::{ErrorKind, Protocol, Result};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

/// The script in force, and how nft listed its result. `None`: unknown.
#[derive(Debug, Default)]
pub(super) struct Loaded(Option<(String, String)>);

impl Loaded {
    /// Runs `script` unless it is in force. With `verify` it asks the kernel whether it is. `name`
    /// is the family and the name of its table. Returns whether the kernel's copy had been lost.
    pub(super) async fn load(
        &mut self,
        nft: &Nft,
        name: &str,
        script: String,
        verify: bool,
    ) -> Result<bool> {
        let list = format!("list table {name}\n");
        let mut lost = self.0.is_none();
        if let Some((_, listing)) = self.0.as_ref().filter(|(old, _)| *old == script) {
            if !verify || nft.run(&list).await.is_ok_and(|now| now == *listing) {
                return Ok(false);
            }
            tracing::warn!("the nftables table {name} was changed or deleted; restoring it");
            lost = true;
        }
        self.0 = None;
        nft.run(&script).await.map_err(with_remedy)?;
        self.0 = Some((script, nft.run(&list).await?));
        Ok(lost)
    }
}

/// The table of one IP family.
#[derive(Debug, Default)]
pub(super) struct Table {
    loaded: Loaded,
    /// The UDP translations for which the flows were last cleaned.
    udp: BTreeSet<Translation>,
    /// Whether the kernel has refused rules that write to packets, as some do in a user namespace.
    cannot_rewrite: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Translation {
    /// `None`: every address of the node.
    address: Option<IpAddr>,
    port: u16,
    endpoint: SocketAddr,
}

impl Table {
    pub(super) fn is_loaded(&self) -> bool {
        self.loaded.0.is_some()
    }

    /// Loads `rules` unless they are in force. With `verify` it asks the kernel whether they are.
    pub(super) async fn load(
        &mut self,
        env: &Env,
        nft: &Nft,
        rules: &Rules,
        verify: bool,
    ) -> Result<()> {
        let lost = self.load_rules(nft, rules.clone(), verify).await?;
        let udp = translations(rules);
        // The rules are in force either way, and a stale flow ends once its client is silent.
        if (udp != self.udp || (lost && !udp.is_empty()))
            && let Err(e) = delete_stale_flows(env, self.udp.clone(), udp.clone()).await
        {
            tracing::warn!("UDP clients of host ports or DNS may get no response for a while: {e}");
        }
        self.udp = udp;
        Ok(())
    }

    /// Returns whether the kernel's copy had been lost.
    async fn load_rules(&mut self, nft: &Nft, mut rules: Rules, verify: bool) -> Result<bool> {
        let name = format!("{} {}", rules.ip(), rules.id.table());
        rules.shows_dns_port &= !self.cannot_rewrite;
        match self
            .loaded
            .load(nft, &name, rules.to_string(), verify)
            .await
        {
            Err(error) if rules.shows_dns_port && matches!(error.kind, ErrorKind::Denied(_)) => {}
            loaded => return loaded,
        }

        rules.shows_dns_port = false;
        let lost = self
            .loaded
            .load(nft, &name, rules.to_string(), verify)
            .await?;
        self.cannot_rewrite = true;
        tracing::warn!(
            "a network plugin's egress policy must allow all ports of the node for cluster DNS, \
             because the kernel does not let nftables rewrite packets in this user namespace"
        );
        Ok(lost)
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
    let dns = rules.dns.iter().map(|&(address, server)| Translation {
        address: Some(address),
        port: 53,
        endpoint: server,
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
            (t.port, t.endpoint.is_ipv4()) == (flow.destination.port(), to.is_ipv4())
                && t.address.map_or_else(local, |a| a == to)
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
