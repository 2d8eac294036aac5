//! Pods that use images from a private registry and from `luthier image import`.

mod credentials;
mod transfers;

use crate::sandbox::Sandbox;
use luthier_lab::{Daemon, Image, Registry, require};
use std::process::Command;

const PRIVATE: &str = "127.0.0.1:5001/app:1";
/// The user `u` with the password `secret`.
pub(crate) const HTPASSWD: &str =
    "u:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\n";

fn sandbox() -> Sandbox {
    require::programs(&["busybox", "docker-registry"]);
    Sandbox::new()
}

/// Returns an archive of an image that prints `text`.
fn archive(name: &str, text: &str) -> Vec<u8> {
    let image = Image::busybox().unwrap().with_file("/text", text);
    image.with_command(&["cat", "/text"]).archive(name).unwrap()
}

/// Starts an open registry on port 5000, and one with the same images on port 5001 that asks for a
/// password and logs its requests to `registry/private.log`.
fn registries(sandbox: &Sandbox) -> (Registry, Daemon) {
    let directory = sandbox.path().join("registry");
    let open = Registry::start(&directory, "127.0.0.1:5000".parse().unwrap()).unwrap();
    sandbox.file("htpasswd", HTPASSWD);
    let mut command = Command::new(require::program("docker-registry"));
    command.arg("serve").arg(directory.join("config.json"));
    command.env("REGISTRY_HTTP_ADDR", "127.0.0.1:5001");
    command.env("REGISTRY_LOG_ACCESSLOG_DISABLED", "false");
    command.env("REGISTRY_AUTH_HTPASSWD_REALM", "test");
    command.env(
        "REGISTRY_AUTH_HTPASSWD_PATH",
        sandbox.path().join("htpasswd"),
    );
    let private = Daemon::start(command, &directory.join("private.log"), "listening on").unwrap();
    (open, private)
}

/// Runs a pod, and returns its log or the reason why its image cannot be used.
fn outcome(sandbox: &Sandbox, pod: &str, image: &str, policy: &str, secrets: &[&str]) -> String {
    let secrets: Vec<_> = secrets
        .iter()
        .map(|s| format!(r#"{{"name":"{s}"}}"#))
        .collect();
    let secrets = secrets.join(",");
    let output = sandbox.sh(&format!(
        r#"kubectl wait --for=create serviceaccount/default >&2
        kubectl run {pod} --image={image} --image-pull-policy={policy} --restart=Never \
            --overrides='{{"spec":{{"imagePullSecrets":[{secrets}]}}}}' >&2
        while sleep 0.1; do
            state=$(kubectl get pod {pod} -o jsonpath='{{.status.containerStatuses[0].state}}')
            case $state in
                *Completed*) exec kubectl logs {pod} ;;
                *Image*) exec echo "$state" ;;
            esac
        done"#
    ));
    output.trim_end().to_owned()
}

#[test]
fn private_image_runs_only_in_pods_whose_secret_the_registry_accepts() {
    let sandbox = sandbox();
    let (open, _private) = registries(&sandbox);
    open.push(&archive(PRIVATE, "first")).unwrap();
    let _cluster = sandbox.up(&[]);
    sandbox.sh("for password in secret wrong; do
        kubectl create secret docker-registry $password --docker-server=127.0.0.1:5001 \
            --docker-username=u --docker-password=$password
    done");
    let run = |pod, policy, secrets| outcome(&sandbox, pod, PRIVATE, policy, secrets);
    assert_eq!(run("a", "IfNotPresent", &["wrong", "secret"]), "first");
    let id = sandbox.sh("kubectl get pod a -o jsonpath='{.status.containerStatuses[0].imageID}'");
    assert!(id.starts_with("127.0.0.1:5001/app@sha256:"), "{id}");
    assert_eq!(run("b", "Never", &["secret"]), "first");
    for (pod, policy, secrets, reason) in [
        ("c", "IfNotPresent", &[][..], "401 Unauthorized"),
        ("d", "IfNotPresent", &["wrong"], "401 Unauthorized"),
        ("e", "Never", &[], "ErrImageNeverPull"),
    ] {
        let state = run(pod, policy, secrets);
        assert!(state.contains(reason), "{pod}: {state}");
    }
    open.push(&archive(PRIVATE, "second")).unwrap();
    assert_eq!(run("f", "IfNotPresent", &["secret"]), "first");
    assert_eq!(run("g", "Always", &["secret"]), "second");
}

#[test]
fn image_command_works_before_and_while_the_node_runs() {
    let sandbox = sandbox();
    sandbox.file("before.tar", archive("r.test/app:before", "before"));
    sandbox.file("while.tar", archive("r.test/app:while", "while"));
    sandbox.sh("luthier image import before.tar --data-dir data");
    let _cluster = sandbox.up(&[]);
    sandbox.sh("gzip -1 < while.tar | luthier image import - --data-dir data");
    let run = |pod, tag| outcome(&sandbox, pod, &format!("r.test/app:{tag}"), "Never", &[]);
    assert_eq!(run("a", "before"), "before");
    assert_eq!(run("b", "while"), "while");
    sandbox.sh("luthier image rm r.test/app:before --data-dir data");
    assert!(run("c", "before").contains("ErrImageNeverPull"));
    let list = sandbox.sh("luthier image list --data-dir data");
    let [_, name, id, ..] = Vec::from_iter(list.split_whitespace().skip(2))[..] else {
        panic!("{list}");
    };
    assert_eq!((name, list.lines().count()), ("r.test/app:while", 2));
    let remove = format!("luthier image rm {id} --data-dir data");
    sandbox.sh(&remove);
    assert!(sandbox.fails(&remove).contains("no image"));
}
