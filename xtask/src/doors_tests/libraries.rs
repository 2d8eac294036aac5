//! Finds the hidden and deprecated items of the published libraries, from their tokens.

use crate::{
    changes::published,
    cycles::source::{item_length, tokens, use_tree},
    process::root,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    slice,
};

/// The published libraries. Here *hidden* means `#[doc(hidden)]` or `#[deprecated]`.
#[derive(Default)]
pub(super) struct Libraries {
    /// The names in each module, by its path from the name of its crate.
    modules: BTreeMap<Vec<String>, Vec<Name>>,
    hidden_methods: BTreeSet<String>,
    /// The functions and methods that are not hidden.
    other_functions: BTreeSet<String>,
}

/// A name that a module defines or re-exports. That of a glob is `*`.
struct Name {
    name: String,
    is_hidden: bool,
    /// The path in its `pub use`.
    source: Option<Vec<String>>,
}

impl Libraries {
    pub(super) fn read() -> Self {
        let mut libraries = Self::default();
        for package in published(&root()).unwrap() {
            let mut targets = package["targets"].as_array().unwrap().iter();
            if let Some(library) = targets.find(|target| target["kind"][0] == "lib") {
                let name = library["name"].as_str().unwrap().to_owned();
                let file = Path::new(library["src_path"].as_str().unwrap());
                libraries.read_file(&[name], file, &file.with_file_name(""));
            }
        }
        libraries
    }

    /// Returns whether one of the libraries has this name.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.modules.contains_key(&[name.to_owned()][..])
    }

    /// Returns whether a path from the name of a crate leads to or through a hidden item.
    pub(super) fn is_hidden(&self, path: &[&str]) -> bool {
        let path = Vec::from_iter(path.iter().map(|it| (*it).to_owned()));
        self.is_hidden_in(&path[..1], &path[1..], 0)
    }

    /// Returns whether all methods of this name are hidden. Tokens do not show a receiver's type.
    pub(super) fn is_hidden_method(&self, name: &str) -> bool {
        self.hidden_methods.contains(name) && !self.other_functions.contains(name)
    }

    /// The first `internal` segments are those of a re-export, which may pass hidden modules.
    fn is_hidden_in(&self, module: &[String], path: &[String], internal: usize) -> bool {
        let (Some(names), [first, rest @ ..]) = (self.modules.get(module), path) else {
            return false;
        };

        // A name of the module's own shadows those of its globs.
        let is_own = names.iter().any(|it| it.name == *first);
        let wanted = if is_own { first } else { "*" };
        let mut matching = names.iter().filter(|it| it.name == wanted);
        matching.any(|it| match it.source.as_deref() {
            _ if is_own && it.is_hidden && internal == 0 => true,
            Some([parent @ .., name]) => {
                let name = if is_own { name } else { first };
                let path = [parent, slice::from_ref(name), rest].concat();
                self.follow(module, &path, internal + parent.len())
            }
            _ => {
                let inner = [module, &path[..1]].concat();
                self.is_hidden_in(&inner, rest, internal.saturating_sub(1))
            }
        })
    }

    /// Follows the path of a `pub use` in `module`.
    fn follow(&self, module: &[String], path: &[String], internal: usize) -> bool {
        let child = [module, &path[..1]].concat();
        let start = match path[0].as_str() {
            "crate" => &module[..1],
            "super" => &module[..module.len() - 1],
            _ if self.modules.contains_key(&child) => &child,
            _ => &path[..1],
        };
        self.is_hidden_in(start, &path[1..], internal.saturating_sub(1))
    }

    /// Reads a module whose submodules are in `folder`. One with a `#[path]` is left out.
    fn read_file(&mut self, module: &[String], file: &Path, folder: &Path) {
        if let Ok(text) = fs::read_to_string(file) {
            self.read_module(module, &tokens(&text), folder);
        }
    }

    fn read_module(&mut self, module: &[String], body: &[&str], folder: &Path) {
        let mut names = vec![];
        for (item, is_hidden) in items(body) {
            let defined = match item {
                ["pub", "use", tree @ ..] => {
                    let mut imports = vec![];
                    use_tree(
                        tree.strip_prefix(&["::"]).unwrap_or(tree),
                        vec![],
                        &mut imports,
                    );
                    names.extend(imports.into_iter().map(|(path, name)| Name {
                        name: name.to_owned(),
                        is_hidden,
                        source: Some(path.into_iter().map(str::to_owned).collect()),
                    }));
                    continue;
                }
                ["mod", name, rest @ ..]
                | ["pub", "mod", name, rest @ ..]
                | ["pub", "(", _, ")", "mod", name, rest @ ..] => {
                    let inner = [module, &[(*name).to_owned()]].concat();
                    let folder = folder.join(name);
                    match rest {
                        ["{", body @ .., "}"] => self.read_module(&inner, body, &folder),
                        _ => self.read_file(&inner, &folder.with_extension("rs"), &folder),
                    }
                    name
                }
                ["impl", ..] => {
                    self.read_methods(item);
                    continue;
                }
                ["pub", "trait", name, ..] => {
                    self.read_methods(item);
                    name
                }
                ["pub", "async" | "const" | "unsafe", "fn", name, ..]
                | [
                    "pub",
                    "struct" | "enum" | "type" | "fn" | "const" | "static",
                    name,
                    ..,
                ] => name,
                _ => {
                    self.read_macro(item);
                    continue;
                }
            };

            if !is_hidden {
                self.other_functions.insert((*defined).to_owned());
            }
            names.push(Name {
                name: (*defined).to_owned(),
                is_hidden,
                source: None,
            });
        }
        self.modules.insert(module.to_vec(), names);
    }

    /// Takes each word in the call of a macro for a method that it may define.
    fn read_macro(&mut self, item: &[&str]) {
        if let [_, "!", words @ ..] | [_, "::", _, "!", words @ ..] = item {
            self.other_functions
                .extend(words.iter().map(|it| (*it).to_owned()));
        }
    }

    fn read_methods(&mut self, block: &[&str]) {
        let start = block.iter().position(|it| *it == "{").unwrap_or_default();
        for (item, is_hidden) in items(&block[start + 1..]) {
            let Some(function) = item.windows(2).find(|pair| pair[0] == "fn") else {
                self.read_macro(item);
                continue;
            };
            if is_hidden {
                self.hidden_methods.insert(function[1].to_owned());
            } else {
                self.other_functions.insert(function[1].to_owned());
            }
        }
    }
}

/// Splits a body into its items outside `#[cfg(test)]`, each with whether it is hidden.
fn items<'t, 'a>(mut rest: &'t [&'a str]) -> Vec<(&'t [&'a str], bool)> {
    let mut items = vec![];
    while !rest.is_empty() {
        let mut is_hidden = false;
        let mut is_test = false;
        while let ["#", "[", inside @ ..] | ["#", "!", "[", inside @ ..] = rest {
            is_hidden |= matches!(inside, ["deprecated", ..] | ["doc", "(", "hidden", ..]);
            is_test |= matches!(inside, ["cfg", "(", "test", ..]);
            rest = after_attribute(inside);
        }

        // The `;` after `use a::{b}` and a block's closing brace become items that match nothing.
        let (item, after) = rest.split_at(item_length(rest).max(1).min(rest.len()));
        if !is_test {
            items.push((item, is_hidden));
        }
        rest = after;
    }
    items
}

/// Returns the tokens after the bracket that closes an attribute.
fn after_attribute<'t, 'a>(mut rest: &'t [&'a str]) -> &'t [&'a str] {
    let mut depth = 1;
    while depth > 0 {
        match rest[0] {
            "[" => depth += 1,
            "]" => depth -= 1,
            _ => {}
        }
        rest = &rest[1..];
    }
    rest
}
