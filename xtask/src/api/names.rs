//! The paths by which a listing names items. None contains a private module of the workspace.
//!
//! An item is listed under its main path: the shortest that is neither hidden nor deprecated, or
//! else the shortest. Each of its other paths is listed as a re-export of that one.

use rustdoc_types::{Attribute, Crate, Id, Item, ItemEnum, ItemKind, ItemSummary, Visibility};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// The name of a type or trait that has no path.
pub(super) const PRIVATE: &str = "{private}";

/// The names of the standard library that need no `std::`.
const PLAIN_NAMES: &str = "AsMut AsRef Box Clone Copy Debug Default Display Drop Eq Fn FnMut FnOnce \
    From Future Hash Into IntoIterator Iterator Option Ord PartialEq PartialOrd Result Send Sized \
    String Sync TryFrom TryInto Vec";

/// The attributes that an item passes on to everything below its path.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Marks {
    is_hidden: bool,
    is_deprecated: bool,
}

impl Marks {
    /// Adds the marks of `item`.
    pub(super) fn and(self, item: &Item) -> Self {
        let hidden = Attribute::Other("#[doc(hidden)]".to_owned());
        Self {
            is_hidden: self.is_hidden || item.attrs.contains(&hidden),
            is_deprecated: self.is_deprecated || item.deprecation.is_some(),
        }
    }
}

impl fmt::Display for Marks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_deprecated {
            f.write_str(" #[deprecated]")?;
        }
        if self.is_hidden {
            f.write_str(" #[hidden]")?;
        }
        Ok(())
    }
}

/// One public path of an item. Of two, the lesser is the better main path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Export {
    pub(super) marks: Marks,
    depth: usize,
    /// The path without the name of the crate. That of a foreign glob ends in `*`.
    pub(super) path: String,
    pub(super) target: Target,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Item(Id),
    Primitive(String),
}

/// All public paths of a crate.
pub(super) struct Exports<'a> {
    pub(super) description: &'a Crate,
    /// The main path of each item that the crate defines.
    pub(super) main: BTreeMap<Id, Export>,
    /// The other paths, and those of other crates' items.
    pub(super) others: Vec<Export>,
    /// The items by [`definition`], which is how other crates refer to them.
    defined: BTreeMap<String, Id>,
}

impl<'a> Exports<'a> {
    pub(super) fn of(description: &'a Crate) -> Self {
        let own = description.paths.iter().filter(|(_, it)| it.crate_id == 0);
        let mut exports = Self {
            description,
            main: BTreeMap::new(),
            others: vec![],
            defined: own.map(|(id, it)| (definition(it), *id)).collect(),
        };
        exports.walk(Export {
            marks: Marks::default(),
            depth: 0,
            path: String::new(),
            target: Target::Item(description.root),
        });
        exports
    }

    /// Gives the path `_::Name` to an item that users can reach but not import.
    pub(super) fn add_exposed(&mut self, id: Id) {
        if let Some(item) = self.item(id) {
            self.walk(Export {
                marks: Marks::default().and(item),
                depth: 1,
                path: format!("_::{}", name(item)),
                target: Target::Item(id),
            });
        }
    }

    /// Returns an item that this crate defines.
    pub(super) fn item(&self, id: Id) -> Option<&'a Item> {
        self.description
            .index
            .get(&id)
            .filter(|it| it.crate_id == 0)
    }

    /// Records `start` and the paths below it, the best first.
    fn walk(&mut self, start: Export) {
        let mut pending = BTreeSet::from([start]);
        while let Some(export) = pending.pop_first() {
            match export.target {
                Target::Item(id) if self.item(id).is_some() && !self.main.contains_key(&id) => {
                    pending.extend(self.children(&export, id, &mut BTreeSet::new()));
                    self.main.insert(id, export);
                }
                _ => self.others.push(export),
            }
        }
    }

    /// Returns the paths that a module or an enum has below `parent`. Globs may form a cycle, so
    /// `expanded` holds the containers that have been read.
    fn children(&self, parent: &Export, container: Id, expanded: &mut BTreeSet<Id>) -> Vec<Export> {
        let ids = match self.item(container).map(|item| &item.inner) {
            _ if !expanded.insert(container) => return vec![],
            Some(ItemEnum::Module(module)) => &module.items,
            Some(ItemEnum::Enum(enumeration)) => &enumeration.variants,
            _ => return vec![],
        };
        let items = ids.iter().filter_map(|id| self.item(*id));
        let public = items.filter(|item| is_public(item));

        let mut named = vec![];
        let mut globbed = vec![];
        for item in public {
            let marks = parent.marks.and(item);
            let ItemEnum::Use(import) = &item.inner else {
                named.push(parent.child(name(item), marks, Target::Item(item.id)));
                continue;
            };

            let own = import.id.and_then(|id| self.item(id));
            let primitive = || Target::Primitive(import.source.clone());
            let target = import.id.map_or_else(primitive, Target::Item);
            match (own, import.is_glob) {
                (Some(own), true) => {
                    let parent = Export {
                        marks,
                        ..parent.clone()
                    };
                    globbed.extend(self.children(&parent, own.id, expanded));
                }
                (Some(own), false) => {
                    named.push(parent.child(&import.name, marks.and(own), target));
                }
                (None, true) => globbed.push(parent.child("*", marks, target)),
                (None, false) => named.push(parent.child(&import.name, marks, target)),
            }
        }

        globbed.retain(|glob| !named.iter().any(|it| self.shadows(it, glob)));
        named.extend(globbed);
        named
    }

    /// Returns whether the item `named` takes the place of one that a glob imports.
    fn shadows(&self, named: &Export, glob: &Export) -> bool {
        named.path == glob.path && self.namespace(named) == self.namespace(glob)
    }

    fn namespace(&self, export: &Export) -> Namespace {
        let Target::Item(id) = &export.target else {
            return Namespace::Types;
        };
        let summary = self.description.paths.get(id);
        summary.map_or(Namespace::Types, Namespace::of)
    }

    fn crate_name(&self) -> &str {
        self.item(self.description.root).map_or("", name)
    }
}

/// The kinds of item that cannot share a name.
#[derive(Debug, PartialEq)]
enum Namespace {
    Types,
    Values,
    Macros,
}

impl Namespace {
    fn of(summary: &ItemSummary) -> Self {
        match summary.kind {
            ItemKind::Constant | ItemKind::Function | ItemKind::Static => Self::Values,
            ItemKind::Macro | ItemKind::ProcAttribute | ItemKind::ProcDerive => Self::Macros,
            _ => Self::Types,
        }
    }
}

impl Export {
    fn child(&self, name: &str, marks: Marks, target: Target) -> Self {
        Self {
            marks,
            depth: self.depth + 1,
            path: join(&self.path, name),
            target,
        }
    }
}

/// The names of everything that one crate mentions.
pub(super) struct Names<'a> {
    pub(super) own: &'a Exports<'a>,
    workspace: &'a [Exports<'a>],
    /// The `pub` items without a path whose names have been asked for.
    exposed: RefCell<BTreeSet<Id>>,
}

impl<'a> Names<'a> {
    pub(super) fn new(own: &'a Exports<'a>, workspace: &'a [Exports<'a>]) -> Self {
        Self {
            own,
            workspace,
            exposed: RefCell::default(),
        }
    }

    pub(super) fn into_exposed(self) -> BTreeSet<Id> {
        self.exposed.into_inner()
    }

    pub(super) fn of(&self, id: Id) -> String {
        if id == self.own.description.root {
            return "crate".to_owned();
        }
        if let Some(export) = self.own.main.get(&id) {
            return export.path.clone();
        }
        let Some(summary) = self.foreign(id) else {
            if self.own.item(id).is_some_and(is_public) {
                self.exposed.borrow_mut().insert(id);
            }
            return PRIVATE.to_owned();
        };

        let path = Vec::from_iter(summary.path.iter().map(String::as_str));
        let mut siblings = self.workspace.iter();
        match siblings.find(|it| path.first() == Some(&it.crate_name())) {
            Some(sibling) => in_sibling(sibling, summary),
            None if self.is_standard(id) => in_standard_library(&path),
            None => in_dependency(&path),
        }
    }

    /// Returns whether the standard library defines an item.
    pub(super) fn is_standard(&self, id: Id) -> bool {
        let owner = self.foreign(id).and_then(|summary| summary.path.first());
        owner.is_some_and(|owner| ["alloc", "core", "std"].contains(&owner.as_str()))
    }

    fn foreign(&self, id: Id) -> Option<&ItemSummary> {
        let summary = self.own.description.paths.get(&id);
        summary.filter(|summary| summary.crate_id != 0)
    }
}

/// Names an item by its main path in another crate of the workspace.
fn in_sibling(sibling: &Exports<'_>, summary: &ItemSummary) -> String {
    let id = sibling.defined.get(&definition(summary));
    match id.and_then(|id| sibling.main.get(id)) {
        Some(export) => join(sibling.crate_name(), &export.path),
        None => {
            let name = summary.path.last().map_or("", String::as_str);
            format!("{}::_::{name}", sibling.crate_name())
        }
    }
}

/// Leaves out the crate and the modules, between which items move from one toolchain to the next.
/// Only `io` stays, because its `Error`, `Result` and `Write` have namesakes.
fn in_standard_library(path: &[&str]) -> String {
    match path {
        [_, "io", .., name] => format!("std::io::{name}"),
        [.., name] if PLAIN_NAMES.split(' ').any(|plain| plain == *name) => (*name).to_owned(),
        [_, .., name] => format!("std::{name}"),
        _ => "std".to_owned(),
    }
}

/// Names an item by its definition, which `Cargo.lock` fixes. A last module that only repeats the
/// item's name is left out, as in `http::request::Request`.
fn in_dependency(path: &[&str]) -> String {
    match path {
        // Its modules differ between processors, and it exports everything at its root.
        ["libc", .., name] => format!("libc::{name}"),
        [parents @ .., module, name]
            if !parents.is_empty() && module.replace('_', "").eq_ignore_ascii_case(name) =>
        {
            join(&parents.join("::"), name)
        }
        _ => path.join("::"),
    }
}

/// Identifies an item among all crates. A function, a macro and a module may have the same path.
fn definition(summary: &ItemSummary) -> String {
    format!("{:?} {}", Namespace::of(summary), summary.path.join("::"))
}

/// Returns whether an item is `pub`, or as visible as its enum, trait or implemented trait.
pub(super) fn is_public(item: &Item) -> bool {
    matches!(item.visibility, Visibility::Public | Visibility::Default)
}

pub(super) fn name(item: &Item) -> &str {
    item.name.as_deref().unwrap_or_default()
}

fn join(parent: &str, child: &str) -> String {
    if parent.is_empty() || child.is_empty() {
        format!("{parent}{child}")
    } else {
        format!("{parent}::{child}")
    }
}
