//! Builds and runs the tutorial of each door, with the manifest of its own page.
//!
//! In the workspace, other crates' features would hide one that a door fails to enable. The tests
//! there compare the programs' output with the pages, so these steps need only succeed.

use super::{Project, Source, TARGET_DIR, TUTORIALS};
use crate::{
    Outcome,
    process::{is_root, root, succeed},
    tools::Plan,
};
use luthier_lab::{Daemon, manual::block, tools_dir};
use std::{env, process::Command, thread};

/// The limit of one script, which only a hang reaches.
const SCRIPT_TIMEOUT_SECS: &str = "180";
/// The file that the embedded cluster writes, relative to its project.
const KUBECONFIG: &str = "data/kubeconfig";

/// Runs the three tutorials, with this version feature of k8s-openapi.
pub(super) fn run(source: &Source, feature: &str) -> Outcome {
    Plan::announce(&["ip", "kubectl"]).install();

    let orchestrator = Tutorial::build("orchestrator", source, feature)?;
    run_fleet(&orchestrator)?;

    let operator = Tutorial::build("operator", source, feature)?;
    succeed(&mut operator.project.test())?;

    let embedding = Tutorial::build("embedding", source, feature)?;

    // The namespace is that of one thread, so later builds can still download.
    thread::scope(|threads| {
        let isolated = threads.spawn(|| {
            // Another user needs the ports of the tutorial to be free, as its reader does.
            if is_root() {
                luthier_lab::isolate().map_err(|e| e.to_string())?;
            }
            run_cluster(&embedding, &operator)
        });
        isolated
            .join()
            .map_err(|_| "the embedded cluster's steps panicked")?
    })
}

/// Runs a task in a fleet of one process.
fn run_fleet(orchestrator: &Tutorial) -> Outcome {
    let mut dev = orchestrator.program();
    dev.args(block("farm-dev").text.split_whitespace().skip(1));

    orchestrator.while_running(dev, "Ready.", || {
        let program = orchestrator.program().get_program().display().to_string();
        let steps = block("farm-apply").text;
        orchestrator.sh(&format!(
            "farm() {{ '{program}' \"$@\"; }}\neval \"$(grep '^export ' log)\"\n{steps}"
        ))
    })
}

/// Runs a pod in the embedded cluster, and the operator against it.
fn run_cluster(embedding: &Tutorial, operator: &Tutorial) -> Outcome {
    embedding.while_running(embedding.program(), "ready, as process", || {
        embedding.sh("until kubectl get serviceaccount default; do sleep 0.2; done")?;
        embedding.sh(&block("embedding-store").text)?;
        embedding.sh(&block("embedding-run").text)?;

        let mut program = operator.program();
        program.env("KUBECONFIG", embedding.project.0.join(KUBECONFIG));
        operator.while_running(program, "", || {
            embedding.sh("until kubectl get sites; do sleep 0.2; done")?;
            embedding.sh(&block("operator-create").text)
        })
    })
}

/// The built project of the page `docs/start/NAME.md`.
struct Tutorial {
    name: &'static str,
    project: Project,
}

impl Tutorial {
    /// Builds the program as `cargo run` does, which is without its dev-dependencies.
    fn build(name: &'static str, source: &Source, feature: &str) -> Result<Self, String> {
        println!("== docs/start/{name}.md");
        let dependencies = block(&format!("{name}-dependencies")).text;
        let project = Project::create(name, &dependencies, source, feature)?;
        project.copy(&format!("{TUTORIALS}/{name}.rs"), "src/main.rs")?;

        succeed(project.cargo().arg("build"))?;
        Ok(Self { name, project })
    }

    fn program(&self) -> Command {
        let mut program = Command::new(root().join(TARGET_DIR).join("debug").join(self.name));
        program.current_dir(&self.project.0);
        program
    }

    /// Calls `steps` once `program` has printed `ready`, and then stops it as Ctrl-C does.
    fn while_running(
        &self,
        program: Command,
        ready: &str,
        steps: impl FnOnce() -> Outcome,
    ) -> Outcome {
        let log = self.project.0.join("log");
        let mut daemon = Daemon::start(program, &log, ready).map_err(|e| e.to_string())?;
        let outcome = steps();

        // Also after a failure, because a cluster that is killed leaves its pods running.
        daemon.signal("INT");
        let has_succeeded = daemon.wait();

        let with_log = |why: &str| format!("{why}\n{} printed:\n{}", self.name, daemon.log());
        outcome.map_err(|why| with_log(&why))?;
        if !has_succeeded {
            return Err(with_log("the program exited with a failure"));
        }
        Ok(())
    }

    /// Runs a script in the project, with kubectl set to the cluster there.
    fn sh(&self, script: &str) -> Outcome {
        let inherited = env::var_os("PATH").unwrap_or_default();
        let directories = [tools_dir()]
            .into_iter()
            .chain(env::split_paths(&inherited));
        let path = env::join_paths(directories).map_err(|e| e.to_string())?;

        let mut bash = Command::new("timeout");
        bash.args([
            SCRIPT_TIMEOUT_SECS,
            "bash",
            "-euo",
            "pipefail",
            "-c",
            script,
        ]);
        bash.env("PATH", path).env("KUBECONFIG", KUBECONFIG);
        // kubectl keeps a cache there.
        bash.env("HOME", &self.project.0);
        succeed(bash.current_dir(&self.project.0))
    }
}
