//! Checks that a test takes every code block of the manual, and that the cargo commands name things
//! that exist. `cargo xtask manual` runs those, and `examples/cluster/tests/system/manual` the
//! rest.

use crate::{COMMANDS, bench::STANDALONE, conformance, docs_tests::read_all, process::root};
use luthier_lab::{
    manual::{Block, block, blocks, invocations},
    output,
};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The tutorials that build a program in steps.
const TUTORIALS: [&str; 3] = ["embedding", "operator", "orchestrator"];
/// The pages whose programs read the arguments of their process.
const COMMAND_LINE_PAGES: [&str; 2] = ["docs/sdk/command-line.md", "docs/sdk/fleet-program.md"];

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

#[test]
fn every_code_block_is_claimed_by_a_test() {
    let cluster_tests = read_all(&root().join("examples/cluster/tests"), "rs");
    let other_tests = [
        "core/cluster/tests/in_process/test_cluster/tutorial.rs",
        "core/cluster/tests/system/own_api.rs",
        "core/program/tests/commands/dev.rs",
        "core/program/tests/commands/queues.rs",
        "core/program/tests/system/curl.rs",
        "examples/job-pool/tests/pool/demo.rs",
        "xtask/src/dist/check.rs",
        "xtask/src/manual_tests.rs",
    ];
    let tests = cluster_tests + &other_tests.map(read).concat();
    let doctests = read("core/cluster/src/lib.rs");
    let is_doctest = |page: &str| doctests.contains(&format!("include_str!(\"../../../{page}\")"));
    let is_claimed = |block: &Block| match (block.language.as_str(), block.name.as_str()) {
        ("rust", "step") => TUTORIALS.map(tutorial_page).contains(&block.page),
        ("rust" | "rust,test_harness", "") => is_doctest(&block.page),
        // A whole command line cannot run as a doctest, so these are only compiled.
        ("rust,no_run", "") if COMMAND_LINE_PAGES.contains(&&*block.page) => {
            is_doctest(&block.page)
        }
        // It needs user namespaces, and a system test runs the copy.
        ("rust,no_run", "") => {
            block.text == read("core/cluster/tests/system/containers/guide_example.rs")
        }
        ("sh", "") => {
            let commands = block.invocations();
            let mut programs = commands.iter().map(|command| command.words.first());
            programs.all(|program| program.is_some_and(|program| program == "cargo"))
        }
        // A diagram.
        ("text", "") => block.text.contains('│'),
        (_, "") => false,
        (_, name) => tests.contains(&format!("block(\"{name}\")")),
    };
    let mut unclaimed = blocks();
    assert!(unclaimed.len() > 30, "the pages' format has changed");
    unclaimed.retain(|block| !is_claimed(block));
    assert!(unclaimed.is_empty(), "see CONTRIBUTING.md: {unclaimed:#?}");
}

fn tutorial_page(name: &str) -> String {
    format!("docs/start/{name}.md")
}

fn tutorial_program(name: &str) -> String {
    read(format!("core/cluster/examples/tutorials/{name}.rs"))
}

fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty())
}

/// A step may insert its lines between those of an earlier one.
#[test]
fn steps_of_a_tutorial_add_up_to_the_program_that_is_tested() {
    for name in TUTORIALS {
        let program = tutorial_program(name);
        let mut steps = blocks();
        steps.retain(|block| block.page == tutorial_page(name) && block.name == "step");

        let mut shown = vec![];
        for step in &steps {
            let mut rest = code_lines(&program);
            for line in code_lines(&step.text) {
                let is_in_order = rest.any(|other| other == line);
                assert!(is_in_order, "{name}.rs lacks `{line}` at this place");
                shown.push(line);
            }
        }

        let mut tested = Vec::from_iter(code_lines(&program));
        shown.sort_unstable();
        tested.sort_unstable();
        assert_eq!(shown, tested, "{name}");
    }
}

#[test]
fn readme_shows_the_programs_whose_output_is_tested() {
    for name in ["readme_controller", "readme_embedding"] {
        let fenced = format!("```rust\n{}```", tutorial_program(name));
        assert!(read("README.md").contains(&fenced), "{name}");
    }
}

#[test]
fn tutorials_have_the_dependencies_of_the_readme_and_existing_features() {
    let readme = block("dependencies").text;
    let facade = read("core/cluster/Cargo.toml");
    let manifests = [
        block("embedding-dependencies"),
        block("operator-dependencies"),
        block("orchestrator-dependencies"),
        block("program-dependencies"),
    ];

    for line in manifests.iter().flat_map(Block::lines) {
        // The README's programs need no directory.
        if line == "[dev-dependencies]" || line.starts_with("tempfile = ") {
            continue;
        }
        if !line.starts_with("luthier = ") {
            assert!(readme.contains(&line), "{line}");
            continue;
        }
        let (_, features) = line.split_once('[').unwrap();
        for feature in features.split('"').skip(1).step_by(2) {
            assert!(facade.contains(&format!("\n{feature} = [")), "{line}");
        }
    }
}

/// The output of `cargo metadata`.
struct Workspace(Value);

impl Workspace {
    fn load() -> Self {
        let mut cargo = crate::cargo();
        cargo.args(["metadata", "--format-version=1", "--no-deps", "--offline"]);
        Self(serde_json::from_str(&output(cargo.current_dir(root())).unwrap()).unwrap())
    }

    fn package(&self, name: &str) -> &Value {
        let mut packages = self.0["packages"].as_array().unwrap().iter();
        let found = packages.find(|package| package["name"] == name);
        found.unwrap_or_else(|| panic!("there is no package {name}"))
    }

    /// Returns the Rust source in a package's directory.
    fn source(&self, package: &str) -> String {
        let manifest = Path::new(self.package(package)["manifest_path"].as_str().unwrap());
        read_all(manifest.parent().unwrap(), "rs")
    }

    /// Returns the main file of a test or an example.
    fn target(&self, package: &str, kind: &str, name: &str) -> PathBuf {
        let mut targets = self.package(package)["targets"].as_array().unwrap().iter();
        let found = targets.find(|target| target["kind"][0] == kind && target["name"] == name);
        let found = found.unwrap_or_else(|| panic!("{package} has no {kind} {name}"));
        found["src_path"].as_str().unwrap().into()
    }
}

#[test]
fn cargo_commands_name_existing_packages_targets_and_tests() {
    let workspace = Workspace::load();
    let mut commands = invocations("cargo");
    commands.retain(|command| command.words.first().is_some_and(|verb| verb != "xtask"));
    assert!(commands.len() > 10, "the pages' format has changed");
    for command in commands {
        let mut words = command.words.iter().map(String::as_str);
        let verb = words.next().unwrap();
        if verb == "add" {
            let (name, version) = words.next_back().unwrap().split_once('@').unwrap();
            let requirement = format!("\n{name} = \"{version}");
            assert!(read("Cargo.toml").contains(&requirement), "{command:?}");
            continue;
        }
        let verbs = ["build", "doc", "install", "new", "publish", "run", "test"];
        assert!(verbs.contains(&verb), "{command:?}");
        let (mut package, mut source) = ("luthier-cli", String::new());
        while let Some(word) = words.next() {
            let exists = match word {
                "--" | "--lib" | "--locked" | "--nocapture" | "--open" => true,
                "--bins" | "--examples" | "--release" | "--workspace" => true,
                // Without a value, the page has a placeholder there.
                "-p" => {
                    package = words.next().unwrap_or(package);
                    source += &workspace.source(package);
                    true
                }
                "--bin" | "--test" | "--example" => {
                    let name = words.next().unwrap();
                    workspace.target(package, &word[2..], name).is_file()
                }
                "--profile" => {
                    read("Cargo.toml").contains(&format!("[profile.{}]", words.next().unwrap()))
                }
                // The URL is a placeholder, so the next word is the package.
                "--git" => workspace.package(words.next().unwrap()).is_object(),
                "--path" => {
                    let directory = root().join(words.next().unwrap());
                    directory.join("src/main.rs").is_file()
                }
                filter => ["fn", "mod"]
                    .iter()
                    .any(|item| source.contains(&format!("{item} {filter}"))),
            };
            assert!(exists, "{word} in {command:?}");
        }
        for variable in &command.variables {
            let is_read = variable == luthier_lab::FULL_RUN_VARIABLE
                || source.contains(&format!("\"{variable}\""));
            assert!(is_read, "{variable} in {command:?}");
        }
    }
}

/// The arguments of `simulate`, `differential-controllers` and most benchmarks are parsed by tests
/// of their own programs.
#[test]
fn xtask_commands_name_existing_subcommands_flags_and_targets() {
    let workspace = Workspace::load();
    let commands = invocations("cargo xtask");
    assert!(commands.len() > 20, "the pages' format has changed");
    for command in commands {
        let Some((name, args)) = command.words.split_first() else {
            continue;
        };
        assert!(COMMANDS.iter().any(|c| c.0 == name), "{command:?}");
        let Some(first) = args.first() else { continue };
        let parser = match name.as_str() {
            "conformance" => {
                // The suite and its images are the reader's files, and must exist.
                let files = ["--suite=.".to_owned(), "--images=.".to_owned()];
                conformance::Args::parse(&[args, &files[..]].concat()).unwrap();
                continue;
            }
            "fuzz" => {
                let target = root().join(format!("xtask/fuzz/targets/{first}.rs"));
                assert!(target.is_file(), "{command:?}");
                continue;
            }
            "differential-controllers" | "simulate" => continue,
            "bench" => {
                let Some((_, package, example)) = STANDALONE.iter().find(|b| b.0 == first) else {
                    continue;
                };
                let main = workspace.target(package, "example", example);
                read_all(main.parent().unwrap(), "rs")
            }
            "differential-pods" => read("xtask/src/differential_pods/options.rs"),
            "soak" => read("xtask/soak/src/options.rs"),
            "sweep" => read(workspace.target("luthier-store-raft", "example", "sweep")),
            "test-vm" => read("xtask/src/vm.rs"),
            _ => read(format!("xtask/src/{name}.rs")),
        };
        for flag in args.iter().filter(|word| word.starts_with("--")) {
            let is_known = parser.contains(&format!("\"{flag}\""));
            assert!(is_known, "{flag} in {command:?}");
        }
    }
}

#[test]
fn manifest_for_embedders_resolves_to_the_versions_that_luthier_uses() {
    let (dependencies, profile) = (block("dependencies").text, block("profile").text);
    let dependencies = dependencies.replace("../luthier", root().to_str().unwrap());
    let package = "[workspace]\n[package]\nname = 'embedder'\nedition = '2024'";
    let directory = root().join("target/embedder");
    fs::create_dir_all(directory.join("src")).unwrap();
    fs::write(directory.join("src/lib.rs"), "").unwrap();
    let manifest = format!("{package}\n{dependencies}\n{profile}");
    fs::write(directory.join("Cargo.toml"), manifest).unwrap();
    fs::write(directory.join("Cargo.lock"), read("Cargo.lock")).unwrap();

    let mut cargo = crate::cargo();
    // Not offline: the README enables features whose crates the workspace does not use.
    cargo.args(["update", "--workspace"]);
    output(cargo.current_dir(&directory)).unwrap();
    let lock = read(directory.join("Cargo.lock"));
    luthier_fstree::remove(directory).unwrap();
    let optimized = profile.lines().filter_map(|l| l.split_once(".opt-level"));
    for name in optimized
        .map(|(name, _)| name)
        .chain(["k8s-openapi", "kube"])
    {
        let versions = lock.matches(&format!("name = \"{name}\"\n")).count();
        assert_eq!(versions, 1, "versions of {name}");
    }
}
