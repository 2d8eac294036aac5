//! Lets a cluster's traffic through the firewalls of other programs.
//!
//! A packet must pass every base chain on a hook, so no table of a node can overrule a chain that
//! denies by default. The accepting rules have to be in that chain's own table.

mod edits;
mod firewalld;
mod found;
mod guard;
mod iptables;
mod nftables;
mod rules;
mod ruleset;
mod tables;
#[cfg(test)]
mod tests;
mod traffic;

pub use traffic::ClusterTraffic;

use crate::{NodeId, Obstacle, family::Family, nfnetlink::Socket};
use found::{FIREWALLD, Filter, Found, mentions_pods};
use luthier_env::{Env, MonotonicTime};
use luthier_macros::compiled_once;
use luthier_net::{Error, ErrorKind, Result};
use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};
use tables::Table;

/// iptables-legacy has no counter of changes, so its rules are listed at this interval.
const LEGACY_INTERVAL: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// The file in the node's directory that lists what it has added to firewalld.
const FIREWALLD_RECORD: &str = "firewalld";

/// The rules that let one node's [`ClusterTraffic`] through the machine's firewalls: iptables with
/// either backend, as Docker and ufw use it, native nftables tables, and firewalld.
///
/// # Expected flow
/// Call [`sync`](Self::sync) every few seconds. Dropping it leaves the rules in force;
/// [`purge`](Self::purge) removes them.
///
/// # Guarantees
/// - A table is changed only if it has a chain that denies by default. It gets chains whose names
///   start with `luthier-ID-`, and a jump to them just before that default, so every rule about an
///   address, port or interface still comes first.
/// - firewalld is changed through `firewall-cmd`, in its runtime configuration. The cluster's
///   members join the zone `trusted`. A table of the node keeps them from its closed ports.
/// - While nothing changes, a sync is one netlink request. If iptables-legacy has a filter table,
///   that is also listed, at most every 4 seconds.
///
/// # Assumptions
/// `CAP_NET_ADMIN`, and all threads of the process are in one network namespace.
///
/// # Bounds
/// The first 4,096 external endpoints, endpoint ports and public ports get rules.
///
/// # Examples
///
/// ```no_run
/// use luthier_net::{NodeRanges, Protocol};
/// use luthier_net_linux::{ClusterTraffic, HostFirewall, Mode, NodeId};
///
/// # async fn start(env: luthier_env::Env) -> luthier_net::Result<()> {
/// let ranges = NodeRanges::new(vec!["10.42.0.0/24".parse().unwrap()]);
/// let mut traffic = ClusterTraffic::new(Mode::Ptp, ranges);
/// traffic.member_ports.insert((Protocol::Tcp, 10250));
///
/// let mut firewall = HostFirewall::new(&env, NodeId::new(1), "/var/lib/pods");
/// firewall.sync(|| traffic.clone()).await
/// # }
/// ```
#[derive(Debug)]
pub struct HostFirewall {
    env: Env,
    id: NodeId,
    directory: PathBuf,
    adds_rules: bool,
    /// Whether the table that goes with firewalld may exist.
    may_have_guard: bool,
    /// `None` if the kernel has no netfilter.
    socket: Option<Socket>,
    /// The nftables generation at which the tables of `seen` were listed.
    generation: Option<u32>,
    list_legacy_at: MonotonicTime,
    seen: Seen,
    last: Option<Pass>,
}

/// A fingerprint of the firewalls that is cheap to read, and changes whenever one does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Seen {
    tables: Vec<Table>,
    legacy_listings: Vec<String>,
}

/// The inputs and the result of the last attempt to open the firewalls.
#[derive(Debug)]
struct Pass {
    seen: Seen,
    traffic: ClusterTraffic,
    result: Result<()>,
    retry_at: MonotonicTime,
}

impl HostFirewall {
    /// Prepares the rules of the node `id`, which keeps its state in the existing `directory`.
    pub fn new(env: &Env, id: NodeId, directory: impl Into<PathBuf>) -> Self {
        Self {
            env: env.clone(),
            id,
            directory: directory.into(),
            adds_rules: true,
            may_have_guard: true,
            socket: Socket::open().ok(),
            generation: None,
            list_legacy_at: env.now(),
            seen: Seen::default(),
            last: None,
        }
    }

    /// Adds no rule, and removes those of an earlier process. [`sync`](Self::sync) then fails for a
    /// firewall that denies by default and names neither the pods' interface nor their addresses.
    pub fn without_rules(mut self) -> Self {
        self.adds_rules = false;
        self
    }

    /// Opens each firewall that has appeared or changed, or all if the traffic has changed. It
    /// calls `traffic` only if the machine has a firewall.
    ///
    /// # Errors
    /// Names each firewall that denies by default and could not be opened, with the cause. The
    /// others are opened nevertheless.
    pub async fn sync(&mut self, traffic: impl FnOnce() -> ClusterTraffic) -> Result<()> {
        self.observe().await?;
        if self.seen == Seen::default() {
            self.last = None;
            if self.may_have_guard {
                remove_guard(&self.env, self.id, &self.directory).await?;
                self.may_have_guard = false;
            }
            return Ok(());
        }
        self.may_have_guard = true;

        let traffic = traffic();
        if let Some(last) = &self.last
            && (&last.seen, &last.traffic) == (&self.seen, &traffic)
            && (last.result.is_ok() || self.env.now() < last.retry_at)
        {
            return last.result.clone();
        }

        let mut result = self.open(&traffic).await;
        if result.is_err() {
            // The firewall's own program may have changed it between the listing and the edit.
            result = self.open(&traffic).await;
        }
        if matches!(result, Ok(true)) {
            // `seen` is from before the edit, and a reload of iptables-legacy can return to it.
            self.last = None;
            self.list_legacy_at = self.env.now();
            return Ok(());
        }
        let result = result.map(drop);
        self.last = Some(Pass {
            seen: self.seen.clone(),
            traffic,
            result: result.clone(),
            retry_at: self.env.now() + RETRY_INTERVAL,
        });
        result
    }

    /// Removes the rules of the node `id` from all firewalls. Succeeds if there are none.
    ///
    /// # Errors
    /// If a rule cannot be removed. Retry the call.
    #[compiled_once(Self)]
    pub async fn purge(env: &Env, id: NodeId, directory: &Path) -> Result<()> {
        let found = read(env).await?;
        remove_guard(env, id, directory).await?;
        close(&found, id, directory).await
    }

    #[compiled_once]
    async fn observe(&mut self) -> Result<()> {
        let socket = self.socket.as_mut();
        let generation = socket.and_then(|socket| socket.generation().ok());
        if generation != self.generation {
            self.seen.tables = list_tables(&self.env).await?;
            self.generation = generation;
        }

        if self.env.now() >= self.list_legacy_at {
            let mut listings = vec![];
            for family in Family::ALL {
                if iptables::has_legacy_table(family) {
                    let filter = Filter::of_legacy(&self.env, family).await;
                    listings.push(filter.map_or_else(|e| e.to_string(), |filter| filter.listing));
                }
            }
            self.seen.legacy_listings = listings;
            self.list_legacy_at = self.env.now() + LEGACY_INTERVAL;
        }
        Ok(())
    }

    /// Returns whether it has edited a table.
    #[compiled_once]
    async fn open(&self, traffic: &ClusterTraffic) -> Result<bool> {
        if !self.adds_rules {
            Self::purge(&self.env, self.id, &self.directory).await?;
        }
        let found = read(&self.env).await?;
        let (has_edited, mut faults) = if self.adds_rules {
            self.add_rules(&found, traffic).await
        } else {
            (false, self.unopened(&found, traffic))
        };

        for (name, error) in &found.unreadable {
            if matches!(error.kind, ErrorKind::Unsupported(_)) {
                // Such a table is most often empty.
                tracing::debug!("{name} cannot be read: {error}");
            } else {
                faults.push(format!("{name} cannot be read: {error}"));
            }
        }
        if faults.is_empty() {
            return Ok(has_edited);
        }
        Err(Error::new(
            ErrorKind::Failed(faults.join("; ")),
            "open",
            "the firewall",
        ))
    }

    /// Returns whether it has edited a table, and a text for each firewall that it could not open.
    async fn add_rules(&self, found: &Found, traffic: &ClusterTraffic) -> (bool, Vec<String>) {
        let mut has_edited = false;
        let mut results = vec![];
        for filter in &found.filters {
            if !filter.is_delegated && filter.sees(traffic) {
                let edited = filter.open(self.id, traffic).await;
                has_edited |= matches!(edited, Ok(true));
                results.push((filter.name.as_str(), edited.map(drop)));
            }
        }
        if let Some(firewalld) = &found.firewalld {
            let record = self.directory.join(FIREWALLD_RECORD);
            let opened = firewalld.open(&self.env, self.id, traffic, &record).await;
            results.push((FIREWALLD, opened));
        } else if found.unreadable.iter().all(|(name, _)| name != FIREWALLD) {
            let removed = remove_guard(&self.env, self.id, &self.directory).await;
            results.push((FIREWALLD, removed));
        }

        let fault = |(name, result): (&str, Result<()>)| {
            let cause = result.err()?.kind;
            Some(format!(
                "{name} denies by default and cannot be opened: {cause}"
            ))
        };
        (has_edited, results.into_iter().filter_map(fault).collect())
    }

    /// Returns a text for each firewall that no administrator seems to have opened.
    fn unopened(&self, found: &Found, traffic: &ClusterTraffic) -> Vec<String> {
        if traffic.ranges.pods.is_empty() {
            return vec![];
        }
        let filters = found.filters.iter();
        let filters = filters.filter(|f| !f.is_delegated && f.sees(traffic) && f.denies_pods());
        let mut listings = Vec::from_iter(filters.map(|f| (f.name.as_str(), &f.listing)));
        listings.extend(found.firewalld.iter().map(|f| ("firewalld", &f.listing)));

        listings.retain(|(_, listing)| !mentions_pods(listing, self.id, traffic));
        let names = listings.into_iter().map(|(name, _)| name);
        Vec::from_iter(
            names.map(|name| format!("{name} denies by default and has no rule for pods")),
        )
    }
}

/// Removes the table that goes with firewalld, if this node has ever opened that.
async fn remove_guard(env: &Env, id: NodeId, directory: &Path) -> Result<()> {
    if directory.join(FIREWALLD_RECORD).exists() {
        guard::remove(env, id).await?;
    }
    Ok(())
}

async fn close(found: &Found, id: NodeId, directory: &Path) -> Result<()> {
    let mut result = Ok(());
    for filter in &found.filters {
        result = result.and(filter.close(id).await);
    }
    if let Some(error) = &found.hides_chains {
        result = result.and(Err(error.clone()));
    }

    let record = directory.join(FIREWALLD_RECORD);
    if record.exists() {
        if let Some(firewalld) = &found.firewalld {
            result = result.and(firewalld.close(&record).await);
        }
        if let Some((_, error)) = found.unreadable.iter().find(|(name, _)| name == FIREWALLD) {
            result = result.and(Err(error.clone()));
        }
    }
    result?;
    match std::fs::remove_file(&record) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::io("remove", record.display().to_string(), error))
        }
        _ => Ok(()),
    }
}

async fn read(env: &Env) -> Result<Found> {
    Ok(Found::read(env, &list_tables(env).await?).await)
}

async fn list_tables(env: &Env) -> Result<Vec<Table>> {
    let listed = env.blocking(tables::list).await;
    match listed.unwrap_or_else(|_| Err(io::Error::other("the task panicked"))) {
        // The responses of a kernel without netfilter sockets, and of one without nftables.
        Err(error) if error.raw_os_error() == Some(nix::libc::EPROTONOSUPPORT) => Ok(vec![]),
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(vec![]),
        listed => listed.map_err(|e| Error::io("list", "the nftables tables", e)),
    }
}

/// A firewall that denies by default, from [`find_firewalls`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FirewallReport {
    /// Its name for the user, such as `ufw (iptables-nft)`.
    pub name: String,
    /// Its effect on a node.
    pub state: FirewallState,
    /// The cause and the remedy of the state [`Blocked`](FirewallState::Blocked).
    pub obstacle: Option<Obstacle>,
}

/// The state of a firewall that denies by default.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FirewallState {
    /// It has the rules of a node.
    Opened,
    /// It has no rules of a node, and [`HostFirewall`] can add them.
    Closed,
    /// It cannot be changed. The text has the cause and the remedy.
    Blocked(String),
    /// It cannot be read, and may deny nothing. The text has the cause and the remedy.
    Unknown(String),
}

/// Lists the firewalls of this network namespace that deny by default, and changes nothing.
///
/// # Errors
/// [`ErrorKind::Denied`] without `CAP_NET_ADMIN`.
#[compiled_once]
pub async fn find_firewalls(env: &Env) -> Result<Vec<FirewallReport>> {
    let found = read(env).await?;
    let state = |is_opened| {
        if is_opened {
            FirewallState::Opened
        } else {
            FirewallState::Closed
        }
    };

    let mut reports = vec![];
    let mut report = |name: &str, state, obstacle| {
        reports.push(FirewallReport {
            name: name.to_owned(),
            state,
            obstacle,
        });
    };
    for filter in &found.filters {
        if !filter.is_delegated && filter.ruleset.denying_chains().next().is_some() {
            let effect = match filter.obstacle() {
                Some(why) => FirewallState::Blocked(why.to_string()),
                None => state(filter.is_opened()),
            };
            report(&filter.name, effect, filter.obstacle().cloned());
        }
    }
    if let Some(firewalld) = &found.firewalld {
        report("firewalld", state(firewalld.is_opened()), None);
    }
    for (name, error) in &found.unreadable {
        report(name, FirewallState::Unknown(error.to_string()), None);
    }
    Ok(reports)
}
