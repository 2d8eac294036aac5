//! Merges and orders the items of a list.

use std::collections::{BTreeMap, BTreeSet};

use super::{DIRECTIVE, INDEX_STEPS, List, Merge, identity, untyped};
use crate::patch::{go_text, json::rejected};
use crate::status::Result;
use crate::tree::{Kind, NodeId, Tree};

impl Merge<'_> {
    /// Merges items of the patch into a list: scalars as a set, objects by their key.
    pub(super) fn merge_list(
        &self,
        object: &mut Tree,
        at: NodeId,
        list: List<'_>,
        items: &[NodeId],
        deletes: bool,
    ) -> Result<()> {
        let patch = self.patch;
        let before: Vec<NodeId> = object.items(at).collect();
        self.check_kinds(object, &before, items)?;
        let objects = before
            .first()
            .map(|item| object.kind(*item))
            .or(items.first().map(|item| patch.kind(*item)));
        if objects != Some(Kind::Object) {
            if deletes {
                let sent = self.positions(patch, items, None)?;
                self.remove_items(object, at, None, |key| sent.contains_key(key))?;
                return Ok(());
            }
            let mut known = self.positions(object, &before, None)?;
            let first = BTreeSet::from_iter(known.values().map(|position| before[*position]));
            object.retain(at, |_, item| first.contains(&item));
            for item in items {
                if identity(patch, *item, None).is_some_and(|key| known.insert(key, 0).is_none()) {
                    object.push_copy(at, patch, *item);
                }
            }
            return self.reorder(object, at, None, &before, items);
        }
        let Some(key) = list.key else {
            return Err(untyped("cannot merge lists without merge key for slice"));
        };
        let mut replaces = false;
        let (mut plain, mut deleted) = (Vec::new(), BTreeSet::new());
        for item in items {
            let Some(directive) = patch.get(*item, DIRECTIVE) else {
                plain.push(*item);
                continue;
            };
            match patch.str(directive).as_deref() {
                Some("delete") => {
                    let value = identity(patch, *item, Some(key));
                    deleted.insert(value.ok_or_else(|| self.no_key(*item, key))?);
                }
                Some("replace") => replaces = true,
                Some("merge") => {
                    return Err(untyped(
                        "merging lists cannot yet be specified in the patch",
                    ));
                }
                _ => return Err(self.unknown_directive(directive, *item)),
            }
        }
        if replaces {
            object.clear(at);
        }
        if !deleted.is_empty() {
            self.remove_items(object, at, Some(key), |key| deleted.contains(key))?;
        }
        let mut current: Vec<NodeId> = object.items(at).collect();
        let before = current.clone();
        let mut positions = self.positions(object, &current, Some(key))?;
        for item in &plain {
            let value = identity(patch, *item, Some(key)).ok_or_else(|| self.no_key(*item, key))?;
            let there = current.get(*positions.entry(value).or_insert(current.len()));
            // A replacement may repeat a key, as the addresses of a dual-stack node do.
            match there.filter(|_| !replaces) {
                Some(there) => self.map(object, *there, list.item, *item)?,
                None => current.push(object.push_copy(at, patch, *item)),
            }
        }
        if replaces {
            Ok(())
        } else {
            self.reorder(object, at, Some(key), &before, &plain)
        }
    }

    /// Returns [`identity`], and charges it to the budget.
    fn identify(&self, tree: &Tree, item: NodeId, key: Option<&str>) -> Result<Option<Vec<u8>>> {
        let found = identity(tree, item, key);
        // The identity of a number can be far shorter than the text that was parsed for it.
        let value = key.map_or(Some(item), |key| tree.get(item, key));
        let digits = value.and_then(|at| tree.number(at)).map_or(0, str::len);
        let bytes = digits + found.as_ref().map_or(0, Vec::len);
        self.budget.spend(INDEX_STEPS + tree.len(item) + bytes)?;
        Ok(found)
    }

    /// Returns the position of the first item with each identity.
    fn positions(
        &self,
        tree: &Tree,
        items: &[NodeId],
        key: Option<&str>,
    ) -> Result<BTreeMap<Vec<u8>, usize>> {
        let mut positions = BTreeMap::new();
        for (position, item) in items.iter().enumerate() {
            if let Some(identity) = self.identify(tree, *item, key)? {
                positions.entry(identity).or_insert(position);
            }
        }
        Ok(positions)
    }

    fn remove_items(
        &self,
        object: &mut Tree,
        at: NodeId,
        key: Option<&str>,
        is_deleted: impl Fn(&Vec<u8>) -> bool,
    ) -> Result<()> {
        let mut deleted = Vec::new();
        for item in object.items(at) {
            if self
                .identify(object, item, key)?
                .as_ref()
                .is_some_and(&is_deleted)
            {
                deleted.push(item);
            }
        }
        object.unlink_all(at, deleted);
        Ok(())
    }

    fn check_kinds(&self, object: &Tree, before: &[NodeId], items: &[NodeId]) -> Result<()> {
        let kinds = before
            .iter()
            .map(|item| object.kind(*item))
            .chain(items.iter().map(|item| self.patch.kind(*item)));
        let kinds: Vec<Kind> = kinds.collect();
        if kinds.first() == Some(&Kind::Array) {
            return Err(rejected());
        }
        if kinds.windows(2).all(|pair| pair[0] == pair[1]) {
            return Ok(());
        }
        let print = |tree: &Tree, items: &[NodeId]| {
            let items: Vec<_> = items.iter().map(|item| go_text(tree, *item)).collect();
            format!("[{}]", items.join(" "))
        };
        let (before, items) = (print(object, before), print(self.patch, items));
        Err(untyped(format!(
            "list element types are not identical: [{before} {items}]"
        )))
    }

    /// Sorts the items that the patch names into its order. The others keep their relative
    /// positions.
    pub(super) fn reorder(
        &self,
        object: &mut Tree,
        at: NodeId,
        key: Option<&str>,
        before: &[NodeId],
        wanted: &[NodeId],
    ) -> Result<()> {
        if let Some(key) = key
            && let Some(item) = wanted
                .iter()
                .find(|item| self.patch.get(**item, key).is_none())
        {
            return Err(self.no_key(*item, key));
        }
        let positions = self.positions(self.patch, wanted, key)?;
        // Items that share a key move together, to the place of the first.
        let before = self.positions(object, before, key)?;
        let (mut sent, mut others) = (Vec::new(), Vec::new());
        for item in object.items(at) {
            let identity = self.identify(object, item, key)?.unwrap_or_default();
            match (positions.get(&identity), before.get(&identity)) {
                (Some(place), was) => sent.push((place, was, item)),
                (None, was) => others.push((was, item)),
            }
        }
        sent.sort_by_key(|(place, ..)| *place);
        others.sort_by_key(|(was, _)| *was);
        let (mut others, mut order) = (others.into_iter().peekable(), Vec::new());
        for (_, was, item) in sent {
            while let Some((_, other)) =
                others.next_if(|(other, _)| other.is_some() && *other < was)
            {
                order.push(other);
            }
            order.push(item);
        }
        order.extend(others.map(|(_, other)| other));
        object.reorder(at, &order);
        Ok(())
    }
}
