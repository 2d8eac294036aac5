//! A node's addresses, at most one for each IP family: their choice, and their changes.

use super::KnownRanges;
use crate::{
    Error, ErrorKind,
    machine::{Follower, Latest, Survey},
    remote::Failover,
    terms::{NODE_ADDRESS, SECONDARY_ADDRESS},
};
use luthier_env::{Env, Impact, message};
use luthier_kubelet::{AddressFault, NodeAddresses};
use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// An address is reported once this many surveys in a row lack it. A renewed lease is back sooner.
const SURVEYS_UNTIL_LOST: u32 = 3;

/// The addresses that a node was given.
#[derive(Clone, Copy, Debug)]
pub(super) struct Given {
    primary: Option<IpAddr>,
    secondary: Option<IpAddr>,
}

/// The place of a node's control plane.
#[derive(Debug)]
pub(super) enum Servers {
    /// In this process, at an address that may change.
    #[cfg(feature = "server")]
    InProcess(Latest<IpAddr>),
    /// At these addresses. There are none if no name resolves.
    At(Vec<IpAddr>),
}

/// The source of one of a node's addresses.
#[derive(Debug)]
enum Origin {
    Given(IpAddr),
    #[cfg(feature = "server")]
    Server(Latest<IpAddr>),
    Machine(Follower),
}

/// A node's addresses, and the state from which the next ones are chosen.
#[derive(Debug)]
pub(super) struct Addresses {
    /// The primary one first. Never empty.
    current: Latest<Vec<IpAddr>>,
    primary: Origin,
    secondary: Option<Origin>,
    /// The servers' addresses.
    destinations: Vec<IpAddr>,
    /// Whether the servers are reached over loopback, so that an offline node can be there too.
    may_use_loopback: bool,
    survey: Survey,
    /// The addresses of the node that the machine had at the start, or has had since.
    seen: Vec<IpAddr>,
}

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
        let follower = |is_ipv6, record| {
            crate::machine::follower(is_ipv6, record).with_ranges(&ranges.pods, &ranges.services)
        };
        let destinations = match &servers {
            #[cfg(feature = "server")]
            Servers::InProcess(_) => vec![],
            Servers::At(addresses) => addresses.clone(),
        };
        let may_use_loopback = destinations.iter().any(IpAddr::is_loopback);

        let (ip, primary) = match (self.primary, servers) {
            (Some(ip), _) => (ip, Origin::Given(ip)),
            #[cfg(feature = "server")]
            (None, Servers::InProcess(server)) => (server.get(), Origin::Server(server)),
            (None, Servers::At(_)) => {
                let families = self.families(ranges, &destinations);
                let found = families.into_iter().find_map(|is_ipv6| {
                    let mut follower = follower(is_ipv6, record.clone());
                    // An agent that starts offline still has to run its pods.
                    let last = follower.last().filter(|_| !may_use_loopback);
                    Some((follower.adopt(&survey).or(last)?, follower))
                });
                let offline = || may_use_loopback.then(|| (LOOPBACK, follower(false, record)));
                let (ip, follower) = found.or_else(offline).ok_or_else(no_address)?;
                (ip, Origin::Machine(follower))
            }
        };

        let other = ip.is_ipv4();
        let has_other = ranges.pods.iter().any(|r| r.addr().is_ipv6() == other);
        let secondary = match self.secondary.filter(|given| given.is_ipv6() == other) {
            Some(given) => Some(Origin::Given(given)),
            None => has_other.then(|| Origin::Machine(follower(other, None))),
        };
        let mut addresses = Addresses {
            current: Latest::new(vec![ip]),
            primary,
            secondary,
            destinations,
            may_use_loopback,
            survey,
            seen: vec![],
        };
        let all = addresses.choose();
        addresses.note_presence(&all);
        addresses.current.set(all);
        Ok(addresses)
    }

    /// Returns the families in which to look for the primary address, as whether each is IPv6.
    fn families(self, ranges: &KnownRanges, servers: &[IpAddr]) -> Vec<bool> {
        let is_ipv6 = match self.secondary {
            Some(secondary) => secondary.is_ipv4(),
            None => ranges.services.first().is_some_and(|r| r.addr().is_ipv6()),
        };
        let needs_ipv6 = !servers.is_empty() && servers.iter().all(IpAddr::is_ipv6);
        if is_ipv6 || needs_ipv6 {
            vec![is_ipv6, !is_ipv6]
        } else {
            vec![false]
        }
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

impl Origin {
    fn choose(&mut self, survey: &Survey) -> Option<IpAddr> {
        match self {
            Self::Given(ip) => Some(*ip),
            #[cfg(feature = "server")]
            Self::Server(address) => Some(address.get()),
            Self::Machine(follower) => follower.adopt(survey),
        }
    }

    /// Waits until the server in this process has left `known`.
    async fn moves_from(&self, known: IpAddr) {
        #[cfg(feature = "server")]
        if let Self::Server(address) = self {
            address.other_than(&known).await;
            return;
        }
        let _ = known;
        std::future::pending::<()>().await;
    }
}

impl Addresses {
    pub(super) fn latest(&self) -> Latest<Vec<IpAddr>> {
        self.current.clone()
    }

    /// Passes each change of the machine's addresses to the kubelet and to the holders of
    /// [`latest`](Self::latest). `connection` is that of an agent to its servers.
    pub(super) async fn follow(
        mut self,
        env: Env,
        kubelet: NodeAddresses,
        connection: Option<Failover>,
    ) {
        let is_fixed = |ip: &IpAddr| ip.is_loopback() && self.is_given(*ip);
        if self.current.get().iter().all(is_fixed) {
            return;
        }
        let check = env.check("address", "the node's address", Impact::Advisory);
        let mut misses = 0_u32;

        loop {
            let old = self.current.get();
            self.survey = luthier_env::select! {
                survey = self.survey.next(&env, &self.destinations) => survey,
                () = self.primary.moves_from(old[0]) => self.survey.retake(&self.destinations),
            };
            let new = self.choose();
            self.note_presence(&new);

            let missing = new.iter().copied().find(|ip| !self.survey.has(*ip));
            misses = missing.map_or(0, |_| misses.saturating_add(1));
            // The Node has only the condition for an address that is forwarded here on purpose.
            match missing.filter(|ip| self.seen.contains(ip) || !self.is_given(*ip)) {
                Some(ip) => check.failed(self.explain(ip)),
                None => check.passed(),
            }
            let lost = missing.filter(|_| misses >= SURVEYS_UNTIL_LOST);
            let fault = lost.map(|ip| self.fault(ip, connection.is_some()));

            if new != old {
                let (from, to) = (list(&old), list(&new));
                warn!("the node's address has changed from {from} to {to}");
                // Connections from an address that is gone would hang until they time out.
                if let Some(connection) = &connection
                    && old.iter().any(|ip| !self.survey.has(*ip))
                {
                    connection.reconnect();
                }
                self.current.set(new.clone());
            }
            kubelet.set(new, fault);
        }
    }

    /// Returns the addresses for the last survey. An offline agent keeps its primary address,
    /// because its server is not to learn of loopback.
    fn choose(&mut self) -> Vec<IpAddr> {
        let old = self.current.get()[0];
        let goes_to_loopback = self.may_use_loopback && old.is_ipv4();
        let offline = if goes_to_loopback { LOOPBACK } else { old };
        let primary = self.primary.choose(&self.survey).unwrap_or(offline);
        let secondary = match &mut self.secondary {
            Some(Origin::Machine(_)) if primary.is_loopback() => None,
            Some(origin) => origin.choose(&self.survey),
            None => None,
        };
        [primary].into_iter().chain(secondary).collect()
    }

    fn note_presence(&mut self, addresses: &[IpAddr]) {
        let is_seen = |ip: &IpAddr| self.survey.has(*ip) || self.seen.contains(ip);
        self.seen = addresses.iter().copied().filter(is_seen).collect();
    }

    fn is_given(&self, ip: IpAddr) -> bool {
        let mut origins = [&self.primary].into_iter().chain(&self.secondary);
        origins.any(|origin| matches!(origin, Origin::Given(given) if *given == ip))
    }

    /// Returns the report for the node's address `ip`, which the machine lacks. A server's node
    /// stays Ready, or its pods would leave their Services although they can reach each other.
    fn fault(&self, ip: IpAddr, is_agent: bool) -> AddressFault {
        let is_primary = self.current.get()[0] == ip;
        let message = self.explain(ip);
        // An address that is followed is replaced as soon as the server is within reach again.
        if is_agent && is_primary && self.is_given(ip) && self.seen.contains(&ip) {
            AddressFault::Unreachable(message)
        } else {
            AddressFault::Degraded(message)
        }
    }

    fn explain(&self, ip: IpAddr) -> String {
        let option = NODE_ADDRESS;
        if !self.is_given(ip) {
            format!(
                "this machine has lost the node's address {ip} and has no other: connect it to \
                 the cluster's network"
            )
        } else if self.seen.contains(&ip) {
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

fn list(addresses: &[IpAddr]) -> String {
    Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(",")
}

#[cfg(test)]
mod tests;
