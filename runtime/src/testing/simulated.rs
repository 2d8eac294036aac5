//! The contract fixture for the simulated runtime.

use super::{Fixture, Script};
use crate::{ContainerConfig, ContainerRuntime, Program, Simulated};
use async_trait::async_trait;
use luthier_env::Env;
use std::{sync::Arc, time::Duration};

/// A [`Fixture`] for the simulated runtime, which runs each [`Script`] as a [`Program`].
#[derive(Debug)]
pub struct SimulatedFixture {
    env: Env,
    runtime: Simulated,
}

impl SimulatedFixture {
    /// Creates a fixture in a new simulation with this seed.
    pub fn new(seed: u64) -> Self {
        let env = Env::simulated(seed);
        let runtime = Simulated::new(env.node("containers", None)).with_programs(program);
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
        ContainerConfig::new(name, format!("{script:?}"))
    }
    fn program(&self, script: Script) -> Option<Vec<String>> {
        let words = match script {
            Script::Serve | Script::Stubborn => "sleep 1000".to_owned(),
            Script::Exit(code) => format!("exit {code}"),
            Script::Speak => "say out err".to_owned(),
            Script::Echo | Script::Missing => return None,
        };
        Some(words.split(' ').map(str::to_owned).collect())
    }
}
