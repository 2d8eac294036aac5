//! Host entries, rewrites and stub domains, written in the syntax of CoreDNS.
//!
//! The rules are those of CoreDNS's `plugin/hosts`, `plugin/rewrite` and `plugin/forward`, as k3s
//! and AKS import them from the ConfigMap `coredns-custom`.

mod hosts;
mod parse;
mod rewrite;
mod syntax;
#[cfg(test)]
mod tests;

pub(crate) use rewrite::{InvalidName, Rewritten};
pub use syntax::CustomizationError;

use super::Zone;
use crate::forward::{Policy, Route};
use hickory_proto::rr::Name;
use hosts::Hosts;
use rewrite::Rule;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// The texts of a customization, by the keys that name them.
pub(super) type Texts = BTreeMap<String, String>;

impl Zone {
    /// Replaces the host entries, rewrites and stub domains, and returns whether the texts have
    /// changed. The next query sees the change, and no response that was cached before it.
    ///
    /// A text whose key ends in `.override` has CoreDNS directives for all names, and one whose key
    /// ends in `.server` has server blocks. Any other is a hosts file that a directive names.
    /// `own_addresses` lead to the servers of this zone, so nothing may be forwarded to them.
    ///
    /// # Errors
    /// Returns the first mistake, or the first use of something that is not supported. The zone
    /// then keeps its former customization.
    ///
    /// # Examples
    ///
    /// ```
    /// let zone = luthier_net_dns::Zone::new("cluster.local").unwrap();
    /// let texts = |text: &str| [("corp.server".to_owned(), text.to_owned())].into();
    ///
    /// assert!(zone.customize(texts("corp.test {\n forward . 192.0.2.53\n}"), &[]).is_ok());
    /// let error = zone.customize(texts("corp.test {\n forward .\n}"), &[]).unwrap_err();
    /// assert_eq!((error.key(), error.line()), ("corp.server", Some(2)));
    /// ```
    pub fn customize(
        &self,
        texts: BTreeMap<String, String>,
        own_addresses: &[IpAddr],
    ) -> Result<bool, CustomizationError> {
        let mut new = parse::parse(&texts, &self.0.origin, own_addresses)?;
        new.texts = texts;

        let mut state = self.write();
        let has_changed = new.texts != state.customization.texts;
        if has_changed {
            state.serial = state.serial.wrapping_add(1);
            new.generation = state.customization.generation + 1;
            state.customization = Arc::new(new);
        }

        // Also without a change, because the file may be one that could not be read.
        state.is_customization_unsaved = true;
        self.0.changed.notify_one();
        Ok(has_changed)
    }

    /// Returns the first five parts of the current customization that have no effect: keys that
    /// nothing reads, and hosts files that do not exist.
    pub fn customization_warnings(&self) -> Vec<CustomizationError> {
        self.customization().warnings.clone()
    }

    pub(crate) fn customization(&self) -> Arc<Customization> {
        self.read().customization.clone()
    }
}

/// The parsed form of [`Texts`].
#[derive(Debug, Default)]
pub(crate) struct Customization {
    pub(super) texts: Texts,
    warnings: Vec<CustomizationError>,
    /// Counts the changes, so that each state has cache entries of its own.
    generation: u64,
    /// The entries of all blocks.
    pub(crate) hosts: Hosts,
    /// The directives of the `.override` keys.
    overrides: Block,
    servers: Vec<Block>,
    /// The index in `servers` of each zone's block. The cluster domain has `None`, which keeps it
    /// out of a block for one of its parents.
    zones: BTreeMap<Name, Option<usize>>,
}

/// The directives for the names of some zones.
#[derive(Debug, Default)]
pub(crate) struct Block {
    rewrites: Vec<Rule>,
    /// The zones of `hosts`, with those that fall through. Other names in them do not exist.
    closed: BTreeMap<Name, Vec<Name>>,
    forwards: BTreeMap<Name, Forward>,
    max_ttl_seconds: Option<u32>,
    pub(crate) logs_queries: bool,
    pub(crate) rotates_addresses: bool,
}

#[derive(Debug)]
struct Forward {
    /// `None` stands for the server's own upstreams.
    upstreams: Option<Arc<[SocketAddr]>>,
    except: Vec<Name>,
    policy: Policy,
    is_tcp_forced: bool,
}

impl Customization {
    /// Returns the block with the longest zone that contains `name`.
    pub(crate) fn block_of(&self, name: &Name) -> &Block {
        match self.server_of(name) {
            Some(index) => &self.servers[index],
            None => &self.overrides,
        }
    }

    /// Returns the route of a name that has no local record, or `None` if it does not exist.
    ///
    /// `asked` is the block of the name before any rewrite, and decides first.
    pub(crate) fn route(&self, asked: &Block, name: &Name) -> Option<Route> {
        let mut route = Route {
            generation: self.generation,
            ..Route::default()
        };
        for block in [asked, self.block_of(name), &self.overrides] {
            route.max_ttl_seconds = route.max_ttl_seconds.or(block.max_ttl_seconds);
            if enclosing(&block.closed, name).any(|open| !is_in_any(open, name)) {
                return None;
            }

            let mut forwards = enclosing(&block.forwards, name);
            if let Some(forward) = forwards.find(|forward| !is_in_any(&forward.except, name)) {
                route.upstreams.clone_from(&forward.upstreams);
                route.policy = forward.policy;
                route.is_tcp_forced = forward.is_tcp_forced;
                break;
            }
        }
        Some(route)
    }

    fn server_of(&self, name: &Name) -> Option<usize> {
        *enclosing(&self.zones, name).next()?
    }
}

impl Block {
    /// Applies the rewrites. Returns `None` if none matches.
    pub(crate) fn rewrite(&self, name: &Name) -> Result<Option<Rewritten>, InvalidName> {
        rewrite::apply(&self.rewrites, name)
    }
}

/// Iterates over the values of the zones that contain `name`, the longest zone first.
fn enclosing<'a, T>(zones: &'a BTreeMap<Name, T>, name: &Name) -> impl Iterator<Item = &'a T> {
    let suffixes = if zones.is_empty() {
        0
    } else {
        name.iter().len() + 1
    };
    (0..suffixes)
        .rev()
        .filter_map(move |labels| zones.get(&name.trim_to(labels)))
}

fn is_in_any(zones: &[Name], name: &Name) -> bool {
    zones.iter().any(|zone| zone.zone_of(name))
}
