//! A process that is a program of the operating system, in any language.

mod port;

use crate::{Process, Result, TestCluster, report::failure};
use kube::Client;
use luthier_apiserver::Identity;
use luthier_env::{Env, select};
use port::Port;
use std::{io::Write, process::Stdio, sync::Arc};
use tempfile::NamedTempFile;
use tokio::{
    process::{Child, Command},
    sync::Mutex,
};

/// The variables with which a client prefers the cluster that it runs in to its kubeconfig.
const IN_CLUSTER_VARIABLES: [&str; 2] = ["KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"];

/// The leader of a program's process group. It kills the group when its input closes, which also
/// happens if the test itself is killed.
const GROUP_LEADER_SCRIPT: &str = "read line; kill -s KILL 0";

impl TestCluster {
    /// Starts `command` as the process `name`, such as an operator in Go or Python.
    ///
    /// Its `KUBECONFIG` leads to a port on 127.0.0.1, whose requests act as `identity` and are
    /// subject to [`faults`](Self::faults), partitions and crashes like those of any
    /// [`process`](Self::process). A kill sends SIGKILL to the program and to its children. Its
    /// output goes where `command` sends it, by default to that of the test.
    ///
    /// # Caveats
    /// - A program that ignores `KUBECONFIG` reaches whichever cluster it would reach otherwise.
    /// - It may see its connection break an instant before the signal. No later request of that
    ///   instance reaches the API.
    /// - Responses are JSON, also for a client that prefers protobuf. Exec, attach and port-forward
    ///   get 501.
    ///
    /// # Panics
    /// Panics in virtual time, or if a process, node or master has that name.
    ///
    /// ```no_run
    /// use k8s_openapi::api::apps::v1::Deployment;
    /// use luthier::testing::{Result, TestCluster};
    /// use std::process::Command;
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result {
    /// let c = TestCluster::builder().start().await?;
    /// c.apply("config/rbac").await?;
    /// let account = c.service_account("system", "manager");
    /// let op = c.process_command("op", account, Command::new("bin/manager"));
    /// op.crash_after_write(1);
    /// c.apply("config/samples").await?;
    /// c.until::<Deployment>("sample", |_| true).await?;
    /// # Ok(()) }
    /// ```
    #[track_caller]
    pub fn process_command(
        &self,
        name: &str,
        identity: Identity,
        command: std::process::Command,
    ) -> Process {
        assert!(
            !self.env().is_simulated(),
            "the program of {name:?} cannot run in virtual time: start the cluster with `start`"
        );
        let launcher = Arc::new(Mutex::new(Launcher {
            command: command.into(),
            last: None,
        }));
        self.process_with_env(name, identity, move |env, client| {
            let launcher = launcher.clone();
            // The lock makes an instance wait until the one before it is gone.
            async move { launcher.lock().await.run(&env, client).await }
        })
    }
}

/// The state that the instances of one process share.
struct Launcher {
    command: Command,
    last: Option<Child>,
}

impl Launcher {
    /// Runs the program until it exits. Dropping the future kills it.
    async fn run(&mut self, env: &Env, client: Client) -> Result {
        // It may still hold ports and files that the next one needs.
        if let Some(last) = &mut self.last {
            last.wait().await?;
        }

        let port = Port::open(env, client).await?;
        let mut kubeconfig = NamedTempFile::new()?;
        kubeconfig.write_all(port.kubeconfig().as_bytes())?;
        self.command.env("KUBECONFIG", kubeconfig.path());
        for variable in IN_CLUSTER_VARIABLES {
            self.command.env_remove(variable);
        }

        let leader = Command::new("/bin/sh")
            .args(["-c", GROUP_LEADER_SCRIPT])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .process_group(0)
            .spawn();
        let leader = leader.map_err(|e| failure(format!("cannot run /bin/sh: {e}")))?;
        let group = leader.id().ok_or("/bin/sh has ended")?;
        let program = self.command.as_std().get_program().display().to_string();
        let child = self.command.process_group(group.try_into()?).spawn();
        let child = child.map_err(|e| failure(format!("cannot run {program}: {e}")))?;
        let running = KillOnDrop(self.last.insert(child));

        let status = select! {
            status = running.0.wait() => status?,
            error = port.serve(env) => return Err(failure(format!("its port failed: {error}"))),
        };
        if status.success() {
            return Ok(());
        }
        Err(failure(format!("{program} ended with {status}")))
    }
}

/// A guard that kills the program without the delay of the group's leader, and even if it has left
/// the group.
struct KillOnDrop<'a>(&'a mut Child);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        // It fails only for a program that has ended.
        let _ = self.0.start_kill();
    }
}
