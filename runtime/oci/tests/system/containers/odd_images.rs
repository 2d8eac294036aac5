//! Pulls and starts odd images on containerd, on the built-in runtime, and on the built-in runtime
//! with its store on overlayfs, and compares the containers.

mod case;
mod documents;
mod layers;
mod observation;
mod random;
mod registry;
mod tar_writer;

use super::{MINUTE, TestNode};
use case::{Case, Expected};
use luthier_env::Env;
use luthier_lab::{containerd::Containerd, isolate};
use luthier_runtime::{
    ContainerConfig, ContainerRuntime, NO_GRACE, PullRequest, SandboxConfig, SandboxId,
};
use luthier_runtime_cri::{CriOptions, CriRuntime};
use luthier_runtime_oci::Registries;
use observation::Observation;
use std::{path::Path, sync::Arc, time::Duration};

/// A runtime with one pod, in which the containers run one after another.
struct Subject {
    name: &'static str,
    env: Env,
    runtime: Arc<dyn ContainerRuntime>,
    sandbox: SandboxId,
}

impl Subject {
    async fn new(name: &'static str, runtime: Arc<dyn ContainerRuntime>, logs: &Path) -> Self {
        let config = SandboxConfig::new("p", 0u32).with_host_network(true);
        let config = config.with_log_directory(logs);
        let sandbox = runtime.create_sandbox(&config).await.unwrap().id;
        Self {
            name,
            env: Env::real(),
            runtime,
            sandbox,
        }
    }

    async fn built_in(name: &'static str, node: &TestNode) -> Self {
        let options = node.options().with_registries(Registries::default());
        let runtime = luthier_runtime_oci::open(node.env.clone(), options).await;
        Self::new(name, Arc::new(runtime.unwrap()), &node.logs()).await
    }

    /// Returns what the container of an image is like, or why there is none.
    async fn run(&self, number: usize, image: &str) -> Result<Observation, String> {
        let images = self.runtime.images().unwrap();
        let pulled = images.pull(&PullRequest::new(image)).await;
        pulled.map_err(|e| e.to_string())?;

        let marker = format!("{} {} {number}", std::process::id(), self.sandbox);
        let config = ContainerConfig::new(format!("c{number}"), image)
            .with_env([(observation::MARKER.to_owned(), marker.clone())]);
        let created = self.runtime.create(&self.sandbox, &config).await;
        let id = created.map_err(|e| e.to_string())?;

        let observed = async {
            self.runtime.start(&id).await.map_err(|e| e.to_string())?;
            loop {
                if let Some(observation) = Observation::of_process_with(&marker) {
                    return Ok(observation);
                }
                let view = self.runtime.view("p").await.unwrap();
                if let Some(exit) = view.by_id(&id).and_then(|c| c.state.exit()) {
                    return Err(format!("{exit:?}"));
                }
                self.env.sleep(Duration::from_millis(5)).await;
            }
        };
        let observed = self.env.timeout(MINUTE, observed).await;
        let observed = observed.unwrap_or_else(|_| panic!("{}: {image} does not start", self.name));
        self.runtime.stop(&id, NO_GRACE).await.unwrap();
        self.runtime.remove(&id).await.unwrap();
        observed
    }
}

fn all_cases() -> Vec<Case> {
    [layers::cases(), documents::cases(), random::cases()].concat()
}

/// Returns how the built-in runtime's result falls short of what is expected, given containerd's.
fn fault(
    expected: Expected,
    theirs: &Result<Observation, String>,
    ours: &Result<Observation, String>,
) -> Option<String> {
    match (expected, theirs, ours) {
        (Expected::Same, Ok(theirs), Ok(ours)) => ours.difference_from(theirs),
        (Expected::Refused, Err(_), Err(_)) => None,
        (Expected::Group(gid), Ok(_), Ok(ours)) if ours.has_group(gid) => None,
        (Expected::Tree(tree), _, Ok(ours)) => {
            let found = ours.paths_below("/t/");
            (found != tree).then(|| format!("expected {tree:?}, found {found:?}"))
        }
        _ => Some(format!(
            "expected {expected:?}; containerd's error: {:?}; ours: {:?}",
            theirs.as_ref().err(),
            ours.as_ref().err()
        )),
    }
}

async fn compare(cases: Vec<Case>) {
    let stacked = TestNode::without_image();
    let copied = TestNode::without_image();
    copied.store_on_overlayfs();
    let env = Env::real();
    let address = registry::serve(&env, &cases).await;

    let directory = tempfile::tempdir().unwrap();
    let daemon = Containerd::start(directory.path(), "/proc/thread-self/ns/net", address).unwrap();
    let owner = format!("odd{}", directory.path().file_name().unwrap().display());
    let options = CriOptions::new(daemon.endpoint(), owner.replace('.', ""))
        .with_state_dir(directory.path().join("client"));
    let runtime = CriRuntime::connect(env.clone(), options.clone()).await;
    let logs = directory.path().join("logs");
    let containerd = Subject::new("containerd", Arc::new(runtime.unwrap()), &logs).await;
    let built_in = [
        Subject::built_in("stacked", &stacked).await,
        Subject::built_in("copied", &copied).await,
    ];

    let mut faults = Vec::new();
    for (number, case) in cases.iter().enumerate() {
        let image = format!("{address}/odd:{number}");
        let theirs = containerd.run(number, &image).await;
        for subject in &built_in {
            let ours = subject.run(number, &image).await;
            let fault = fault(case.expected, &theirs, &ours);
            faults.extend(fault.map(|why| format!("{} ({}): {why}", case.name, subject.name)));
        }
    }
    CriRuntime::purge(&env, &options).await.unwrap();

    let count = |kind: fn(&&Case) -> bool| cases.iter().filter(kind).count();
    eprintln!(
        "{} images: {} that run alike, {} that both refuse",
        cases.len(),
        count(|case| matches!(case.expected, Expected::Same)),
        count(|case| matches!(case.expected, Expected::Refused)),
    );
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Compares in a network namespace of its own, which the runtime's threads inherit.
fn compare_in_isolation(cases: Vec<Case>) {
    assert_eq!(Containerd::missing(), None);
    isolate().unwrap();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(compare(cases));
}

#[test]
fn sample_of_odd_images_runs_as_on_containerd() {
    compare_in_isolation(all_cases().into_iter().step_by(6).collect());
}

mod large {
    #[test]
    fn all_odd_images_run_as_on_containerd() {
        let cases = super::all_cases();
        assert!(cases.len() >= 100);
        super::compare_in_isolation(cases);
    }
}
