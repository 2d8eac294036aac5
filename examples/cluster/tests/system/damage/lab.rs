//! A cluster with a machine to damage, and a pod on another machine that must not notice.

use super::{Case, remedies};
use crate::{
    sandbox::Sandbox,
    wait::{check, eventually},
};
use luthier_lab::{Daemon, Image, Network, require};
use serde_json::json;
use std::{collections::BTreeMap, fs, path::PathBuf};

const SERVER: usize = 0;
const AGENT: usize = 1;
const OTHER_SERVERS: [usize; 2] = [2, 3];
const IMAGE: &str = "example.test/busybox:1";
/// The refusal of a node that stays up for its running pods, and is not Ready.
const REFUSES_PODS: &str = "no pod can be attached";
/// A remedy may lead to another refusal, as when a token is given and the Node still exists.
const MAX_REMEDIES: usize = 2;
/// The entries of a data directory after whose damage the node must show that it still runs pods.
const NODE_STATE: [&str; 6] = ["agent", "containers", "id", "images", "network", "storage"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    OnlyServer,
    /// The first server, whose command names no other. It has no node.
    OneOfThree,
    Agent,
}

/// Host `N` has the host name and the data directory `hN`.
pub(super) struct Lab {
    running: BTreeMap<usize, Daemon>,
    victim: Victim,
    /// The host of the victim.
    host: usize,
    /// The number in the name of the victim's pod.
    generation: u32,
    /// The process of the pod on the other machine.
    witness: Vec<String>,
    image: Vec<u8>,
    sandbox: Sandbox,
    network: Network,
}

impl Lab {
    pub(super) fn start(victim: Victim) -> Self {
        require::program("busybox");
        let mut lab = Self {
            sandbox: Sandbox::new(),
            network: Network::enter(4).unwrap(),
            running: BTreeMap::new(),
            victim,
            host: if victim == Victim::Agent {
                AGENT
            } else {
                SERVER
            },
            generation: 0,
            witness: Vec::new(),
            image: Image::busybox().unwrap().archive(IMAGE).unwrap(),
        };
        lab.sandbox.sh("ln -s h0 data");
        lab.provide_image(AGENT);
        if victim != Victim::OneOfThree {
            lab.provide_image(SERVER);
        }

        lab.launch(SERVER, "").unwrap();
        if victim == Victim::OneOfThree {
            let flags = lab
                .sandbox
                .sh("luthier member add -d h0 | grep -o -e '--server.*'");
            for host in OTHER_SERVERS {
                lab.launch(host, &flags).unwrap();
            }
            lab.wait_for_three_voters();
        }
        let token = lab.sandbox.sh("luthier token create");
        lab.launch(AGENT, &format!("--token {token}")).unwrap();

        lab.sandbox.sh(
            "kubectl wait --for=create serviceaccount/default --timeout=2m
            kubectl create secret generic kept --from-literal=k=v",
        );
        lab.witness = lab.run_pod("witness", lab.bystander());
        if victim != Victim::OneOfThree {
            lab.run_pod(&lab.own_pod(), lab.host);
        }
        lab
    }

    pub(super) fn victim_dir(&self) -> PathBuf {
        self.sandbox.path().join(format!("h{}", self.host))
    }

    /// Kills the victim, damages its directory, and starts it with its usual command.
    pub(super) fn survive(&mut self, case: &Case) {
        let top = case.pattern.split('/').next().unwrap();
        self.kill(self.host);
        if self.host == SERVER && ["pki", "store"].contains(&top) {
            self.sandbox
                .sh("rm -rf backup; luthier backup save backup -d h0 --allow-incomplete");
        }
        case.apply(&self.victim_dir());
        let remedies = self.start_with_remedies();
        if top == "images" {
            self.provide_image(self.host);
        }

        if self.victim == Victim::OneOfThree {
            self.wait_for_three_voters();
        } else if remedies > 0 || NODE_STATE.contains(&top) {
            self.replace_own_pod();
        }
        if remedies > 0 && self.host == SERVER {
            self.assert_bystander_follows_the_cluster();
        }
        self.assert_nothing_is_lost();
        eprintln!(
            "{:?}: {case}: started after {remedies} remedies",
            self.victim
        );
    }

    /// Restores the server from a backup alone.
    pub(super) fn replace_disk(&mut self) {
        const NODE_UID: &str = "kubectl get node h0 -o jsonpath={.metadata.uid}";
        let node = self.sandbox.sh(NODE_UID);
        self.sandbox
            .sh("kubectl exec own-0 -- sh -c 'echo precious >/volume/file'");

        // A writer that never rests leaves a consistent copy only if it is paused.
        let saved = self.sandbox.sh("kubectl exec own-0 -- sh -c \
                'until [ -e /volume/end ]; do echo >>/volume/log; done' >/dev/null 2>&1 &
            kubectl exec own-0 -- sh -c 'until [ -e /volume/log ]; do :; done'
            export disk=$(echo h0/storage/pvc-*)/disk
            unshare --mount sh -ec 'mkdir $disk; mount -t tmpfs disk $disk; echo nested >$disk/file
                luthier backup save backup -d h0 --allow-incomplete 2>&1'
            kubectl exec own-0 -- sh -c 'echo >/volume/end'
            wait $!
            luthier backup verify backup");
        assert!(!saved.contains("kept changing"), "{saved}");

        self.kill(SERVER);
        // Without its archive, the pod needs the restored image.
        self.on_host(
            SERVER,
            "luthier down --max-grace-period 0 -d h0; rm -r h0; luthier backup restore backup -d h0
            rm h0/images/*; grep -q nested h0/storage/*/disk/file",
        );

        self.launch(SERVER, "").unwrap();

        assert_eq!(self.sandbox.sh(NODE_UID), node);
        eventually("the pod finds its file", || {
            let read = self
                .sandbox
                .sh("kubectl exec own-0 -- cat /volume/file 2>&1 || true");
            check(read, |text| text == "precious\n")
        });
    }

    /// Puts back a copy of the server's state from before a pod was created, as the rollback of a
    /// virtual machine does.
    pub(super) fn go_back_in_time(&mut self) {
        self.kill(SERVER);
        self.sandbox
            .sh("mkdir earlier; cp -a h0/store h0/position earlier");
        self.launch(SERVER, "").unwrap();
        let later = self.run_pod("later", AGENT);
        self.kill(SERVER);
        self.kill(AGENT);

        self.sandbox.sh("rm -r h0/store; cp -a earlier/* h0");
        self.launch(SERVER, "").unwrap();
        self.spawn(AGENT, "");
        eventually("the agent names the remedy", || {
            check(self.log(AGENT), |log| {
                log.contains("--change-setting history")
            })
        });
        assert_eq!(self.processes("later"), later);

        self.kill(SERVER);
        self.launch(SERVER, "--change-setting history").unwrap();
        self.wait_for_processes("later", 0);
        self.assert_nothing_is_lost();
    }

    /// Runs a new pod on the other machine, which so has acted on the server's present state.
    pub(super) fn assert_bystander_follows_the_cluster(&self) {
        let name = self.sandbox.sh("echo -n probe-$$");
        self.run_pod(&name, self.bystander());
        self.delete_pod(&name);
        self.assert_nothing_is_lost();
    }

    fn assert_nothing_is_lost(&self) {
        let nodes = if self.victim == Victim::OneOfThree {
            "h1"
        } else {
            "h0 h1"
        };
        let found = self
            .sandbox
            .sh("kubectl get nodes,secrets,pods -l '!passing' \
             -o jsonpath='{.items[*].metadata.name}{..deletionTimestamp}'");
        assert_eq!(found, format!("{nodes} kept witness"));
        assert_eq!(self.processes("witness"), self.witness);
    }

    /// Returns the number of remedies that the start took.
    fn start_with_remedies(&mut self) -> usize {
        let dir = format!("h{}", self.host);
        let mut flags = String::new();
        for count in 0..=MAX_REMEDIES {
            let started = self.launch(self.host, &flags);
            let log = self.log(self.host);
            assert!(!log.contains("panicked"), "{log}");
            let message = match log.lines().find(|line| line.contains(REFUSES_PODS)) {
                Some(line) => line,
                None if started.is_ok() => return count,
                None => log.lines().last().unwrap_or_default(),
            };

            self.kill(self.host);
            let script = remedies::script(message, &dir, self.victim == Victim::OneOfThree);
            flags = self.on_host(
                self.host,
                &script.expect("the refusal should name a remedy"),
            );
        }
        panic!("the remedies do not help");
    }

    /// Starts a host's process. Returns its log if it exits or refuses pods.
    fn launch(&mut self, host: usize, flags: &str) -> Result<(), String> {
        let ready = match (host, self.victim) {
            (AGENT, _) => "pods can run here",
            (_, Victim::OneOfThree) => "administrator",
            _ => " is ready",
        };
        let status = format!("/proc/{}/status", self.spawn(host, flags));
        eventually("a start or a refusal", || {
            let has_exited = fs::read_to_string(&status).unwrap().contains("(zombie)");
            match self.log(host) {
                log if has_exited || log.contains(REFUSES_PODS) => Ok(Err(log)),
                log if log.contains(ready) => Ok(Ok(())),
                _ => Err("neither"),
            }
        })
    }

    fn spawn(&mut self, host: usize, flags: &str) -> u32 {
        let ip = self.network.ipv4(host);
        let role = match (host, self.victim) {
            (AGENT, _) => format!("agent --server https://{}:6443", self.network.ipv4(SERVER)),
            (_, Victim::OneOfThree) => format!("server --bind-address {ip} --disable-agent"),
            _ => format!("server --bind-address {ip}"),
        };
        let script = format!(
            "echo h{host} >/proc/sys/kernel/hostname; : >h{host}.log; echo spawned
            exec \"$0\" {role} -d h{host} --node-ip {ip} --resolv-conf /dev/null {} >h{host}.log 2>&1",
            flags.trim()
        );

        let mut command = self.network.command(host);
        command.args([
            "unshare",
            "--uts",
            "sh",
            "-ec",
            &script,
            env!("CARGO_BIN_EXE_luthier"),
        ]);
        command.current_dir(self.sandbox.path());
        let daemon = Daemon::start(command, &self.sandbox.path().join("shell.log"), "spawned");
        self.running.insert(host, daemon.unwrap());
        self.running[&host].id()
    }

    fn kill(&mut self, host: usize) {
        self.running.remove(&host);
        // A child that has not yet called `exec` shares the lock.
        self.sandbox.sh(&format!("flock h{host}/lock true"));
    }

    fn wait_for_three_voters(&self) {
        eventually("three servers vote", || {
            let members = self.sandbox.sh("luthier member list 2>&1 || true");
            check(members, |text| {
                text.lines().filter(|line| line.contains(" true ")).count() == 3
            })
        });
    }

    fn replace_own_pod(&mut self) {
        self.delete_pod(&self.own_pod());
        self.generation += 1;
        self.run_pod(&self.own_pod(), self.host);
    }

    /// Runs a pod with a local volume, and returns its process.
    fn run_pod(&self, name: &str, host: usize) -> Vec<String> {
        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": name },
            "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } },
        });
        let label = if name == "witness" {
            "lasting"
        } else {
            "passing"
        };
        let script = "echo hello; echo hello >/volume/hello; trap exit TERM; sleep 86400 & wait";
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": { label: "" } },
            "spec": {
                "nodeSelector": { "kubernetes.io/hostname": format!("h{host}") },
                "terminationGracePeriodSeconds": 1,
                "volumes": [{ "name": "volume", "persistentVolumeClaim": { "claimName": name } }],
                "containers": [{
                    "name": "main", "image": IMAGE, "imagePullPolicy": "Never",
                    "command": ["sh", "-c", script, self.mark(name)],
                    "volumeMounts": [{ "name": "volume", "mountPath": "/volume" }],
                }],
            },
        });

        self.sandbox.file("pod.json", format!("{claim}{pod}"));
        self.sandbox.sh(&format!(
            "kubectl create --validate=false -f pod.json
            kubectl wait pod/{name} --for=condition=Ready --timeout=1m"
        ));
        self.wait_for_processes(name, 1)
    }

    fn delete_pod(&self, name: &str) {
        self.sandbox.sh(&format!(
            "kubectl delete pod/{name} pvc/{name} --ignore-not-found --timeout=1m"
        ));
        // A node that had lost track of the pod would leave a process behind.
        self.wait_for_processes(name, 0);
    }

    fn wait_for_processes(&self, pod: &str, count: usize) -> Vec<String> {
        eventually(&format!("{pod} has {count} processes"), || {
            let found = self.processes(pod);
            if found.len() == count {
                Ok(found)
            } else {
                Err(found)
            }
        })
    }

    fn processes(&self, pod: &str) -> Vec<String> {
        let mark = format!("{}\0", self.mark(pod));
        let all = fs::read_dir("/proc").unwrap().flatten();
        let own = all.filter(|process| {
            let command = fs::read_to_string(process.path().join("cmdline"));
            command.is_ok_and(|command| command.ends_with(&mark))
        });
        own.map(|process| process.file_name().display().to_string())
            .collect()
    }

    /// Returns the argument that distinguishes a pod's process from all others on this kernel.
    fn mark(&self, pod: &str) -> String {
        format!("{}:{pod}", self.sandbox.path().display())
    }

    fn own_pod(&self) -> String {
        format!("own-{}", self.generation)
    }

    fn bystander(&self) -> usize {
        if self.host == AGENT { SERVER } else { AGENT }
    }

    fn provide_image(&self, host: usize) {
        self.sandbox
            .file(&format!("h{host}/images/busybox.tar"), &self.image);
    }

    fn on_host(&self, host: usize, script: &str) -> String {
        self.sandbox.file("host.sh", script);
        let namespace = self.network.path(host);
        self.sandbox.sh(&format!(
            "nsenter --net={namespace} bash -euo pipefail host.sh"
        ))
    }

    fn log(&self, host: usize) -> String {
        let log = self.sandbox.path().join(format!("h{host}.log"));
        fs::read_to_string(log).unwrap_or_else(|error| error.to_string())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in [SERVER, AGENT] {
                eprintln!("h{host}.log:\n{}", self.log(host));
            }
        }
    }
}
