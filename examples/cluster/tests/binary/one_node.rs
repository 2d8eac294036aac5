//! `luthier up` as an ordinary user, with pods that run host programs.

mod failed_joins;

use crate::workdir::{LUTHIER, Workdir};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::{Api, Client, Config};
use luthier::env::Env;
use luthier_lab::{Daemon, output, wait};
use serde_json::json;
use std::{
    fmt::Debug,
    fs::{self, File},
    os::{
        fd::AsRawFd,
        unix::{fs::chown, process::CommandExt},
    },
    path::Path,
    process::Command,
    time::Duration,
};

/// The limit of each wait. Only a failing test reaches it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The user and group of the cluster if root runs the test. As root, a node would create cgroups,
/// mounts and a directory in `/run`.
const NOBODY_ID: u32 = 65534;

const FLAGS: &[&str] = &[
    "--node-name=only",
    "--bind-address=127.0.0.1",
    "--node-ip=127.0.0.1",
    // Another cluster may have the usual ports.
    "--https-listen-port=0",
    "--kubelet-port=0",
    "--rootless=false",
    "--runtime=process",
    "--network=none",
    "--standard-paths=false",
    // A build may have left little of the machine's disk or memory.
    "--eviction-hard=",
];

#[tokio::test]
async fn up_runs_host_programs_and_leaves_only_its_data_after_ctrl_c() {
    let cluster = Cluster::new();
    let mut up = cluster.up();
    let client = cluster.client();
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let accounts = Api::<ServiceAccount>::default_namespaced(client);
    until(
        "the default ServiceAccount exists",
        async || accounts.get("default").await,
        Result::is_ok,
    )
    .await;

    create_pod(&pods, "brief", "echo hello from $POD_NAME").await;
    let status = async || pods.get("brief").await.unwrap().status.unwrap();
    until("the pod has succeeded", status, |status| {
        status.phase.as_deref() == Some("Succeeded")
    })
    .await;
    let log = pods.logs("brief", &Default::default()).await.unwrap();
    assert_eq!(log, "hello from brief\n");

    // This pod still runs when the cluster stops. Its argument marks it as the cluster's.
    let follow = format!("tail -f {}/data/id", cluster.dir.path().display());
    create_pod(&pods, "lasting", &format!("exec {follow}")).await;
    let processes = async || cluster.processes();
    until("the pod and its shim run", processes, |all| {
        let has = |text: &str| all.iter().any(|line| line.contains(text));
        has("luthier-shim") && has(&follow)
    })
    .await;
    let run_dirs = cluster.dir.path().join("run/luthier");
    assert_eq!(names_in(&run_dirs), [cluster.dir.read("data/id")]);

    // systemd-tmpfiles skips a directory that it cannot lock.
    let run_dir = File::open(run_dirs.join(cluster.dir.read("data/id"))).unwrap();
    assert!(run_dir.try_lock().is_err());

    cluster.assert_copy_cannot_reach_it();
    assert!(processes().await.iter().any(|line| line.contains(&follow)));

    up.signal("INT");
    until("no process is left", processes, Vec::is_empty).await;
    assert!(up.wait(), "`luthier up` should exit with 0");
    assert_eq!(names_in(&run_dirs), Vec::<String>::new());
    assert_eq!(names_in(cluster.dir.path()), ["data", "run", "up.log"]);
}

/// The files and commands of a cluster. If the test fails, dropping it runs `luthier down`.
struct Cluster {
    dir: Workdir,
    /// The binary. Another user may be unable to reach its path, but can run an open descriptor.
    program: File,
    /// The ID of the cluster's user and group, unless they are the test's.
    user: Option<u32>,
}

impl Cluster {
    fn new() -> Self {
        let dir = Workdir::new();
        let user = luthier_lab::is_root().then_some(NOBODY_ID);
        chown(dir.path(), user, user).unwrap();
        let program = File::open(LUTHIER).unwrap();
        Self { dir, program, user }
    }

    fn up(&self) -> Daemon {
        let mut command = self.luthier("up");
        command.args(FLAGS);
        let log = self.dir.path().join("up.log");
        Daemon::start(command, &log, "The cluster is ready").unwrap()
    }

    fn client(&self) -> Client {
        let kubeconfig = luthier::read_kubeconfig(self.dir.path().join("data/kubeconfig"));
        let mut config = Config::try_from(kubeconfig.unwrap()).unwrap();
        // kube takes a proxy from the environment.
        config.proxy_url = None;
        luthier::connect(&Env::real(), config).unwrap()
    }

    /// Returns the command lines that name the cluster's directory, as those of its server, its
    /// spawner and its shims do. A zombie's is empty.
    fn processes(&self) -> Vec<String> {
        let dir = self.dir.path().to_str().unwrap();
        let entries = fs::read_dir("/proc").unwrap().flatten();
        entries
            .filter_map(|entry| fs::read_to_string(entry.path().join("cmdline")).ok())
            .filter(|line| line.contains(dir))
            .map(|line| line.replace('\0', " "))
            .collect()
    }

    /// Runs `status` and `down` on a copy of the files that lead to the running cluster.
    fn assert_copy_cannot_reach_it(&self) {
        let copy = self.dir.path().join("copy");
        fs::create_dir_all(copy.join("pki")).unwrap();
        chown(&copy, self.user, self.user).unwrap();
        for name in [
            "id",
            "kubeconfig",
            "lock",
            "pki/authority.pem",
            "place.json",
            "runtimes",
        ] {
            fs::copy(self.dir.path().join("data").join(name), copy.join(name)).unwrap();
            chown(copy.join(name), self.user, self.user).unwrap();
        }

        let status = self.luthier_in("copy", "status").output().unwrap();
        let error = String::from_utf8_lossy(&status.stderr);
        assert!(error.contains("belongs to another"), "{error}");
        output(&mut self.luthier_in("copy", "down")).unwrap();
        luthier_fstree::remove(&copy).unwrap();
    }

    fn luthier(&self, subcommand: &str) -> Command {
        self.luthier_in("data", subcommand)
    }

    fn luthier_in(&self, data_dir: &str, subcommand: &str) -> Command {
        let program = format!("/proc/self/fd/{}", self.program.as_raw_fd());
        let mut command = self.dir.command(Path::new(&program), subcommand);
        command.arg0("luthier");
        command
            .arg("--data-dir")
            .arg(self.dir.path().join(data_dir));
        if let Some(id) = self.user {
            command.uid(id).gid(id);
        }
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Err(why) = output(&mut self.luthier("down"))
        {
            eprintln!("{why}");
        }
    }
}

/// Creates a pod that runs a shell script once, with its name in `POD_NAME`.
async fn create_pod(pods: &Api<Pod>, name: &str, script: &str) {
    let pod = json!({
        "metadata": { "name": name },
        "spec": {
            "restartPolicy": "Never",
            "containers": [{
                "name": "main",
                "image": "host:/bin/sh",
                "args": ["-c", script],
                "env": [{ "name": "POD_NAME", "value": name }],
            }],
        },
    });
    let pod = serde_json::from_value(pod).unwrap();
    pods.create(&Default::default(), &pod).await.unwrap();
}

/// Polls until `holds` accepts an observation. Panics with the last one after [`WAIT_TIMEOUT`].
async fn until<T: Debug>(what: &str, observe: impl AsyncFn() -> T, holds: impl Fn(&T) -> bool) {
    let env = Env::real();
    let mut last = None;
    let attempt = async || holds(last.insert(observe().await));
    let held =
        wait::holds_within(WAIT_TIMEOUT, POLL_INTERVAL, |time| env.sleep(time), attempt).await;
    assert!(held, "timed out waiting until {what}: {last:#?}");
}

fn names_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let mut names = Vec::from_iter(entries.map(|entry| entry.file_name().into_string().unwrap()));
    names.sort();
    names
}
