//! The example's scheduler plugin, control loop and runtime wrapper.

use crate::lab::Lab;
use luthier_lab::Daemon;
use std::fs;

const PROGRAM: &str = env!("CARGO_BIN_EXE_own-cluster");
/// A build may have left little of the machine's disk or memory.
const NO_EVICTION: &str = "--eviction-hard=";

/// Shows all three parts, with a pod that must run on `$node`.
const USE_PARTS: &str = r#"
pod near b 'echo "site $SITE"'
eventually sh -c 'own explain pod near | grep -q "another rack"'
kubectl wait --timeout=2m pod/near --for=condition=PodScheduled=false >/dev/null
kubectl annotate node "$node" rack=b >/dev/null
kubectl wait --timeout=2m pod/near --for=jsonpath={.status.phase}=Succeeded >/dev/null
test "$(kubectl get pod near -o jsonpath={.spec.nodeName})" = "$node"
kubectl logs near

kubectl wait --timeout=2m configmap/kubernetes --for=create >/dev/null
test "$(kubectl get configmap kubernetes -o jsonpath={.data.address})" \
    = "$(kubectl get service kubernetes -o jsonpath={.spec.clusterIP})"
"#;

#[track_caller]
fn assert_in_force(lab: &Lab, set_up: &str) {
    let printed = lab.sh(&format!("{set_up}\n{USE_PARTS}"));
    assert_eq!(printed.trim(), "site north");
}

#[test]
fn parts_are_in_force_under_up() {
    let lab = Lab::new(PROGRAM, 1);
    let up = lab.script(&format!(
        "exec own up -d node-0 --node-name only {NO_EVICTION}"
    ));
    let _up = Daemon::start(up, &lab.dir.path().join("log"), "The cluster is ready").unwrap();

    assert_in_force(&lab, "node=only");
}

#[test]
fn parts_are_in_force_on_a_joined_agent() {
    let mut lab = Lab::new(PROGRAM, 2);
    let flags = [NO_EVICTION];
    lab.cluster.start_all_with(&flags, &flags).unwrap();

    assert_in_force(&lab, "node=node-1");
}

#[test]
fn parts_are_in_force_without_root() {
    let mut lab = Lab::new(PROGRAM, 1);
    lab.cluster.run_without_root().unwrap();
    lab.cluster.start_all(&[NO_EVICTION]).unwrap();

    assert_in_force(&lab, "node=node-0");
}

#[test]
fn parts_are_in_force_in_a_restarted_named_cluster() {
    let lab = Lab::new(PROGRAM, 1);

    assert_in_force(
        &lab,
        &format!(
            "export KUBECONFIG=$HOME/config
            trap 'own cluster delete dev --max-grace-period 0 >&2' EXIT
            own cluster create dev -- {NO_EVICTION} >&2
            own cluster stop dev | grep -F '`own cluster start dev`' >&2
            own cluster start dev >&2
            node=luthier-dev"
        ),
    );
}

#[test]
fn parts_are_in_force_in_the_command_of_the_unit() {
    let lab = Lab::new(PROGRAM, 1);
    lab.sh(&format!(
        "own install server --no-start --unit-dir units -d node-0 --node-name only {NO_EVICTION}"
    ));
    let unit = fs::read_to_string(lab.dir.path().join("units/luthier.service")).unwrap();
    let unit = unit.replace("\\\n", " ");
    let line = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="));

    let server = lab.script(&format!("exec {}", line.unwrap()));
    let _server = Daemon::start(server, &lab.dir.path().join("log"), "only is ready").unwrap();

    assert_in_force(&lab, "node=only");
}

#[test]
fn scheduler_configuration_can_name_and_disable_the_plugin() {
    let lab = Lab::new(PROGRAM, 1);
    let file = "
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
profiles:
- schedulerName: default-scheduler
  plugins: { multiPoint: { disabled: [{ name: SameRack }] } }
- schedulerName: racks
  plugins: { filter: { enabled: [{ name: SameRack }] } }
";
    fs::write(lab.dir.path().join("scheduler.yaml"), file).unwrap();
    // With a configuration file, the flags are checked once more before the start.
    let up = lab.script(&format!(
        "echo \"scheduler-config: $HOME/scheduler.yaml\" >config.yaml
        exec own up -d node-0 --config config.yaml {NO_EVICTION}"
    ));
    let _up = Daemon::start(up, &lab.dir.path().join("log"), "The cluster is ready").unwrap();

    lab.sh("pod far z true; kubectl wait --timeout=2m pod/far --for=condition=PodScheduled");
}

#[test]
fn completion_is_for_the_name_of_the_program() {
    let lab = Lab::new(PROGRAM, 1);

    lab.sh("source <(own completion bash); complete -p own; ! complete -p luthier");
}
