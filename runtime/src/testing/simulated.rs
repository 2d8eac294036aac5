//! The contract fixture for the simulated runtime.

use super::{Fixture, Script};
use crate::{ContainerConfig, ContainerRuntime, NetworkOwner, Program, Simulated};
use async_trait::async_trait;
use luthier_env::Env;
use std::{path::PathBuf, sync::Arc, time::Duration};

/// A [`Fixture`] for the simulated runtime, which runs each [`Script`] as a [`Program`] or in the
/// simulated shell.
///
/// Simulated containers have no processes to restrict. The runtime therefore declares no
/// [`Feature`](crate::Feature) here, and the `isolation` tests check that it rejects each.
#[derive(Debug)]
pub struct SimulatedFixture {
    env: Env,
    runtime: Simulated,
}

impl SimulatedFixture {
    /// Creates a fixture in a new simulation with this seed.
    pub fn new(seed: u64) -> Self {
        let env = Env::simulated(seed);
        let runtime = Simulated::new(env.node("containers", None))
            .with_programs(program)
            .with_network(NetworkOwner::Agent)
            .with_shell()
            .with_features("", []);
        Self { env, runtime }
    }
}

/// Returns the program for the [`Script`] that the image name encodes.
fn program(config: &ContainerConfig) -> Program {
    let forever = Program::new();
    match &*config.image {
        "Stubborn" => forever.with_stop(None),
        "Missing" => forever.with_cannot_run("no such program"),
        image => match image.strip_prefix("Exit") {
            Some(code) => {
                let code = code.trim_matches(['(', ')']).parse().unwrap_or(0);
                forever.with_exit(Duration::from_millis(1), code)
            }
            None => forever,
        },
    }
}

#[async_trait]
impl Fixture for SimulatedFixture {
    fn env(&self) -> &Env {
        &self.env
    }
    fn runtime(&self) -> Arc<dyn ContainerRuntime> {
        Arc::new(self.runtime.clone())
    }
    async fn reopen(&self) -> Option<Arc<dyn ContainerRuntime>> {
        Some(self.runtime())
    }
    fn container(&self, name: &str, script: Script) -> ContainerConfig {
        let config = ContainerConfig::new(name, format!("{script:?}"));
        match script {
            Script::Speak | Script::Echo => config.with_command(shell(&script.shell())),
            _ => config,
        }
    }
    fn shell(&self, name: &str, script: &str) -> Option<ContainerConfig> {
        Some(ContainerConfig::new(name, "shell").with_command(shell(script)))
    }
    fn program(&self, script: Script) -> Option<Vec<String>> {
        match script {
            Script::Serve | Script::Stubborn => Some(shell("sleep 1000")),
            Script::Missing => None,
            _ => Some(shell(&script.shell())),
        }
    }
    fn logs(&self) -> Option<PathBuf> {
        Some("/logs".into())
    }
}

fn shell(script: &str) -> Vec<String> {
    ["/bin/sh", "-c", script].map(str::to_owned).into()
}
