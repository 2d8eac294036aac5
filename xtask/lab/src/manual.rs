//! The code blocks and commands of the manual in `docs/`, and of the README and its neighbours.
//!
//! Every function reads the pages from the source tree, and panics if one cannot be read.

use std::{
    fs,
    path::{Path, PathBuf},
};

const SINGLE_PAGES: [&str; 7] = [
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "README.md",
    "xtask/README.md",
    "xtask/bench/README.md",
    "xtask/differential/README.md",
    "xtask/simulation/README.md",
];

/// A fenced code block. Its opening fence has a language and, optionally, a name: `sh backup`.
#[derive(Clone, Debug)]
pub struct Block {
    /// The page's path in the repository.
    pub page: String,
    /// The first word after the opening fence.
    pub language: String,
    /// The rest of the opening fence, by which a test gets the block. Empty if there is none.
    pub name: String,
    /// The lines between the fences.
    pub text: String,
}

/// A shell command, without its quotes and its comment.
#[derive(Clone, Debug)]
pub struct Invocation {
    /// The names of the environment variables that the command sets.
    pub variables: Vec<String>,
    /// The program and its arguments.
    pub words: Vec<String>,
}

impl Block {
    /// Returns the lines of a shell block, with continued lines joined.
    pub fn lines(&self) -> Vec<String> {
        let text = self.text.replace("\\\n", "");
        let lines = text.lines().filter(|line| !line.is_empty());
        lines.map(str::to_owned).collect()
    }

    /// Returns the commands of a shell block.
    pub fn invocations(&self) -> Vec<Invocation> {
        self.lines().iter().map(|line| parse(line)).collect()
    }

    /// Checks that `output` has the text of this block, in which `...` stands for any text.
    /// Spacing is ignored, and so are times such as `0.25s`, which move with any change.
    ///
    /// # Panics
    /// Panics if a part of the block is missing or out of order.
    #[track_caller]
    pub fn assert_printed_in(&self, output: &str) {
        let comparable_output = comparable(output);
        let mut rest = comparable_output.as_str();
        for part in self.text.split("...") {
            let Some((_, after)) = rest.split_once(&comparable(part)) else {
                panic!("{} shows\n{part}\nbut the output is\n{output}", self.page);
            };
            rest = after;
        }
    }
}

/// Returns the words of `text`, with a placeholder for each time such as `0.25s`.
fn comparable(text: &str) -> String {
    let is_time = |word: &str| {
        let number = word.strip_suffix('s').unwrap_or_default();
        number.contains('.') && number.parse::<f64>().is_ok()
    };
    let words = text.split_whitespace();
    Vec::from_iter(words.map(|word| if is_time(word) { "TIME" } else { word })).join(" ")
}

/// Returns the code blocks of all pages.
pub fn blocks() -> Vec<Block> {
    read_pages().0
}

/// Returns the block that has this name.
///
/// # Panics
/// Panics unless exactly one block has it.
pub fn block(name: &str) -> Block {
    let mut found = blocks();
    found.retain(|block| block.name == name);
    assert_eq!(found.len(), 1, "one block should be named {name}");
    found.remove(0)
}

/// Returns the commands that start with the words of `prefix`, without those words.
///
/// They come from shell blocks and from code spans. A span may have placeholders, such as `FILE`
/// or `[--flag]`, which are left out.
pub fn invocations(prefix: &str) -> Vec<Invocation> {
    let (blocks, prose) = read_pages();
    let in_blocks = blocks.iter().filter(|block| block.language == "sh");
    let in_spans = prose.split('`').skip(1).step_by(2).map(|span| {
        let mut invocation = parse(span);
        let is_placeholder = |word: &str| word.starts_with(|c: char| c == '[' || c.is_uppercase());
        invocation.words.retain(|word| !is_placeholder(word));
        invocation
    });
    let prefix: Vec<String> = prefix.split(' ').map(str::to_owned).collect();
    let all = in_blocks.flat_map(Block::invocations).chain(in_spans);
    all.filter_map(|Invocation { variables, words }| {
        let words = words.strip_prefix(prefix.as_slice())?.to_vec();
        Some(Invocation { variables, words })
    })
    .collect()
}

/// Returns the path in the repository of every page, sorted.
pub fn pages() -> Vec<String> {
    let mut pages = Vec::from(SINGLE_PAGES.map(str::to_owned));
    let mut folders = vec!["docs".to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root().join(&folder)).expect("the folder should exist") {
            let entry = entry.expect("the folder should be readable");
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = format!("{folder}/{name}");

            if name.ends_with(".md") {
                pages.push(path);
            } else if entry.path().is_dir() {
                folders.push(path);
            }
        }
    }
    pages.sort();
    pages
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the code blocks of all pages, and the text outside them.
fn read_pages() -> (Vec<Block>, String) {
    let (mut blocks, mut prose) = (vec![], String::new());
    for page in pages() {
        let text = fs::read_to_string(root().join(&page)).expect("a page should be readable");
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let Some(fence) = line.trim_start().strip_prefix("```") else {
                prose.extend([line, "\n"]);
                continue;
            };
            let (language, name) = fence.split_once(' ').unwrap_or((fence, ""));
            let body = lines.by_ref().take_while(|line| line.trim() != "```");
            blocks.push(Block {
                page: page.clone(),
                language: language.to_owned(),
                name: name.to_owned(),
                text: body.flat_map(|line| [line, "\n"]).collect(),
            });
        }
        let is_balanced = prose.matches('`').count().is_multiple_of(2);
        assert!(is_balanced, "{page} has a code span without an end");
    }
    (blocks, prose)
}

/// Splits a command at whitespace, even inside quotes.
fn parse(line: &str) -> Invocation {
    let words = line.split_whitespace().take_while(|word| *word != "#");
    let mut words = words.map(|word| word.replace(['\'', '"'], "")).peekable();
    let mut variables = vec![];
    while let Some(assignment) = words.next_if(|word| word.contains('=')) {
        variables.extend(assignment.split('=').next().map(str::to_owned));
    }
    let words = words.collect();
    Invocation { variables, words }
}
