//! The parts of `--full`. Each builds what it needs.

use crate::{
    Outcome, changes, differential_controllers, features, lowest_versions,
    outside::{self, Project},
    platforms,
    process::{root, succeed},
    release_checks, semver, soak,
    test::{
        Settings::{self, AllSeeds, Assertions, Plain},
        merge, package_flags,
        report::Report,
        selection::Selection,
        system::SystemTests,
    },
    tools,
};

/// The features of the facade from which users start.
const ENTRY_FEATURES: [&str; 3] = ["fleet", "operator", "cluster"];

pub(super) const PARTS: &[Part] = &[
    Part::new("merge", Work::Merge),
    Part::new("api", Work::Api),
    Part::new("dependents", Work::Dependents),
    Part::new("platforms", Work::Platforms),
    Part::new("assertions-tests", Work::Assertions),
    Part::new("assertions-system", Work::System(Assertions)),
    Part::new("seeds-kubelet", Work::Seeds("luthier-kubelet")),
    Part::new("seeds-kit", Work::Seeds("luthier")),
    Part::new("seeds-operators", Work::Seeds("luthier-example-controller")),
    Part::new("seeds-others", Work::OtherSeeds),
    Part::new("seeds-system", Work::System(AllSeeds)),
    Part::new("large", Work::Large),
    Part::new("soak", Work::Soak),
];

/// A named share of the checks.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) name: &'static str,
    work: Work,
}

#[derive(Clone, Copy, Debug)]
enum Work {
    /// The checks of every change.
    Merge,
    /// The documentation, single features, and the API of the last release.
    Api,
    /// Builds with other manifests and compilers than the workspace's.
    Dependents,
    /// The manual's table for macOS and Windows.
    Platforms,
    /// The first tier with debug assertions.
    Assertions,
    /// The system tests, except the large ones.
    System(Settings),
    /// The first tier of one package with all seeds.
    Seeds(&'static str),
    /// The same for the packages without a part of their own.
    OtherSeeds,
    /// The large system tests, and the comparison with Kubernetes' controllers.
    Large,
    /// An hour of real processes under lasting faults.
    Soak,
}

impl Part {
    const fn new(name: &'static str, work: Work) -> Self {
        Self { name, work }
    }

    pub(super) fn run(&self, report: &mut Report) -> Outcome {
        let packages = Selection::workspace(&root())?.for_this_user();
        match self.work {
            Work::Merge => merge::check(report)?,
            Work::Api => check_api(report),
            Work::Dependents => check_dependents(report),
            Work::Platforms => report.step("macOS and Windows", |_| platforms::run(&[])),
            Work::Assertions => report.step("tests", |_| Assertions.test(&["--workspace"])),
            Work::System(settings) => {
                let tests = SystemTests::ordinary(&packages);
                report.step("system tests", |skipped| tests.run(settings, skipped));
            }
            Work::Seeds(name) => report.step("tests", |_| AllSeeds.test(&["--package", name])),
            Work::OtherSeeds => {
                let others = without_own_part()?;
                report.step("tests", |_| AllSeeds.test(&package_flags(&others)));
            }
            Work::Large => {
                let tests = SystemTests::large(&packages);
                report.step("large tests", |skipped| tests.run(AllSeeds, skipped));
                report.step(
                    "generated histories beside Kubernetes' controllers",
                    differential_controllers::check,
                );
            }
            Work::Soak => report.step("an hour of sick machines", soak::check),
        }
        Ok(())
    }
}

/// Returns the members whose seeds no [`Work::Seeds`] runs.
fn without_own_part() -> Result<Vec<String>, String> {
    let has_part = |name: &str| {
        let mut parts = PARTS.iter();
        parts.any(|part| matches!(part.work, Work::Seeds(package) if package == name))
    };
    let names = changes::members(&root())?.into_iter().map(|(name, _)| name);
    Ok(names.filter(|name| !has_part(name)).collect())
}

fn check_api(report: &mut Report) {
    report.step("each feature of the facade", |_| {
        features::facade_checks(&root())?
            .iter_mut()
            .try_for_each(succeed)
    });
    report.step("rustdoc", |_| {
        let mut docs = Plain.cargo(&["doc", "--workspace", "--no-deps", "--lib"]);
        succeed(docs.env("RUSTDOCFLAGS", "-D warnings"))
    });
    report.step("the public API since the last release", |skipped| {
        let program = semver::PROGRAM;
        if !tools::on_path(program) {
            skipped.push(format!("the API's comparison: {program} is not installed"));
            return Ok(());
        }
        semver::run(&[])
    });
}

fn check_dependents(report: &mut Report) {
    // In the workspace, other crates' features would hide one that the facade fails to enable.
    for feature in ENTRY_FEATURES {
        report.step(&format!("a project with only `{feature}`"), |_| {
            succeed(&mut Project::with_only(feature)?.check())
        });
    }
    report.step("the README and the tutorials, from packages", |_| {
        outside::run_all("packages", "latest")
    });

    // Advisories come from the network and appear without a change here: `cargo xtask deny`.
    report.step("licences and sources of the dependencies", |_| {
        release_checks::deny(&["bans", "licenses", "sources"].map(str::to_owned))
    });
    report.step("the lowest versions of the dependencies", |_| {
        lowest_versions::run(&[])
    });
    report.step("the oldest Rust", |_| {
        if release_checks::runs_oldest_rust() {
            println!("the other parts use it");
            return Ok(());
        }
        release_checks::msrv(&[])
    });
}
