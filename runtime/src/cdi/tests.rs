use super::*;
use crate::Propagation;
use serde_json::{Value, json};
use tempfile::TempDir;

/// The directories `etc` and `run`, of which the second has priority.
struct Node(TempDir);

impl Node {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Writes a file with the one device `v.io/gpu=DEVICE`.
    fn define(&self, name: &str, device: &str, edits: Value) {
        let devices = json!([{"name": device, "containerEdits": edits}]);
        let spec = json!({"cdiVersion": "1.1.0", "kind": "v.io/gpu", "devices": devices});
        self.write(name, spec.to_string());
    }

    fn edits_of(&self, config: &ContainerConfig) -> Result<Edits, ErrorKind> {
        let dirs = SpecDirs::new(["etc", "run"].map(|name| self.0.path().join(name)));
        dirs.edits(config, 7, 8)
    }

    fn edits(&self, devices: &[&str]) -> Result<Edits, ErrorKind> {
        self.edits_of(&container(devices))
    }

    fn error(&self, device: &str) -> String {
        self.edits(&[device]).unwrap_err().to_string()
    }
}

fn container(devices: &[&str]) -> ContainerConfig {
    let names = devices.iter().map(|device| format!("v.io/gpu={device}"));
    ContainerConfig::new("c", "image").with_cdi_devices(Vec::from_iter(names))
}

fn variables(edits: &Edits) -> String {
    let all = edits
        .env
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    Vec::from_iter(all).join(" ")
}

fn mount(source: &str, kind: &str, option: &str) -> Value {
    let entry =
        json!({"hostPath": source, "containerPath": "/m", "type": kind, "options": [option]});
    json!({"mounts": [entry]})
}

const YAML: &str = "\
---
# Generated
cdiVersion: 0.7.0
kind: v.io/gpu
devices:
  - name: 0
    containerEdits:
      env: [FIRST=a=b]
      mounts:
      deviceNodes:
        - {path: /dev/gpu0, hostPath: /dev/zero, fileMode: 0640, permissions: wr}
  - name: all
    containerEdits:
      additionalGIDs: [0, 44, 44]
      deviceNodes:
        - {path: /no/disk, type: b, major: 7, minor: 300, gid: 6}
containerEdits:
  env: [SHARED=1]
  hooks:
    - {hookName: createContainer, path: /bin/hook, args: [hook, link]}
";

#[test]
fn edits_of_the_file_apply_once_and_nodes_are_completed_from_the_host() {
    let node = Node::new();
    node.write("etc/gpu.yaml", YAML);
    let edits = node.edits(&["0", "all", "0"]).unwrap();

    assert_eq!(variables(&edits), "SHARED=1 FIRST=a=b");
    assert_eq!(edits.groups, [44]);
    let stages = Vec::from_iter(edits.hooks.iter().map(|hook| hook.stage));
    assert_eq!(stages, [HookStage::CreateContainer]);
    let nodes = edits.nodes.iter();
    let nodes = nodes.map(|n| (n.kind, n.major, n.minor, n.mode, n.uid, n.gid, &*n.access));
    let wanted = [
        ('c', 1, 5, 0o640, 7, 8, "rw"),
        ('b', 7, 300, 0o666, 7, 6, "rwm"),
    ];
    assert_eq!(Vec::from_iter(nodes), wanted);
}

#[test]
fn file_means_the_same_however_an_editor_saved_it() {
    let node = Node::new();
    node.write("etc/gpu.yaml", YAML);
    let wanted = node.edits(&["0", "all"]).unwrap();

    let marked = format!("\u{feff}{YAML}");
    for content in [
        YAML.replace('\n', "\r\n").into_bytes(),
        YAML.replace('\n', "  \n").into_bytes(),
        YAML.trim_end().into(),
        format!("{YAML}---\n").into_bytes(),
        marked.clone().into_bytes(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
    ] {
        node.write("etc/gpu.yaml", content);
        assert_eq!(node.edits(&["0", "all"]).unwrap(), wanted);
    }
}

#[test]
fn later_directory_wins_and_a_conflict_affects_only_its_device() {
    let node = Node::new();
    node.define("etc/a.json", "a", json!({"env": ["FROM=etc"]}));
    node.define(
        "run/a.json",
        "a",
        json!({"env": ["FROM=run"], "hooks": null}),
    );
    node.define("run/b1.json", "b", json!({"env": ["B=1"]}));
    node.define("run/b2.yaml", "b", json!({"env": ["B=2"]}));
    node.define("run/c.yml", "c", json!({"env": ["C=1"]}));

    assert_eq!(variables(&node.edits(&["a"]).unwrap()), "FROM=run");
    let error = node.error("b");
    assert!(
        error.contains("b1.json") && error.contains("b2.yaml"),
        "{error}"
    );
    assert!(
        node.error("c")
            .contains("c.yml is skipped: its name must end")
    );
}

#[test]
fn invalid_file_is_named_for_its_devices_and_spares_others() {
    let node = Node::new();
    node.define("run/good.json", "good", json!({"env": ["A=1"]}));

    for (old, new, cause) in [
        ("0.7.0", "0.9.0", "is not one of"),
        ("0.7.0", "0.5.0", "additionalGids needs cdiVersion 0.7.0"),
        ("kind: v.io/gpu", "kind: gpu", "vendor.com/class"),
        ("name: all", "name: 0", "two devices named 0"),
        ("SHARED=1", "SHARED", "NAME=value"),
        ("permissions", "rights", "rights"),
        ("permissions: wr", "permissions: x", "any of rwm"),
        ("createContainer", "created", "created"),
        ("path: /bin/hook", "path: hook", "absolute"),
        (YAML, "", "0 documents"),
    ] {
        node.write("etc/bad.yaml", YAML.replace(old, new));
        let error = node.error("0");
        assert!(
            error.contains("bad.yaml") && error.contains(cause),
            "{error}"
        );
        node.edits(&["good"]).unwrap();
    }
}

#[test]
fn edit_that_cannot_be_applied_is_refused_by_name() {
    let node = Node::new();
    for (edits, cause) in [
        (json!({"intelRdt": {"closID": "x"}}), "intelRdt"),
        (json!({"netDevices": [{"name": "eth1"}]}), "netDevices"),
        (json!({"deviceNodes": [{"path": "/no/node"}]}), "/no/node"),
        (
            json!({"deviceNodes": [{"path": "/dev/null", "type": "b"}]}),
            "is c, not b",
        ),
        (mount("/no/source", "", "bind"), "/no/source"),
        (mount("/dev/null", "", "rshared"), "rshared"),
    ] {
        node.define("etc/a.json", "a", edits);
        let error = node.error("a");
        assert!(
            error.contains("v.io/gpu=a") && error.contains(cause),
            "{error}"
        );
    }
    assert!(node.error("../a").contains("must have the form"));
}

#[test]
fn annotations_of_the_container_request_devices_and_those_of_the_pod_do_not() {
    let node = Node::new();
    node.define("etc/a.json", "a", json!({"env": ["A=1"]}));
    node.define("etc/b.json", "b", json!({"env": ["B=1"]}));
    let annotations = [(
        "cdi.k8s.io/gpu".to_owned(),
        "v.io/gpu=b,v.io/gpu=a".to_owned(),
    )];

    let of_pod = container(&[]).with_pod_annotations(annotations.clone());
    assert_eq!(node.edits_of(&of_pod).unwrap(), Edits::default());
    let own = container(&["a"]).with_annotations(annotations);
    assert_eq!(variables(&node.edits_of(&own).unwrap()), "A=1 B=1");
}

#[test]
fn edits_become_plain_settings_that_replace_the_containers() {
    let node = Node::new();
    let entry = json!({"hostPath": "/dev/null", "containerPath": "/m", "options": ["ro", "slave"]});
    let edits = json!({"env": ["A=new"], "mounts": [entry], "additionalGids": [44]});
    node.define("etc/a.json", "a", edits);
    let config = container(&["a"])
        .with_env([("A".to_owned(), "old".to_owned())])
        .with_mounts([crate::Mount::new("/old", "/m")]);

    let plain = node
        .edits_of(&config)
        .unwrap()
        .express(&config, None)
        .unwrap();
    let volume = crate::Mount::new("/dev/null", "/m").with_read_only(true);
    let mut wanted = container(&[])
        .with_env([("A".to_owned(), "new".to_owned())])
        .with_mounts([volume.with_propagation(Propagation::HostToContainer)]);
    wanted.user.supplemental_groups = vec![44];
    assert_eq!(plain, wanted);
}

#[test]
fn edit_without_a_plain_setting_is_refused_by_name() {
    let node = Node::new();
    for (edits, cause) in [
        (
            json!({"hooks": [{"hookName": "poststop", "path": "/h"}]}),
            "poststop hook /h",
        ),
        (
            json!({"deviceNodes": [{"path": "/fifo", "type": "p"}]}),
            "FIFO",
        ),
        (mount("/dev/null", "bind", "nosuid"), "nosuid"),
        (mount("tmpfs", "tmpfs", "size=1m"), "type tmpfs"),
        (mount("/", "bind", "bind"), "submounts"),
    ] {
        node.define("etc/a.json", "a", edits);
        let expressed = node
            .edits(&["a"])
            .unwrap()
            .express(&container(&["a"]), None);
        let error = expressed.unwrap_err().to_string();
        assert!(
            error.contains("v.io/gpu=a") && error.contains(cause),
            "{error}"
        );
    }
}
