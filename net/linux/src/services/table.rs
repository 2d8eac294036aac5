//! The table in the kernel and the state that it was written from. Every method blocks.

use super::{
    affinity,
    elements::{
        AFFINITY_CHAIN_PREFIX, Element, FAMILIES, NodeAddresses, Route, Set, Target, Value,
        affinity_chain,
    },
    ranges::Ranges,
    rules,
    transaction::{Connection, Transaction},
};
use crate::conntrack::{Flow, delete_udp_flows_on};
use luthier_env::HashMap;
use luthier_net::{Error, ErrorKind, IpFamily, Protocol, Result, ServiceDelta, ServiceState};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
};

#[derive(Debug)]
pub(super) struct Table {
    name: String,
    connection: Connection,
    node: NodeAddresses,
    script: String,
    ranges: Ranges,
    state: ServiceState,
    /// Whether `state` was written to the kernel. Only a resync sets it.
    loaded: bool,
    /// The number of targets that need each shared element.
    shared: HashMap<Element, usize>,
    affinity_chains: BTreeSet<String>,
    /// The checksum of the script and of the rules that it loaded.
    stamp: u32,
    /// The nftables generation if no other program has committed since the table was last read.
    verified_generation: Option<u32>,
    /// Whether the next `verify` sweeps the affinity map: a packet that was in flight during a
    /// change can add an entry after that change's sweep.
    sweep_due: bool,
}

/// The part of the kernel's table that matters to a resync.
#[derive(Debug)]
pub(super) struct Found {
    /// Whether the rules are those of this script, unchanged, so that they can stay.
    pub(super) rules_intact: bool,
    udp_targets: Vec<Target>,
}

impl Table {
    pub(super) fn open(name: &str, node: NodeAddresses) -> Result<Self> {
        let error = |source| Error::io("open", name, source);
        let mut connection = Connection::open(name).map_err(error)?;
        connection.generation().map_err(error)?;
        Ok(Self {
            name: name.to_owned(),
            connection,
            script: rules::script(name, &node, true),
            node,
            ranges: Ranges::default(),
            state: ServiceState::default(),
            loaded: false,
            shared: HashMap::default(),
            affinity_chains: BTreeSet::new(),
            stamp: 0,
            verified_generation: None,
            sweep_due: false,
        })
    }

    pub(super) fn script(&self) -> &str {
        &self.script
    }

    pub(super) fn script_without_rewrites(&self) -> String {
        rules::script(&self.name, &self.node, false)
    }

    /// Replaces the node's addresses for the next resync.
    pub(super) fn set_node(&mut self, node: NodeAddresses) {
        self.script = rules::script(&self.name, &node, true);
        self.node = node;
        self.forget();
    }

    /// Marks the kernel's table as unknown, so that everything but a resync fails.
    pub(super) fn forget(&mut self) {
        self.loaded = false;
        self.verified_generation = None;
    }

    /// Begins a resync.
    pub(super) fn inspect(&mut self) -> Result<Found> {
        self.forget();
        let found = self.read_found();
        found.map_err(|source| Error::io("read", &self.name, source))
    }

    fn read_found(&mut self) -> io::Result<Found> {
        let (stamp, _) = self.read_rules()?;
        let stored = self.connection.elements(Set::Stamp, IpFamily::V4)?;
        let mut udp_targets = Vec::from_iter(self.targets());
        for family in FAMILIES {
            let frontends = self.connection.elements(Set::Frontends, family)?;
            let decode = |element: &Element| Some(Target::decode(family, &element.key)?.0);
            udp_targets.extend(frontends.iter().filter_map(decode));
        }
        udp_targets.retain(|target| target.protocol == Protocol::Udp);
        Ok(Found {
            rules_intact: stored == [stamp_element(stamp)],
            udp_targets,
        })
    }

    /// Ends a resync: replaces every element but the affinity entries.
    pub(super) fn load(&mut self, state: ServiceState, found: &Found) -> Result<()> {
        self.state = state;
        let written = self.write_all();
        written.map_err(|source| Error::io("resync", &self.name, source))?;
        self.loaded = true;
        self.sweep_affinity();
        self.sweep_due = !self.affinity_chains.is_empty();
        let targets = self.targets().into_iter();
        let targets = targets.filter(|target| target.protocol == Protocol::Udp);
        self.delete_stale_flows(targets.chain(found.udp_targets.iter().copied()));
        Ok(())
    }

    fn write_all(&mut self) -> io::Result<()> {
        let (stamp, existing_chains) = self.read_rules()?;
        self.stamp = stamp;
        let mut transaction = self.connection.begin();
        self.affinity_chains.clear();
        self.add_affinity_chains(&self.targets(), &mut transaction);
        self.affinity_chains.extend(existing_chains);
        for set in Set::DERIVED {
            for family in FAMILIES {
                transaction.flush(set, family);
            }
        }
        let mut elements = self.all_elements();
        self.shared.clear();
        elements.retain(|element| self.acquire(element));
        transaction.add(&elements);
        self.commit(&transaction)
    }

    pub(super) fn apply(&mut self, delta: &ServiceDelta) -> Result<()> {
        self.require_loaded("apply")?;
        let targets = delta.set.keys().flat_map(|f| self.node.targets(f));
        let targets = BTreeSet::from_iter(targets);
        let before = Vec::from_iter(targets.iter().map(|target| self.snapshot(*target)));
        let applied = self.state.apply(delta);
        applied.map_err(|kind| Error::new(kind, "apply", &self.name))?;

        let (mut removed, mut added, mut stale_flows) = (vec![], vec![], vec![]);
        let mut sweep = false;
        for (target, old) in targets.iter().zip(before) {
            let new = self.snapshot(*target);
            removed.extend(difference(&old.elements, &new.elements));
            added.extend(difference(&new.elements, &old.elements));
            sweep |= old.has_affinity;
            // Flows from before the frontend existed were not translated.
            let appeared = old.elements.is_empty() && !new.elements.is_empty();
            if target.protocol == Protocol::Udp
                && (appeared || !old.serving.is_subset(&new.serving))
            {
                stale_flows.push(*target);
            }
        }
        // In this order, a shared element that moves between targets stays in the kernel.
        added.retain(|element| self.acquire(element));
        removed.retain(|element| self.release(element));
        let mut transaction = self.connection.begin();
        self.add_affinity_chains(&targets, &mut transaction);
        removed.sort_unstable();
        added.sort_unstable();
        transaction.delete(&removed);
        transaction.add(&added);
        self.commit_or_forget("apply", &transaction)?;

        if sweep {
            self.sweep_affinity();
            self.sweep_due = true;
        }
        self.delete_stale_flows(stale_flows);
        Ok(())
    }

    pub(super) fn set_ranges(&mut self, ranges: &Ranges) -> Result<()> {
        let before = std::mem::replace(&mut self.ranges, ranges.aggregated());
        if before == self.ranges || !self.loaded {
            return Ok(());
        }

        let mut transaction = self.connection.begin();
        for (set, _) in self.ranges.sets() {
            for family in FAMILIES {
                transaction.flush(set, family);
            }
        }
        transaction.add(&self.ranges.elements());
        self.commit_or_forget("set the ranges of", &transaction)
    }

    pub(super) fn verify(&mut self) -> Result<()> {
        self.require_loaded("verify")?;
        let difference = self.find_difference();
        let difference = difference.map_err(|source| Error::io("verify", &self.name, source))?;
        if let Some(what) = difference {
            self.forget();
            let kind = ErrorKind::Failed(format!("another program changed or removed {what}"));
            return Err(Error::new(kind, "verify", &self.name));
        }
        if std::mem::take(&mut self.sweep_due) {
            self.sweep_affinity();
            self.delete_unused_affinity_chains();
        }
        Ok(())
    }

    fn find_difference(&mut self) -> io::Result<Option<String>> {
        let generation = self.connection.generation()?;
        if self.verified_generation == Some(generation) {
            return Ok(None);
        }
        let (stamp, affinity_chains) = self.read_rules()?;
        if stamp != self.stamp || !self.affinity_chains.is_subset(&affinity_chains) {
            return Ok(Some("the rules".to_owned()));
        }
        let mut expected = self.all_elements();
        expected.sort_unstable();
        expected.dedup();
        for set in Set::DERIVED {
            for family in FAMILIES {
                let mut found = self.connection.elements(set, family)?;
                found.sort_unstable();
                found.dedup();
                let expected = expected
                    .iter()
                    .filter(|e| (e.set, e.family) == (set, family));
                if !expected.eq(&found) {
                    return Ok(Some(format!("elements of {}", set.name(family))));
                }
            }
        }
        self.verified_generation = Some(generation);
        Ok(None)
    }

    /// Returns the checksum of the script and the kernel's rules, and the affinity chains.
    fn read_rules(&mut self) -> io::Result<(u32, BTreeSet<String>)> {
        let (mut checksum, mut affinity_chains) = (crc32fast::Hasher::new(), BTreeSet::new());
        checksum.update(self.script.as_bytes());
        self.connection.rules(|chain, expressions| {
            if chain.starts_with(AFFINITY_CHAIN_PREFIX) {
                affinity_chains.insert(chain.to_owned());
            } else {
                checksum.update(chain.as_bytes());
                checksum.update(expressions);
            }
        })?;
        Ok((checksum.finalize(), affinity_chains))
    }

    fn require_loaded(&self, op: &'static str) -> Result<()> {
        if self.loaded {
            return Ok(());
        }
        let kind = ErrorKind::NotReady("the table needs a resync".into());
        Err(Error::new(kind, op, &self.name))
    }

    fn commit(&mut self, transaction: &Transaction) -> io::Result<()> {
        let commits = self.connection.commit(transaction)?;
        self.verified_generation = self.verified_generation.map(|g| g.wrapping_add(commits));
        Ok(())
    }

    fn commit_or_forget(&mut self, op: &'static str, transaction: &Transaction) -> Result<()> {
        self.commit(transaction).map_err(|source| {
            self.forget();
            Error::io(op, &self.name, source)
        })
    }

    fn targets(&self) -> BTreeSet<Target> {
        let frontends = self.state.services.keys();
        frontends.flat_map(|f| self.node.targets(f)).collect()
    }

    fn route(&self, target: Target) -> Option<Route<'_>> {
        self.node.resolve(&self.state, target)
    }

    fn snapshot(&self, target: Target) -> Snapshot {
        let route = self.route(target);
        Snapshot {
            elements: route.map(Route::elements).unwrap_or_default(),
            serving: self.serving(target),
            has_affinity: route.and_then(Route::affinity_seconds).is_some(),
        }
    }

    fn serving(&self, target: Target) -> BTreeSet<SocketAddr> {
        let route = self.route(target).into_iter();
        let endpoints = route.flat_map(|route| route.service.serving_endpoints());
        endpoints.map(|endpoint| endpoint.address).collect()
    }

    /// Returns the elements grouped by set; a shared one once for each target that needs it.
    fn all_elements(&self) -> Vec<Element> {
        let routes = self.targets().into_iter().filter_map(|t| self.route(t));
        let mut elements = Vec::from_iter(routes.flat_map(Route::elements));
        elements.extend(self.ranges.elements());
        elements.push(stamp_element(self.stamp));
        elements.sort_by_key(|element| (element.set, element.family));
        elements
    }

    /// Counts one more use of `element`, and returns whether the kernel has to add it.
    fn acquire(&mut self, element: &Element) -> bool {
        if !element.set.is_shared() {
            return true;
        }
        let uses = self.shared.entry(element.clone()).or_default();
        *uses += 1;
        *uses == 1
    }

    /// Counts one use of `element` less, and returns whether the kernel has to delete it.
    fn release(&mut self, element: &Element) -> bool {
        match self.shared.get_mut(element) {
            Some(uses) if *uses > 1 => {
                *uses -= 1;
                false
            }
            _ => {
                self.shared.remove(element);
                true
            }
        }
    }

    fn affinity_timeouts(&self, targets: &BTreeSet<Target>) -> BTreeSet<(IpFamily, u64)> {
        let timeout = |t: &Target| Some((t.family(), self.route(*t)?.affinity_seconds()?));
        targets.iter().filter_map(timeout).collect()
    }

    fn add_affinity_chains(&mut self, targets: &BTreeSet<Target>, transaction: &mut Transaction) {
        for (family, seconds) in self.affinity_timeouts(targets) {
            let chain = affinity_chain(family, seconds);
            if self.affinity_chains.insert(chain.clone()) {
                transaction.put_chain(&chain, &affinity::remember_rule(family, seconds));
            }
        }
    }

    /// Not part of the change itself: before Linux 6.2 a chain stays in use for a moment after
    /// the last jump to it is deleted.
    fn delete_unused_affinity_chains(&mut self) {
        let used = self.affinity_timeouts(&self.targets()).into_iter();
        let used = BTreeSet::from_iter(used.map(|(family, s)| affinity_chain(family, s)));
        let mut transaction = self.connection.begin();
        for chain in self.affinity_chains.difference(&used) {
            transaction.delete_chain(chain);
        }
        match self.commit(&transaction) {
            Ok(()) => self.affinity_chains = used,
            Err(error) => tracing::warn!("cannot delete unused chains of {}: {error}", self.name),
        }
    }

    /// Deletes the affinity entries whose endpoint or frontend is gone.
    fn sweep_affinity(&mut self) {
        let mut sweep = || {
            let mut transaction = self.connection.begin();
            for family in FAMILIES {
                let mut entries = self.connection.elements(Set::Affinity, family)?;
                entries.retain(|e| !affinity::is_current(e, &self.state, &self.node, &self.ranges));
                entries.sort_unstable();
                entries.dedup();
                // Added first, because deleting an entry that has just expired would fail.
                transaction.add(&entries);
                transaction.delete(&entries);
            }
            self.commit(&transaction)
        };
        if let Err(error) = sweep() {
            tracing::warn!("cannot delete stale session affinity entries: {error}");
            self.sweep_due = true;
        }
    }

    /// A failure is only logged: the table is right, and a resync would not help.
    fn delete_stale_flows(&mut self, targets: impl IntoIterator<Item = Target>) {
        let serving = |t: Target| (t.address, self.route(t).map(|_| self.serving(t)));
        let serving = BTreeMap::from_iter(targets.into_iter().map(serving));
        if serving.is_empty() {
            return;
        }
        let is_stale = |flow: &Flow| match serving.get(&flow.destination) {
            Some(Some(endpoints)) => !endpoints.contains(&flow.endpoint),
            Some(None) => flow.endpoint != flow.destination,
            None => false,
        };
        if let Err(error) = delete_udp_flows_on(&mut self.connection.socket, is_stale) {
            tracing::warn!("cannot delete stale UDP conntrack entries: {error}");
        }
    }
}

/// The state of one target before or after a change.
struct Snapshot {
    /// Kept in sorted order.
    elements: Vec<Element>,
    serving: BTreeSet<SocketAddr>,
    has_affinity: bool,
}

/// Iterates over the elements of `all` that the sorted `without` lacks.
fn difference(all: &[Element], without: &[Element]) -> impl Iterator<Item = Element> {
    let lacks = |element: &&Element| without.binary_search(element).is_err();
    all.iter().filter(lacks).cloned()
}

fn stamp_element(stamp: u32) -> Element {
    Element {
        set: Set::Stamp,
        family: IpFamily::V4,
        key: stamp.to_ne_bytes().to_vec(),
        value: Value::None,
    }
}
