//! The driver: the library's processes, with each run's report as its detail.

use crate::{
    Result,
    database::Member,
    roles::{MEMBER_VARIABLE, REPORT_FILE},
};
use luthier::fleet::{
    Driver, Run, State, Stream, async_trait,
    processes::{ProcessConfig, Processes},
    program::Host,
};
use serde_json::Value;
use std::{collections::BTreeMap, env, fs};

/// Debian keeps the server's programs out of `PATH`.
const DEBIAN_PROGRAMS: &str = "/usr/lib/postgresql/15/bin";

/// It has no `changes`, so the agent reads the reports every second.
pub(crate) struct Members {
    processes: Processes<ProcessConfig>,
    /// The part of the configuration that all members on this machine share.
    command: ProcessConfig,
}

impl Members {
    pub(crate) fn open(host: &Host) -> Result<Self> {
        let program = env::current_exe()?.display().to_string();
        let path = format!("{DEBIAN_PROGRAMS}:{}", env::var("PATH")?);
        Ok(Self {
            processes: Processes::new(host.env(), host.directory().join("members"))?,
            command: ProcessConfig::new([&*program, "member"]).with_env("PATH", path),
        })
    }

    fn config(&self, member: &Member) -> Result<ProcessConfig> {
        let json = serde_json::to_string(member)?;
        Ok(self.command.clone().with_env(MEMBER_VARIABLE, json))
    }
}

#[async_trait]
impl Driver<Member> for Members {
    async fn start(&self, _: &str, _: &Member) -> Result {
        Err("a member needs the place and the lease that start_run gets".into())
    }

    async fn start_run(&self, run: &Run, member: &Member) -> Result {
        self.processes.start_run(run, &self.config(member)?).await
    }

    async fn stop(&self, id: &str) -> Result {
        self.processes.stop(id).await
    }

    async fn release(&self, place: &str) -> Result {
        self.processes.release(place).await
    }

    async fn list(&self) -> Result<BTreeMap<String, State>> {
        self.processes.list().await
    }

    async fn open(&self, id: &str, request: Value) -> Result<Stream> {
        self.processes.open(id, request).await
    }

    fn exit_message(&self, id: &str) -> Option<String> {
        self.processes.exit_message(id)
    }

    fn detail(&self, id: &str) -> Value {
        // The file is missing until the run has reported.
        let report = fs::read(self.processes.work_dir(id).join(REPORT_FILE));
        serde_json::from_slice(&report.unwrap_or_default()).unwrap_or_default()
    }
}
