//! Restarts, `luthier down`, the data of earlier runs, and the user's service.

use super::{DATA, Workstation};
use crate::wait::{check, eventually};
use luthier_lab::{Daemon, Image, User, manual::block};

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: data }
spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 1Mi } } }
";
/// Prints when the first process of a container has started.
const START_TIME: &str = "cut -d ' ' -f 22 /proc/1/stat";

/// Starts a pod that keeps files of the user 999 in a claim, as a database does.
fn run_database(machine: &Workstation) {
    machine.apply(CLAIM);
    machine.run_pod(
        "db",
        "securityContext: {runAsUser: 999, runAsGroup: 999},
         volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],",
        "volumeMounts: [{name: data, mountPath: /data}],",
    );
    let write = "mkdir -m 700 /data/tables && echo rows >/data/tables/one && echo written";
    assert_eq!(machine.in_pod("db", write), "written\n");
}

/// Lists the files that the user cannot delete, the processes in the host's own namespaces other
/// than root's, and the files in the user's run directory.
pub(super) fn leftovers(machine: &Workstation) -> String {
    let id = User::ID;
    machine.on_host(
        0,
        &format!(
            "find {DATA} ! -user {id} -o ! -group {id} -o -type d ! -perm -700
            for process in $(find /proc -maxdepth 1 -name '[0-9]*' ! -user root 2>/dev/null || true); do
                [ ! $process/root/var/lib/home -ef /var/lib/home ] || tr '\\0' ' ' <$process/cmdline
            done
            find /run/user/{id} -mindepth 2"
        ),
    )
}

#[test]
fn pod_outlives_the_server_and_its_claim_outlives_down() {
    let mut machine = Workstation::new(&[]);
    machine.start(&[]);
    run_database(&machine);
    let started = machine.in_pod("db", START_TIME);

    machine.cluster.kill(0);
    machine.start(&[]);
    machine.await_in_pod("db", START_TIME, &started);

    machine.cluster.down(0).unwrap();
    assert_eq!(leftovers(&machine), "");

    machine.start(&[]);
    let read = "stat -c '%u %g %a' /data/tables; cat /data/tables/one";
    machine.await_in_pod("db", read, "999 999 700\nrows\n");
}

#[test]
fn pods_start_afresh_after_the_holder_was_killed() {
    let mut machine = Workstation::new(&[]);
    machine.start(&[]);
    run_database(&machine);

    machine.cluster.kill(0);
    let holder = format!(r#"sed -n 's/.*"holder":\([0-9]*\).*/\1/p' {DATA}/namespaces"#);
    machine.as_user(&format!(
        "pid=$({holder}); kill -9 $pid; while [ -e /proc/$pid/ns/net ]; do :; done"
    ));
    machine.start(&[]);

    machine.await_in_pod("db", "cat /data/tables/one", "rows");
    assert!(machine.cluster.log(0).contains("so its pods restart"));
    machine.cluster.down(0).unwrap();
    assert_eq!(leftovers(&machine), "");
}

#[test]
fn down_ends_containers_whose_holder_and_shims_were_killed() {
    let mut machine = Workstation::new(&[]);
    // A gateway would name the run directory, as the holder and the shims do.
    machine.hide("pasta slirp4netns");
    machine.start(&[]);
    machine.run_pod("orphan", "", "");

    machine.cluster.kill(0);
    let holder = format!(r#"sed -n 's/.*"holder":\([0-9]*\).*/\1/p' {DATA}/namespaces"#);
    let list = format!(
        r#"users=$(readlink /proc/$({holder})/ns/user); [ -n "$users" ] || exit 1
        for process in /proc/[0-9]*; do
            [ "$(readlink $process/ns/user)" != "$users" ] || echo $process
        done"#
    );
    let members = machine.as_user(&list).replace('\n', " ");
    machine.as_user(&format!(
        "for process in {members}; do
            grep -qs luthier- $process/cmdline || continue
            kill -9 ${{process#/proc/}} || continue
            while [ -e $process/ns/net ]; do :; done
        done"
    ));
    let running = format!("for one in {members}; do [ ! -e $one/ns/net ] || echo $one; done");
    assert_ne!(machine.as_user(&running), "");

    machine.cluster.down(0).unwrap();

    assert_eq!(machine.as_user(&running), "");
}

#[test]
fn host_program_of_a_run_without_namespaces_is_adopted() {
    let mut machine = Workstation::new(&[]);
    machine.start(&["--rootless=false"]);
    machine.run_program("old", "echo $$$$ >>$HOME/starts; exec sleep 1000");

    machine.cluster.kill(0);
    machine.start(&["--forget-flags=rootless"]);
    machine.run_pod("new", "", "");

    machine.await_in_pod("old", "id -u", &User::ID.to_string());
    assert_eq!(
        machine.as_user("kill -0 $(cat starts); wc -l <starts"),
        "1\n"
    );

    machine.cluster.kill(0);
    let refused = machine.cluster.start(0, &["--rootless=false"]).unwrap_err();
    assert!(
        refused.to_string().contains("`luthier down` first"),
        "{refused}"
    );
    let as_root = machine.fails("luthier down --data-dir node-0");
    assert!(as_root.contains("run this as its user"), "{as_root}");

    machine.cluster.down(0).unwrap();
    assert_eq!(leftovers(&machine), "");
}

#[test]
fn host_program_in_a_directory_of_0_1_0_sees_root_as_the_owner_of_its_files() {
    let mut machine = Workstation::new(&[]);
    machine.create_data_dir_of_0_1_0(0);
    machine.sh(&format!("chown -R {0}:{0} node-0", User::ID));

    machine.start(&[]);
    machine.run_program("old", "exec sleep 1000");

    // In a user namespace the owner is `nobody`, which also disables a setuid program like sudo.
    assert_eq!(machine.in_pod("old", "stat -c %u /usr/bin"), "0\n");
}

#[test]
fn imported_image_runs_under_up_whose_directory_can_then_be_deleted() {
    let machine = Workstation::new(&[]);
    let archive = Image::busybox().unwrap().archive("lab.test/box:1");
    machine.file("box.tar", archive.unwrap());
    machine.as_user("luthier image import /var/lib/lab/box.tar");

    let mut command = machine.cluster.user_command();
    command.args([
        "sh",
        "-c",
        &format!("exec {}", block("rootless").lines()[1]),
    ]);
    let mut up = Daemon::start(command, &machine.path().join("up.log"), "Ctrl-C").unwrap();
    let run = format!(
        r#"export KUBECONFIG={}/luthier-data/kubeconfig
        kubectl wait --for=create serviceaccount/default >/dev/null
        kubectl run box --image=lab.test/box:1 --restart=Never >/dev/null --overrides='{{"spec": {{
            "volumes": [{{"name": "v"}}], "containers": [{{"name": "box", "image": "lab.test/box:1",
            "volumeMounts": [{{"name": "v", "mountPath": "/v"}}],
            "command": ["sh", "-c", "mkdir -m 0 /v/closed && chown 70 /v/closed"]}}]}}}}'
        kubectl wait --for=jsonpath={{.status.phase}}=Succeeded pod/box --timeout=1m"#,
        User::HOME
    );
    machine.on_host(0, &run);
    assert!(
        machine
            .as_user("luthier image list")
            .contains("lab.test/box:1")
    );

    up.signal("INT");
    assert!(up.wait(), "{}", up.log());
    assert_eq!(leftovers(&machine), "");
    machine.as_user("rm -r luthier-data");
}

#[test]
fn user_unit_is_written_to_the_home_directory_and_removed_with_its_data() {
    let machine = Workstation::new(&[]);
    let lines = block("user-service").lines();
    let path = ".config/systemd/user/luthier.service";

    let printed = machine.as_user(&format!("{} --no-start", lines[0]));

    assert!(printed.contains(&lines[1]), "{printed}");
    let unit = machine.as_user(&format!("cat {path}"));
    let data_dir = format!("--data-dir={}/.local/share/luthier", User::HOME);
    for part in [&*data_dir, "WantedBy=default.target", "KillMode=process"] {
        assert!(unit.contains(part), "{unit}");
    }
    assert!(
        !unit.contains("--user") && !unit.contains("OOMScoreAdjust"),
        "{unit}"
    );

    let mut command = machine.cluster.user_command();
    command.args(["luthier", "server", &data_dir]);
    let _server = Daemon::start(command, &machine.path().join("server.log"), " is ready").unwrap();
    eventually(
        "the status finds the service and shows what it lacks",
        || {
            let status = machine.as_user("luthier status 2>&1 || true");
            check(status, |text| text.contains("RuntimeLimited"))
        },
    );
    machine.as_user("luthier uninstall --user --remove-data --max-grace-period 1");
    assert_eq!(machine.as_user("find .config .local -type f"), "");
    assert_eq!(leftovers(&machine), "");
}
