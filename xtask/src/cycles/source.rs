//! Reads the modules of a crate and the paths in them, from tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// The code of a crate outside `#[cfg(test)]`.
#[derive(Default)]
pub(super) struct Source {
    pub(super) uses: Vec<Use>,
    /// The names that each top-level module defines.
    pub(super) items: BTreeMap<String, BTreeSet<String>>,
    /// The type names and path prefixes in each top-level module, which a glob may have imported.
    pub(super) words: BTreeMap<String, BTreeSet<String>>,
}

/// A path in a `use` item or in other code.
pub(super) struct Use {
    /// The module that contains it.
    pub(super) module: Vec<String>,
    /// Its segments. A leading `super` is resolved to a path from `crate`.
    pub(super) path: Vec<String>,
    /// The name that a `use` item binds.
    pub(super) name: Option<String>,
    /// Whether it is in a `pub use`.
    pub(super) is_export: bool,
}

impl Use {
    /// Returns the segments after `crate`.
    pub(super) fn absolute(&self) -> Option<&[String]> {
        (self.path.first()? == "crate").then(|| &self.path[1..])
    }
}

impl Source {
    pub(super) fn read(root: &Path, read: Read<'_>) -> Self {
        let (mut source, text) = (Self::default(), read(root).unwrap());
        let folder = root.parent().unwrap();
        source.module(&[], &tokens(&text), (folder, folder), read);
        source
    }

    /// Reads one module. `folders` are that of its file and that of its submodules.
    fn module(
        &mut self,
        module: &[String],
        mut rest: &[&str],
        folders: (&Path, &Path),
        read: Read<'_>,
    ) {
        let (mut previous, mut file) = ("", None);
        let (mut items, mut words) = (Vec::new(), Vec::new());
        while let Some(first) = rest.first() {
            let mut length = 1;
            match rest {
                ["#", "[", "cfg", "(", "test", ..]
                | ["#", "[", "cfg", "(", "all", "(", "test", ..] => length = item_length(rest),
                ["#", "[", "path", "=", path, ..] => {
                    file = Some(folders.0.join(path.trim_matches('"')));
                }
                ["mod", name, next @ ("{" | ";"), ..] => {
                    let inner = [module, &[(*name).to_owned()]].concat();
                    let folder = folders.1.join(name);
                    length = item_length(rest);
                    items.push(*name);
                    if *next == "{" {
                        self.module(&inner, &rest[3..length - 1], (&folder, &folder), read);
                    } else {
                        let usual = [folder.with_extension("rs"), folder.join("mod.rs")];
                        let mut files = file.take().into_iter().chain(usual);
                        let found = files.find_map(|file| Some((read(&file)?, file)));
                        let (text, file) =
                            found.unwrap_or_else(|| panic!("no file for {}", folder.display()));
                        self.module(
                            &inner,
                            &tokens(&text),
                            (file.parent().unwrap(), &folder),
                            read,
                        );
                    }
                }
                ["use", ..] | ["crate" | "super", "::", ..] => {
                    let (is_use, mut paths) = (*first == "use", Vec::new());
                    let after = use_tree(&rest[usize::from(is_use)..], Vec::new(), &mut paths);
                    length = rest.len() - after.len();
                    self.uses.extend(paths.into_iter().map(|(path, name)| Use {
                        module: module.to_vec(),
                        path: resolve(module, &path),
                        name: is_use.then(|| name.to_owned()),
                        is_export: is_use && previous == "pub",
                    }));
                }
                [
                    "struct" | "enum" | "trait" | "type" | "fn" | "const" | "static",
                    name,
                    ..,
                ] if matches!(previous, "pub" | ")" | "async" | "const") => items.push(*name),
                [word, next, ..]
                    if !matches!(previous, "::" | "." | "fn")
                        && (matches!(*next, "::" | "(")
                            || word.starts_with(char::is_uppercase)) =>
                {
                    words.push(*word);
                }
                _ => {}
            }
            (previous, rest) = (first, &rest[length..]);
        }
        if let Some(top) = module.first() {
            for (all, found) in [(&mut self.items, items), (&mut self.words, words)] {
                all.entry(top.clone())
                    .or_default()
                    .extend(found.into_iter().map(str::to_owned));
            }
        }
    }
}

fn resolve(module: &[String], path: &[&str]) -> Vec<String> {
    let levels = path.iter().take_while(|part| **part == "super").count();
    let mut resolved = Vec::new();
    if levels > 0 {
        resolved.push("crate".to_owned());
        resolved.extend_from_slice(&module[..module.len().saturating_sub(levels)]);
    }
    resolved.extend(path[levels..].iter().map(|part| (*part).to_owned()));
    resolved
}

/// Expands `a::{b, c as d}` into paths with the names that they bind. Returns the tokens after it.
pub(crate) fn use_tree<'t, 'a>(
    mut rest: &'t [&'a str],
    mut path: Vec<&'a str>,
    paths: &mut Vec<(Vec<&'a str>, &'a str)>,
) -> &'t [&'a str] {
    while let [part, "::", after @ ..] = rest {
        path.push(part);
        rest = after;
    }
    if let ["{", ..] = rest {
        while let ["{" | ",", after @ ..] = rest {
            rest = match after {
                ["}", ..] => after,
                _ => use_tree(after, path.clone(), paths),
            };
        }
        return &rest[1..];
    }
    path.extend(rest.first().filter(|last| **last != "self"));
    let (name, after) = match rest {
        [_, "as", name, after @ ..] => (*name, after),
        _ => (path[path.len() - 1], &rest[1..]),
    };
    paths.push((path, name));
    after
}

/// Returns the number of tokens in the item, field or statement at the start.
pub(crate) fn item_length(tokens: &[&str]) -> usize {
    let (mut depth, mut is_item) = (0, false);
    for (index, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            ("fn" | "impl" | "struct" | "enum" | "type" | "const" | "static" | "let", 0) => {
                is_item = true;
            }
            (",", 0) if !is_item => return index + 1,
            (";", 0) | ("}", 1) => return index + 1,
            (")" | "]" | "}", 0) => return index,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    tokens.len()
}

/// Splits Rust code into words, literals and punctuation, without the comments.
pub(crate) fn tokens(mut text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let length = match text.as_bytes() {
            [b'/', b'/', ..] => text.find('\n').unwrap_or(text.len()),
            [b'/', b'*', ..] => comment_length(text.as_bytes()),
            [b':', b':', ..] => 2,
            [b'"', ..] | [b'\'', b'\\', ..] => quoted_length(text.as_bytes()),
            [b'\'', ..] if text.chars().nth(2) == Some('\'') => quoted_length(text.as_bytes()),
            _ if is_word(first) => raw_string_length(text)
                .or_else(|| text.find(|c| !is_word(c)))
                .unwrap_or(text.len()),
            _ => first.len_utf8(),
        };
        let (token, rest) = text.split_at(length);
        if !(first.is_whitespace() || first == '/' && length > 1) {
            tokens.push(token);
        }
        text = rest;
    }
    tokens
}

fn quoted_length(text: &[u8]) -> usize {
    let mut end = 1;
    while text[end] != text[0] {
        end += if text[end] == b'\\' { 2 } else { 1 };
    }
    end + 1
}

fn raw_string_length(text: &str) -> Option<usize> {
    let fenced = text
        .strip_prefix(['b', 'c'])
        .unwrap_or(text)
        .strip_prefix('r')?;
    let content = fenced.trim_start_matches('#').strip_prefix('"')?;
    let end = format!("\"{}", &fenced[..fenced.len() - content.len() - 1]);
    Some(text.len() - content.len() + content.find(&end)? + end.len())
}

fn comment_length(text: &[u8]) -> usize {
    let (mut end, mut depth) = (2, 1);
    while depth > 0 {
        (end, depth) = match &text[end..end + 2] {
            b"/*" => (end + 2, depth + 1),
            b"*/" => (end + 2, depth - 1),
            _ => (end + 1, depth),
        };
    }
    end
}
