//! Writes one line for each public item of a crate. `sample/*.txt` shows every form of line.

use super::{
    names::{Export, Marks, Names, PRIVATE, Target, is_public, name},
    syntax::{Syntax, after, commas, pluses},
};
use rustdoc_types::{
    Attribute, GenericArg, GenericArgs, Generics, Id, Impl, Item, ItemEnum, MacroKind, Path,
    StructKind, Type, VariantKind,
};
use std::collections::{BTreeMap, BTreeSet};

/// The traits that the standard library derives. Its macros also implement unstable markers, which
/// differ between toolchains.
const DERIVABLE: &str = "Clone Copy Debug Default Eq Hash Ord PartialEq PartialOrd";

/// Returns the lines in the order of their items' paths.
pub(super) fn list(names: &Names<'_>) -> Vec<String> {
    let mut listing = Listing {
        names,
        syntax: Syntax::new(names),
        lines: BTreeSet::new(),
        implemented: BTreeMap::new(),
    };

    let own = names.own;
    for (id, export) in &own.main {
        if let Some(item) = own.item(*id).filter(|_| *id != own.description.root) {
            listing.add_item(&export.path, export.marks, item);
        }
    }
    for export in &own.others {
        listing.add_reexport(export);
    }
    for item in own.description.index.values() {
        if let ItemEnum::Impl(block) = &item.inner
            && item.crate_id == 0
            && !block.is_synthetic
            && block.blanket_impl.is_none()
            && !is_for_private_item(names, block)
        {
            listing.add_impl(item, block);
        }
    }
    listing.finish()
}

fn is_for_private_item(names: &Names<'_>, block: &Impl) -> bool {
    // With names of its own, because an implementation exposes neither its type nor its trait.
    let names = Names::new(names.own, &[]);
    let syntax = Syntax::new(&names);
    let implemented = block.trait_.iter().map(|path| syntax.path(path));
    let mut header = implemented.chain([syntax.ty(&block.for_)]);
    header.any(|text| text.contains(PRIVATE))
}

struct Listing<'a> {
    names: &'a Names<'a>,
    syntax: Syntax<'a>,
    lines: BTreeSet<Line>,
    /// The traits of the implementations that differ in nothing else, and so share a line.
    implemented: BTreeMap<ImplLine, BTreeSet<String>>,
}

/// A line, in the order of the file: an item, its implementations of traits, and its members.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    path: Vec<String>,
    is_impl: bool,
    text: String,
}

/// The line of an implementation, without its trait.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ImplLine {
    path: String,
    before_trait: String,
    after_trait: String,
}

impl<'a> Listing<'a> {
    fn add(&mut self, path: &str, text: String) {
        self.lines.insert(Line::new(path, false, text));
    }

    fn finish(mut self) -> Vec<String> {
        for (line, traits) in self.implemented {
            let text = line.before_trait + &pluses(traits.into_iter()) + &line.after_trait;
            self.lines.insert(Line::new(&line.path, true, text));
        }
        self.lines.into_iter().map(|line| line.text).collect()
    }

    fn add_reexport(&mut self, export: &Export) {
        let Export { path, marks, .. } = export;
        let target = match &export.target {
            Target::Item(id) => self.names.of(*id),
            Target::Primitive(name) => name.clone(),
        };
        let glob = if path.ends_with('*') { "::*" } else { "" };
        self.add(path, format!("use {path} = {target}{glob}{marks}"));
    }

    /// Adds an item, and its fields or the items of its trait.
    fn add_item(&mut self, path: &str, marks: Marks, item: &Item) {
        let non_exhaustive = if item.attrs.contains(&Attribute::NonExhaustive) {
            " #[non_exhaustive]"
        } else {
            ""
        };
        let declaration = self.declaration(&self.syntax, path, item);
        self.add(path, format!("{declaration}{non_exhaustive}{marks}"));

        for member in self.public(&self.members(item)) {
            let path = format!("{path}::{}", name(member));
            let declaration = self.declaration(&self.syntax, &path, member);
            let marks = marks.and(member);
            self.add(&path, format!("{declaration}{}{marks}", duty(member)));
        }
    }

    fn add_impl(&mut self, item: &Item, block: &Impl) {
        let owner = self.owner(block);
        let marks = owner.map(|it| it.marks).unwrap_or_default().and(item);
        let this = self.syntax.ty(&block.for_);
        let path = owner.map_or_else(|| this.clone(), |it| it.path.clone());

        let unsafety = if block.is_unsafe { "unsafe " } else { "" };
        let parameters = self.syntax.parameters(&block.generics.params);
        let before_trait = format!("{unsafety}impl{parameters} ");
        let subject = this + &self.syntax.where_clause(&block.generics);
        let inside = self.syntax.inside(&block.for_);
        let members = self.public(&block.items);

        let Some(implemented) = &block.trait_ else {
            // The path identifies the block, unless that is generic.
            let scope = if subject == path {
                String::new()
            } else {
                format!(" in {before_trait}{subject}")
            };
            for member in members {
                let path = format!("{path}::{}", name(member));
                let declaration = self.declaration(&inside, &path, member);
                self.add(&path, format!("{declaration}{scope}{}", marks.and(member)));
            }
            return;
        };

        let negation = if block.is_negative { "!" } else { "" };
        let name_of_trait = negation.to_owned() + &inside.path(implemented);
        if self.is_derived_marker(item, implemented) {
            return;
        }

        // The trait fixes the signatures of all other members.
        let types = members
            .iter()
            .filter(|it| matches!(it.inner, ItemEnum::AssocType { .. }));
        let types = BTreeSet::from_iter(types.map(|it| self.declaration(&inside, name(it), it)));
        let types = after(" with ", &commas(types.into_iter()));

        let line = ImplLine {
            path,
            before_trait,
            after_trait: format!(" for {subject}{types}{marks}"),
        };
        self.implemented
            .entry(line)
            .or_default()
            .insert(name_of_trait);
    }

    fn is_derived_marker(&self, item: &Item, implemented: &Path) -> bool {
        let name = self.names.of(implemented.id);
        item.attrs.contains(&Attribute::AutomaticallyDerived)
            && self.names.is_standard(implemented.id)
            && !DERIVABLE.split(' ').any(|derivable| derivable == name)
    }

    /// Returns the item of this crate beside which an `impl` is listed: its type, or else its
    /// trait, or else an argument of its trait.
    fn owner(&self, block: &Impl) -> Option<&Export> {
        let mut candidates = Vec::from_iter(head(&block.for_));
        if let Some(implemented) = &block.trait_ {
            candidates.push(implemented.id);
            if let Some(GenericArgs::AngleBracketed { args, .. }) = implemented.args.as_deref() {
                candidates.extend(args.iter().filter_map(|argument| match argument {
                    GenericArg::Type(ty) => head(ty),
                    _ => None,
                }));
            }
        }
        candidates.iter().find_map(|id| self.names.own.main.get(id))
    }

    fn declaration(&self, syntax: &Syntax<'_>, path: &str, item: &Item) -> String {
        let generic = |keyword: &str, generics: &Generics, rest: &str| {
            let parameters = syntax.parameters(&generics.params);
            let conditions = syntax.where_clause(generics);
            format!("{keyword} {path}{parameters}{rest}{conditions}")
        };

        match &item.inner {
            ItemEnum::Module(_) => format!("mod {path}"),
            ItemEnum::ExternCrate { name, .. } => format!("extern crate {path} = {name}"),
            ItemEnum::Function(function) => syntax.function(path, function),
            ItemEnum::Struct(it) => generic("struct", &it.generics, &self.struct_shape(&it.kind)),
            ItemEnum::Enum(it) => generic("enum", &it.generics, ""),
            ItemEnum::Union(it) => generic("union", &it.generics, ""),
            ItemEnum::StructField(ty) => format!("field {path}: {}", syntax.ty(ty)),
            ItemEnum::Variant(variant) => {
                let value = variant.discriminant.as_ref().map_or("", |it| &it.value);
                let shape = self.variant_shape(&variant.kind);
                format!("variant {path}{shape}{}", after(" = ", value))
            }
            ItemEnum::Trait(it) => {
                let keyword = if it.is_unsafe {
                    "unsafe trait"
                } else {
                    "trait"
                };
                generic(
                    keyword,
                    &it.generics,
                    &after(": ", &syntax.bounds(&it.bounds)),
                )
            }
            ItemEnum::TraitAlias(it) => generic(
                "trait",
                &it.generics,
                &after(" = ", &syntax.bounds(&it.params)),
            ),
            ItemEnum::TypeAlias(it) => {
                generic("type", &it.generics, &after(" = ", &syntax.ty(&it.type_)))
            }
            ItemEnum::AssocType {
                generics,
                bounds,
                type_,
            } => {
                let bounds = after(": ", &syntax.bounds(bounds));
                let value = after(" = ", &syntax.optional(type_.as_ref()));
                generic("type", generics, &(bounds + &value))
            }
            ItemEnum::Constant { type_, .. } | ItemEnum::AssocConst { type_, .. } => {
                format!("const {path}: {}", syntax.ty(type_))
            }
            ItemEnum::Static(it) => {
                let access = if it.is_mutable { "mut " } else { "" };
                format!("static {access}{path}: {}", syntax.ty(&it.type_))
            }
            ItemEnum::Macro(source) => format!("macro {path}! {}", matchers(source)),
            ItemEnum::ProcMacro(it) => match it.kind {
                MacroKind::Bang => format!("macro {path}!"),
                MacroKind::Attr => format!("macro #[{path}]"),
                MacroKind::Derive => {
                    let helpers = after(" with ", &it.helpers.join(", "));
                    format!("macro #[derive({path})]{helpers}")
                }
            },
            ItemEnum::ExternType | ItemEnum::Primitive(_) => format!("type {path}"),
            ItemEnum::Impl(_) | ItemEnum::Use(_) => unreachable!("{path} should name an item"),
        }
    }

    /// Writes `{ .. }` for any struct with a private field, since users see no more of its shape.
    fn struct_shape(&self, kind: &StructKind) -> String {
        match kind {
            StructKind::Unit => ";".to_owned(),
            StructKind::Tuple(fields) if self.are_public(&ids(fields)) => self.tuple(fields),
            StructKind::Plain { fields, .. } if self.are_public(fields) => String::new(),
            StructKind::Tuple(_) | StructKind::Plain { .. } => " { .. }".to_owned(),
        }
    }

    fn variant_shape(&self, kind: &VariantKind) -> String {
        match kind {
            VariantKind::Plain => String::new(),
            VariantKind::Tuple(fields) => self.tuple(fields),
            VariantKind::Struct { .. } => " {}".to_owned(),
        }
    }

    fn tuple(&self, fields: &[Option<Id>]) -> String {
        let fields = self.public(&ids(fields));
        let types = fields.iter().filter_map(|field| match &field.inner {
            ItemEnum::StructField(ty) => {
                let marks = Marks::default().and(field);
                Some(format!("{}{marks}", self.syntax.ty(ty)))
            }
            _ => None,
        });
        format!("({})", commas(types))
    }

    /// Returns the members that have a line of their own. Variants have paths, and so are items.
    fn members(&self, item: &Item) -> Vec<Id> {
        match &item.inner {
            ItemEnum::Trait(it) => it.items.clone(),
            ItemEnum::Union(it) => it.fields.clone(),
            ItemEnum::Struct(it) => match &it.kind {
                StructKind::Plain { fields, .. } => fields.clone(),
                StructKind::Tuple(fields) if !self.are_public(&ids(fields)) => ids(fields),
                StructKind::Tuple(_) | StructKind::Unit => vec![],
            },
            ItemEnum::Variant(it) => match &it.kind {
                VariantKind::Struct { fields, .. } => fields.clone(),
                VariantKind::Tuple(_) | VariantKind::Plain => vec![],
            },
            _ => vec![],
        }
    }

    fn public(&self, ids: &[Id]) -> Vec<&'a Item> {
        let items = ids.iter().filter_map(|id| self.names.own.item(*id));
        items.filter(|item| is_public(item)).collect()
    }

    fn are_public(&self, ids: &[Id]) -> bool {
        self.public(ids).len() == ids.len()
    }
}

impl Line {
    fn new(path: &str, is_impl: bool, text: String) -> Self {
        Self {
            path: path.split("::").map(str::to_owned).collect(),
            is_impl,
            text,
        }
    }
}

/// Returns the fields of a tuple. Rustdoc has been asked to leave none out.
fn ids(fields: &[Option<Id>]) -> Vec<Id> {
    fields.iter().flatten().copied().collect()
}

/// Returns the mark of a trait's member: required of each implementation, or provided.
fn duty(member: &Item) -> &'static str {
    let has_default = match &member.inner {
        ItemEnum::Function(function) => function.has_body,
        ItemEnum::AssocConst { value, .. } => value.is_some(),
        ItemEnum::AssocType { type_, .. } => type_.is_some(),
        _ => return "",
    };
    if has_default {
        " #[provided]"
    } else {
        " #[required]"
    }
}

/// Returns the named type or trait at the start of `ty`.
fn head(ty: &Type) -> Option<Id> {
    match ty {
        Type::ResolvedPath(path) => Some(path.id),
        Type::BorrowedRef { type_, .. } => head(type_),
        _ => None,
    }
}

/// Returns the patterns of a `macro_rules!`, with a space only where it separates two words.
fn matchers(source: &str) -> String {
    let rules = source.split_once('{').map_or(source, |(_, rules)| rules);
    let is_word = |c: char| c.is_alphanumeric() || "_$".contains(c);

    let mut text = String::new();
    for part in rules.split_whitespace() {
        if text.ends_with(is_word) && part.starts_with(is_word) {
            text.push(' ');
        }
        text += part;
    }

    // Rustdoc has replaced each body by `{ ... }`.
    let rules = text.strip_suffix('}').unwrap_or(&text);
    Vec::from_iter(rules.split_terminator("=>{...};")).join(" | ")
}
