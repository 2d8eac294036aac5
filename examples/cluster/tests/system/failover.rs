//! The loss of each server in turn, as agents and a scheduler outside the servers see it.

pub(crate) mod hosts;
mod virtual_ip;

use hosts::{Hosts, daemon_set};
use luthier_lab::{Daemon, output, require};
use std::process::Command;

const AGENTS: [usize; 2] = [3, 4];
const SCHEDULER: usize = 5;
const SERVER_FLAGS: &str = "--disable-agent --disable-scheduler --node-monitor-grace-period 30s \
    --default-unreachable-toleration-seconds 1";

/// Prints what changes if a node turns NotReady, or a first pod is replaced or restarted.
const FINGERPRINT: &str = r#"
    kubectl get nodes -o jsonpath='{.items[*].status.conditions[?(@.type=="Ready")].lastTransitionTime}'
    kubectl get pods -l app=first -o jsonpath='{.items[*].metadata.uid} {..deletionTimestamp} {..containerID} {..restartCount}'"#;

/// Writes through every server to the first pods, which the agents and the controllers watch.
const LOAD: &str = r#"echo started
    while sleep 0.3; do
      "$0" --kubeconfig h$((++n % 3))/kubeconfig --cache-dir cache --request-timeout 1s \
        annotate --overwrite pods -l app=first n=$n >/dev/null 2>&1
    done"#;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    Killed,
    /// The switch drops all its packets, so no connection is closed.
    Vanished,
}

fn set_port(host: usize, setting: &str) {
    let line = format!("link set port{host} {setting}");
    output(Command::new(require::program("ip")).args(line.split(' '))).unwrap();
}

/// Runs a new pod on each agent, and returns the seconds that it took.
fn run_pods(hosts: &Hosts, name: &str) -> String {
    hosts.file("set.json", daemon_set(name));
    hosts.sh(&format!(
        "kubectl create --validate=false -f set.json >&2
         kubectl wait --timeout 60s --for jsonpath={{.status.numberReady}}=2 ds/{name} >&2
         echo -n $SECONDS"
    ))
}

fn wait_for_endpoints(hosts: &Hosts, servers: impl Iterator<Item = usize>) {
    let ips = Vec::from_iter(servers.map(|host| hosts.network.ipv4(host).to_string())).join(" ");
    hosts.until(&format!(
        "kubectl get endpoints kubernetes -o jsonpath={{..ip}} | grep -x '{ips}'"
    ));
}

#[test]
fn loss_of_each_server_disturbs_no_node_or_pod_and_new_pods_run() {
    let mut hosts = Hosts::new(6);
    hosts.servers(3, SERVER_FLAGS);
    let token = hosts.sh("cp h0/kubeconfig scheduler.conf; luthier token create");
    for host in AGENTS {
        hosts.agent(host, &format!("--token {token}"));
    }
    let scheduler = "scheduler --kubeconfig scheduler.conf";
    hosts.start(SCHEDULER, scheduler, "is running");
    run_pods(&hosts, "first");
    let before = hosts.sh(FINGERPRINT);
    let mut load = Command::new("bash");
    load.args(["-c", LOAD])
        .arg(require::program("kubectl"))
        .current_dir(hosts.path());
    let _load = Daemon::start(load, &hosts.path().join("load.log"), "started").unwrap();

    for loss in [Loss::Vanished, Loss::Killed] {
        for lost in 0..3 {
            hosts.sh(&format!("ln -sfn h{} data", (lost + 1) % 3));
            match loss {
                Loss::Killed => drop(hosts.running.remove(&lost)),
                Loss::Vanished => set_port(lost, "nomaster"),
            }
            if (loss, lost) == (Loss::Killed, 0) {
                // Both are configured with only the server that is now gone.
                hosts.start(SCHEDULER, scheduler, "is running");
                hosts.agent(AGENTS[0], "");
            }
            let seconds = run_pods(&hosts, &format!("{loss:?}-{lost}").to_lowercase());
            eprintln!("server {lost} {loss:?}: new pods ran after {seconds} s");
            wait_for_endpoints(&hosts, (0..3).filter(|host| *host != lost));
            assert_eq!(hosts.sh(FINGERPRINT), before, "server {lost} {loss:?}");
            match (loss, lost) {
                (Loss::Vanished, _) => set_port(lost, "master eth0"),
                (Loss::Killed, 2) => return_at_another_address(&mut hosts, lost),
                (Loss::Killed, _) => hosts.server(lost, SERVER_FLAGS),
            }
            wait_for_endpoints(&hosts, 0..3);
        }
    }
    assert_eq!(hosts.sh(FINGERPRINT), before);
}

/// Starts a server at a new address, and runs the command that it prints.
fn return_at_another_address(hosts: &mut Hosts, host: usize) {
    hosts.until("luthier member list | grep 'unreachable *h2'");
    let taken = hosts.fails(&format!(
        "luthier member update 1 {}:2380",
        hosts.network.ipv4(1)
    ));
    assert!(taken.contains("is the address of server"), "{taken}");
    hosts.network.renumber(host).unwrap();
    hosts.server_until(host, SERVER_FLAGS, "address has changed");
    let log = hosts.running[&host].log();
    hosts.sh(log
        .split('`')
        .find(|part| part.starts_with("luthier member update"))
        .unwrap());
}
