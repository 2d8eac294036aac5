//! Finds the firewalls of a network namespace, and the program through which each is changed.

use super::{
    edits::{self, Edit},
    firewalld::Firewalld,
    iptables::{self, Backend, Iptables},
    nftables, rules,
    ruleset::{Hook, NODE_PREFIX, Ruleset},
    tables::Table,
    traffic::ClusterTraffic,
};
use crate::{Nft, NodeId, Obstacle, family::Family};
use ipnet::IpNet;
use luthier_env::Env;
use luthier_net::{Error, ErrorKind, Result};
use std::net::IpAddr;

pub(super) const FIREWALLD: &str = "firewalld";
/// A chain that firewalld has with its iptables backend.
const FIREWALLD_CHAIN: &str = "INPUT_ZONES";

/// The firewalls of a network namespace.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) firewalld: Option<Firewalld>,
    pub(super) filters: Vec<Filter>,
    /// The name of each firewall that cannot be read, and the reason.
    pub(super) unreadable: Vec<(String, Error)>,
    /// The error of an unreadable table that may have the chains of a node.
    pub(super) hides_chains: Option<Error>,
}

/// A table of iptables or nftables.
#[derive(Debug)]
pub(super) struct Filter {
    pub(super) name: String,
    pub(super) ruleset: Ruleset,
    pub(super) listing: String,
    /// Whether it is firewalld's, and so to be changed through the daemon.
    pub(super) is_delegated: bool,
    families: Vec<Family>,
    editor: Editor,
}

#[derive(Debug)]
enum Editor {
    Iptables(Iptables),
    Nft {
        nft: Nft,
        table: String,
    },
    /// The reason why the table cannot be changed, and the remedy.
    None(Obstacle),
}

impl Found {
    pub(super) async fn read(env: &Env, tables: &[Table]) -> Self {
        let mut found = Self::default();
        // A reload of firewalld has further tables for a moment.
        let is_lasting = |table: &&Table| !table.name.starts_with("firewalld_");
        for table in tables.iter().filter(is_lasting) {
            let name = format!("the nftables table {} {}", table.family, table.name);
            let filter = Filter::of_nftables(env, table, name.clone()).await;
            found.add(name, filter, table.has_node_chain);
        }
        for family in Family::ALL {
            if iptables::has_legacy_table(family) {
                let filter = Filter::of_legacy(env, family).await;
                found.add(iptables::name(Backend::Legacy, family), filter, true);
            }
        }

        // The system bus knows no network namespaces. Only its rules show that the daemon is ours.
        let has_table = tables.iter().any(|table| table.name == FIREWALLD);
        if has_table || found.filters.iter().any(|filter| filter.is_delegated) {
            match Firewalld::connect(env).await {
                Ok(Some(firewalld)) => found.firewalld = Some(firewalld),
                Ok(None) => found
                    .filters
                    .iter_mut()
                    .for_each(|f| f.is_delegated = false),
                Err(error) => found.unreadable.push((FIREWALLD.to_owned(), error)),
            }
        }
        found
    }

    fn add(&mut self, name: String, filter: Result<Filter>, may_have_chains: bool) {
        match filter {
            Ok(filter) => self.filters.push(filter),
            Err(error) => {
                // A table whose program is missing has never been changed.
                if may_have_chains && !matches!(error.kind, ErrorKind::Unsupported(_)) {
                    self.hides_chains = Some(error.clone());
                }
                self.unreadable.push((name, error));
            }
        }
    }
}

impl Filter {
    async fn of_nftables(env: &Env, table: &Table, name: String) -> Result<Self> {
        let mut obstacle = None;
        if table.is_owned {
            obstacle = Some(Obstacle::new(
                "the program that created it has the only right to change it",
                "let that program accept the cluster's traffic",
            ));
        } else if table.is_of_iptables {
            // iptables-nft can no longer read its table once that has native rules.
            let family = table.ip_families[0];
            match Iptables::find(env, Backend::Nft, family).await {
                Some(programs) => match Self::of_iptables(programs, Backend::Nft, family).await {
                    Err(error) if error.to_string().contains("incompatible") => {}
                    read => return read,
                },
                None => {
                    let remedy = "install the iptables package";
                    obstacle = Some(Obstacle::new("iptables-nft is missing", remedy));
                }
            }
        }

        let nft = Nft::find(env)?;
        let listing = nft.list_json(table.family, &table.name).await?;
        let editor = match obstacle {
            Some(why) => Editor::None(why),
            None => Editor::Nft {
                nft,
                table: format!("{} {}", table.family, table.name),
            },
        };
        Ok(Self {
            name,
            ruleset: nftables::parse(&listing)?,
            listing,
            is_delegated: table.name == FIREWALLD,
            families: table.ip_families.to_vec(),
            editor,
        })
    }

    pub(super) async fn of_legacy(env: &Env, family: Family) -> Result<Self> {
        let Some(programs) = Iptables::find(env, Backend::Legacy, family).await else {
            let kind = ErrorKind::Unsupported("it is missing; install the iptables package".into());
            return Err(Error::new(
                kind,
                "find",
                iptables::name(Backend::Legacy, family),
            ));
        };
        Self::of_iptables(programs, Backend::Legacy, family).await
    }

    async fn of_iptables(programs: Iptables, backend: Backend, family: Family) -> Result<Self> {
        let listing = programs.list().await?;
        let ruleset = iptables::parse(&listing);

        let program = iptables::name(backend, family);
        let has_chain = |prefix| ruleset.chains.keys().any(|name| name.starts_with(prefix));
        let name = if has_chain("ufw") {
            format!("ufw ({program})")
        } else if has_chain("DOCKER") {
            format!("Docker ({program})")
        } else {
            program
        };
        Ok(Self {
            name,
            is_delegated: ruleset.chains.contains_key(FIREWALLD_CHAIN),
            ruleset,
            listing,
            families: vec![family],
            editor: Editor::Iptables(programs),
        })
    }

    /// Returns whether it has the chains of any node.
    pub(super) fn is_opened(&self) -> bool {
        let mut denying = self.ruleset.denying_chains();
        let has_chains = self
            .ruleset
            .chains
            .keys()
            .any(|name| name.starts_with(NODE_PREFIX));
        has_chains && denying.all(|(_, chain)| chain.rules.iter().any(|r| r.node_chain().is_some()))
    }

    /// Returns why it cannot be changed, and the remedy.
    pub(super) fn obstacle(&self) -> Option<&Obstacle> {
        match &self.editor {
            Editor::None(why) => Some(why),
            _ => None,
        }
    }

    pub(super) fn sees(&self, traffic: &ClusterTraffic) -> bool {
        self.families.iter().any(|family| traffic.uses(*family))
    }

    /// Returns whether it denies forwarded or input packets by default.
    pub(super) fn denies_pods(&self) -> bool {
        let mut denying = self.ruleset.denying_chains();
        denying.any(|(_, chain)| chain.hook != Some(Hook::Output))
    }

    /// Returns whether the table had to be edited.
    pub(super) async fn open(&self, id: NodeId, traffic: &ClusterTraffic) -> Result<bool> {
        let wanted = rules::chains(id, traffic, &self.families);
        let edits = edits::open(&self.ruleset, id, &wanted);
        self.edit(&edits).await?;
        if !edits.is_empty() && !self.is_opened() {
            tracing::info!("opened {} for the cluster's traffic", self.name);
        }
        Ok(!edits.is_empty())
    }

    pub(super) async fn close(&self, id: NodeId) -> Result<()> {
        self.edit(&edits::close(&self.ruleset, id)).await
    }

    async fn edit(&self, edits: &[Edit<'_>]) -> Result<()> {
        if edits.is_empty() {
            return Ok(());
        }
        match &self.editor {
            Editor::Iptables(programs) => programs.edit(edits).await,
            Editor::Nft { nft, table } => nft.run(&nftables::script(table, edits)).await.map(drop),
            Editor::None(why) => Err(Error::new(
                ErrorKind::Failed(why.to_string()),
                "change",
                "it",
            )),
        }
    }
}

/// Returns whether a firewall's listing names the interface of the node's pods or an address of the
/// cluster's pod ranges, as it does once an administrator has opened it.
pub(super) fn mentions_pods(listing: &str, id: NodeId, traffic: &ClusterTraffic) -> bool {
    let of_peers = traffic.ranges.peers.iter().flat_map(|peer| &peer.pods);
    let ranges = Vec::from_iter(traffic.ranges.pods.iter().chain(of_peers));
    let is_of_pods = |word: &str| {
        let named = word
            .parse::<IpNet>()
            .or_else(|_| word.parse::<IpAddr>().map(IpNet::from));
        let named = named.ok().filter(|named| named.prefix_len() > 0);
        named.is_some_and(|named| {
            ranges
                .iter()
                .any(|r| r.contains(&named) || named.contains(*r))
        })
    };

    let interface = traffic.pod_interface(id);
    let mut words = listing.split(|c: char| c.is_whitespace() || c == '"');
    words.any(is_of_pods) || interface.is_some_and(|interface| listing.contains(&interface.name))
}
