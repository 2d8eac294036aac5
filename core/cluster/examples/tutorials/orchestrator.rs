use luthier::fleet::processes::{ProcessConfig, ProcessSpec, Processes};
use luthier::fleet::{PodInfo, Program, Resources, Spec};

/// A shell script that needs some cores.
#[derive(Clone, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
struct Task {
    script: String,
    cores: u16,
}

impl Spec for Task {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        // Thousandths of a core, and bytes of memory.
        pod.with_requests(Resources::new(i64::from(self.cores) * 1_000, 64 << 20))
    }
}

impl ProcessSpec for Task {
    fn process(&self) -> ProcessConfig {
        ProcessConfig::new(["sh", "-c", &self.script]).with_env("CORES", self.cores.to_string())
    }
}

fn main() -> std::process::ExitCode {
    Program::<Task>::new("farm", async |host| {
        Ok(Processes::new(host.env(), host.directory().join("tasks"))?)
    })
    .with_column("CORES", |task| task.spec.cores.to_string())
    .main()
}
