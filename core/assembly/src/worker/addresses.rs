//! The settings of a node's addresses, and the reports about one that its machine lacks.

pub(super) use luthier_net_node::address::Servers;

use super::KnownRanges;
use crate::{
    Error, ErrorKind,
    machine::{Latest, Survey, write_record},
    remote::Failover,
    terms::{NODE_ADDRESS, SECONDARY_ADDRESS},
};
use luthier_env::{Env, Impact, message};
use luthier_kubelet::{AddressFault, NodeAddresses};
use luthier_net_node::address::{Tracker, TrackerOptions};
use std::{net::IpAddr, path::PathBuf};

/// An address is reported once this many surveys in a row lack it. A renewed lease is back sooner.
const SURVEYS_UNTIL_LOST: u32 = 3;

/// The addresses that a node was given.
#[derive(Clone, Copy, Debug)]
pub(super) struct Given {
    primary: Option<IpAddr>,
    secondary: Option<IpAddr>,
}

/// A node's addresses.
#[derive(Debug)]
pub(super) struct Addresses(Tracker);

impl Given {
    pub(super) fn new(primary: Option<IpAddr>, secondary: Option<IpAddr>) -> Result<Self, Error> {
        match primary.zip(secondary) {
            Some((a, b)) if a.is_ipv6() == b.is_ipv6() => {
                let message = message!(
                    "{SECONDARY_ADDRESS}: {a} and {b} are of the same IP family; expected one of \
                     each"
                );
                Err(Error::message(ErrorKind::Config, message))
            }
            _ => Ok(Self { primary, secondary }),
        }
    }

    /// Rejects a loopback address for a node whose server is on another machine.
    pub(super) fn check(self, servers: &[IpAddr], survey: &Survey) -> Result<(), Error> {
        let mut given = self.primary.into_iter().chain(self.secondary);
        let is_remote = !servers.iter().any(|server| survey.has(*server));
        match given.find(IpAddr::is_loopback).zip(servers.first()) {
            Some((own, server)) if is_remote => Err(Error::message(
                ErrorKind::Config,
                message!(
                    "the server at {server} cannot reach the loopback address {own}: give \
                     {NODE_ADDRESS} an address of this machine's network, or leave it out"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Chooses an address for each family of the cluster for which none was given. `record` is the
    /// file that keeps the choice of the primary one.
    pub(super) fn complete(
        self,
        ranges: &KnownRanges,
        servers: Servers,
        record: Option<PathBuf>,
        survey: Survey,
    ) -> Result<Addresses, Error> {
        let mut options = TrackerOptions::new(servers);
        options.primary = self.primary;
        options.secondary = self.secondary;
        options.pods = ranges.pods.clone();
        options.services = ranges.services.clone();
        options.record = record;
        options.write = write_record;
        options.choose(survey).map(Addresses).ok_or_else(no_address)
    }
}

fn no_address() -> Error {
    Error::message(
        ErrorKind::Config,
        message!(
            "this machine has no address at which the server could reach it: connect it to the \
             server's network, or give its address with {NODE_ADDRESS}"
        ),
    )
}

impl Addresses {
    pub(super) fn latest(&self) -> Latest<Vec<IpAddr>> {
        self.0.latest()
    }

    /// Passes each change of the machine's addresses to the kubelet and to the holders of
    /// [`latest`](Self::latest). `connection` is that of an agent to its servers.
    pub(super) async fn follow(
        mut self,
        env: Env,
        kubelet: NodeAddresses,
        connection: Option<Failover>,
    ) {
        let is_fixed = |ip: &IpAddr| ip.is_loopback() && self.0.is_given(*ip);
        if self.latest().get().iter().all(is_fixed) {
            return;
        }
        let check = env.check("address", "the node's address", Impact::Advisory);
        let mut misses = 0_u32;

        loop {
            let reconnect = || connection.iter().for_each(Failover::reconnect);
            let missing = self.0.update(&env, reconnect).await;
            misses = missing.map_or(0, |_| misses.saturating_add(1));
            // The Node has only the condition for an address that is forwarded here on purpose.
            match missing.filter(|ip| self.0.has_seen(*ip) || !self.0.is_given(*ip)) {
                Some(ip) => check.failed(self.explain(ip)),
                None => check.passed(),
            }
            let lost = missing.filter(|_| misses >= SURVEYS_UNTIL_LOST);
            let fault = lost.map(|ip| self.fault(ip, connection.is_some()));
            kubelet.set(self.latest().get(), fault);
        }
    }

    /// Returns the report for the node's address `ip`, which the machine lacks. A server's node
    /// stays Ready, or its pods would leave their Services although they can reach each other.
    fn fault(&self, ip: IpAddr, is_agent: bool) -> AddressFault {
        let is_primary = self.latest().get()[0] == ip;
        let message = self.explain(ip);
        // An address that is followed is replaced as soon as the server is within reach again.
        if is_agent && is_primary && self.0.is_given(ip) && self.0.has_seen(ip) {
            AddressFault::Unreachable(message)
        } else {
            AddressFault::Degraded(message)
        }
    }

    fn explain(&self, ip: IpAddr) -> String {
        let option = NODE_ADDRESS;
        if !self.0.is_given(ip) {
            format!(
                "this machine has lost the node's address {ip} and has no other: connect it to \
                 the cluster's network"
            )
        } else if self.0.has_seen(ip) {
            format!(
                "{option} {ip} is no longer an address of this machine: restore it, or restart \
                 the node with another, or without {option} to follow the machine's address"
            )
        } else {
            format!(
                "{option} {ip} is not an address of this machine: unless it is forwarded here, \
                 restart the node with another, or without {option} to follow the machine's address"
            )
        }
    }
}

#[cfg(test)]
mod tests;
