//! A node's addresses, at most one for each IP family: their choice, and their changes.

use super::{Follower, Latest, Survey, follower::replace_record};
use ipnet::IpNet;
use luthier_env::Env;
use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The facts from which a node's first addresses are chosen.
#[derive(Debug)]
#[non_exhaustive]
pub struct TrackerOptions {
    /// The primary address, if it is fixed.
    pub primary: Option<IpAddr>,
    /// The address in the other IP family, if it is fixed.
    pub secondary: Option<IpAddr>,
    /// The cluster's pod ranges. The node gets an address in the family of each.
    pub pods: Vec<IpNet>,
    /// The cluster's service ranges. The first decides the primary family, by default IPv4.
    pub services: Vec<IpNet>,
    /// The file that keeps the choice of the primary address for the next start.
    pub record: Option<PathBuf>,
    /// The function that replaces that file.
    pub write: fn(&Path, &str) -> io::Result<()>,
    servers: Servers,
}

/// The place of a node's control plane.
#[derive(Debug)]
#[non_exhaustive]
pub enum Servers {
    /// In this process, at an address that may change.
    InProcess(Latest<IpAddr>),
    /// At these addresses. There are none if no name resolves.
    At(Vec<IpAddr>),
}

/// The source of one of a node's addresses.
#[derive(Debug)]
enum Origin {
    Given(IpAddr),
    Server(Latest<IpAddr>),
    Machine(Follower),
}

/// A node's addresses, and the state from which the next ones are chosen.
#[derive(Debug)]
pub struct Tracker {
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

impl TrackerOptions {
    /// Creates the options of a node that follows its machine's address, and keeps no record.
    pub fn new(servers: Servers) -> Self {
        Self {
            primary: None,
            secondary: None,
            pods: vec![],
            services: vec![],
            record: None,
            write: replace_record,
            servers,
        }
    }

    /// Chooses an address for each family of the cluster for which none is fixed. Returns `None` if
    /// the machine has none at which the servers could reach it, and none is recorded.
    pub fn choose(self, survey: Survey) -> Option<Tracker> {
        let record = self.record.clone();
        let follower = |is_ipv6, record| {
            Follower::new(is_ipv6, record)
                .with_writer(self.write)
                .with_ranges(&self.pods, &self.services)
        };
        let destinations = match &self.servers {
            Servers::InProcess(_) => vec![],
            Servers::At(addresses) => addresses.clone(),
        };
        let may_use_loopback = destinations.iter().any(IpAddr::is_loopback);

        let (ip, primary) = match (self.primary, &self.servers) {
            (Some(ip), _) => (ip, Origin::Given(ip)),
            (None, Servers::InProcess(server)) => (server.get(), Origin::Server(server.clone())),
            (None, Servers::At(_)) => {
                let families = self.families(&destinations);
                let found = families.into_iter().find_map(|is_ipv6| {
                    let mut follower = follower(is_ipv6, record.clone());
                    // An agent that starts offline still has to run its pods.
                    let last = follower.last().filter(|_| !may_use_loopback);
                    Some((follower.adopt(&survey).or(last)?, follower))
                });
                let offline = || may_use_loopback.then(|| (LOOPBACK, follower(false, record)));
                let (ip, follower) = found.or_else(offline)?;
                (ip, Origin::Machine(follower))
            }
        };

        let other = ip.is_ipv4();
        let has_other = self.pods.iter().any(|r| r.addr().is_ipv6() == other);
        let secondary = match self.secondary.filter(|given| given.is_ipv6() == other) {
            Some(given) => Some(Origin::Given(given)),
            None => has_other.then(|| Origin::Machine(follower(other, None))),
        };
        let mut addresses = Tracker {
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
        Some(addresses)
    }

    /// Returns the families in which to look for the primary address, as whether each is IPv6.
    fn families(&self, servers: &[IpAddr]) -> Vec<bool> {
        let is_ipv6 = match self.secondary {
            Some(secondary) => secondary.is_ipv4(),
            None => self.services.first().is_some_and(|r| r.addr().is_ipv6()),
        };
        let needs_ipv6 = !servers.is_empty() && servers.iter().all(IpAddr::is_ipv6);
        if is_ipv6 || needs_ipv6 {
            vec![is_ipv6, !is_ipv6]
        } else {
            vec![false]
        }
    }
}

impl Origin {
    fn choose(&mut self, survey: &Survey) -> Option<IpAddr> {
        match self {
            Self::Given(ip) => Some(*ip),
            Self::Server(address) => Some(address.get()),
            Self::Machine(follower) => follower.adopt(survey),
        }
    }

    /// Waits until the server in this process has left `known`.
    async fn moves_from(&self, known: IpAddr) {
        if let Self::Server(address) = self {
            address.other_than(&known).await;
            return;
        }
        std::future::pending::<()>().await;
    }
}

impl Tracker {
    /// Follows one address, in the family of `follower`. A machine that is offline has its last
    /// address, or loopback if it has never had one. The routes to `destinations` help to choose.
    pub fn single(mut follower: Follower, destinations: Vec<IpAddr>) -> Self {
        let survey = Survey::take(&destinations);
        let found = follower.adopt(&survey);
        Self {
            current: Latest::new(vec![found.or(follower.last()).unwrap_or(LOOPBACK)]),
            primary: Origin::Machine(follower),
            secondary: None,
            destinations,
            may_use_loopback: false,
            survey,
            seen: Vec::from_iter(found),
        }
    }

    /// Returns the addresses, which change with each [update](Self::update). The primary one is
    /// first, and always exists.
    pub fn latest(&self) -> Latest<Vec<IpAddr>> {
        self.current.clone()
    }

    /// Updates the addresses for as long as it is polled.
    pub async fn run(mut self, env: Env) {
        loop {
            self.update(&env, || ()).await;
        }
    }

    /// Waits for the next survey, and chooses again. Returns an address of the node that the
    /// machine lacks, if there is one.
    ///
    /// `reconnect` is called before an address that is gone is replaced, because connections from
    /// it would hang until they time out.
    pub async fn update(&mut self, env: &Env, reconnect: impl FnOnce()) -> Option<IpAddr> {
        let old = self.current.get();
        self.survey = luthier_env::select! {
            survey = self.survey.next(env, &self.destinations) => survey,
            () = self.primary.moves_from(old[0]) => self.survey.retake(&self.destinations),
        };
        let new = self.choose();
        self.note_presence(&new);

        if new != old {
            let (from, to) = (list(&old), list(&new));
            tracing::warn!("the node's address has changed from {from} to {to}");
            if old.iter().any(|ip| !self.survey.has(*ip)) {
                reconnect();
            }
            self.current.set(new.clone());
        }
        new.into_iter().find(|ip| !self.survey.has(*ip))
    }

    /// Returns whether the machine has had the node's address `ip` since the start. One that it has
    /// never had may be forwarded to it.
    pub fn has_seen(&self, ip: IpAddr) -> bool {
        self.seen.contains(&ip)
    }

    /// Returns whether `ip` was fixed by the options.
    pub fn is_given(&self, ip: IpAddr) -> bool {
        let mut origins = [&self.primary].into_iter().chain(&self.secondary);
        origins.any(|origin| matches!(origin, Origin::Given(given) if *given == ip))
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
}

fn list(addresses: &[IpAddr]) -> String {
    Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(",")
}

#[cfg(test)]
mod tests;
