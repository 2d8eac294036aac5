//! The calls that plugins receive, and the configurations that are rejected.

use super::lab::{DEBIAN, Host, Node, isolated, names, sh};
use crate::{Cni, CniOptions, version::Version};
use luthier_env::Env;
use luthier_net::{AttachKey, Bandwidth, ErrorKind, HostPort, NetworkPlugin, Protocol};
use serde_json::json;
use std::fs;

#[test]
fn negotiation_prefers_a_listed_version_and_never_goes_higher() {
    let parse = |list: &str| Vec::from_iter(list.split(' ').filter_map(Version::parse));
    for (listed, supported, expected) in [
        ("1.1.0", "0.4.0 1.0.0", "1.0.0"),
        ("0.3.1 1.1.0", "0.3.1 1.0.0", "0.3.1"),
        ("0.4.0", "0.4.0 1.1.0", "0.4.0"),
        ("2.0.0", "1.1.0 2.0.0", "1.1.0"),
        ("0.3.1", "1.0.0", "none"),
    ] {
        let chosen = Version::negotiate(&parse(listed), &parse(supported));
        assert_eq!(chosen, Version::parse(expected), "{listed}");
    }
}

#[tokio::test]
async fn status_names_what_is_wrong_with_the_configuration() {
    let node = Node::new("/nonexistent".as_ref());
    node.script("good", "");
    node.script("mute", "VERSION) echo what;;");
    node.script(
        "busy",
        r#"STATUS) echo '{"code":50,"msg":"no daemon"}'; exit 1;;"#,
    );
    let cni = Cni::open(&Env::real(), node.options()).await.unwrap();
    let reason = async || {
        let error = cni.status().await.unwrap_err();
        assert!(matches!(error.kind, ErrorKind::NotReady(_)), "{error}");
        error.to_string()
    };
    assert!(reason().await.contains("no CNI configuration"));
    let ranged = json!({"type": "good", "capabilities": {"ipRanges": true}});
    let delegating = json!({"type": "good", "ipam": {"type": "gone"}});
    for (version, plugins, expected) in [
        ("1.1.0", vec![], "1 to 32 plugins"),
        ("1.1.0", vec![json!({})], "missing field `type`"),
        ("1.1.0", vec![json!({"type": "../good"})], "plugin type"),
        ("1.1.0", vec![delegating], "CNI plugin gone"),
        ("1.1.0", vec![json!({"type": "mute"})], "mute (VERSION)"),
        ("1.1.0", vec![json!({"type": "busy"})], "no daemon"),
        ("1.1.0", vec![ranged], "no pod range"),
        ("one", vec![json!({"type": "good"})], "must have the form"),
        ("0.2.0", vec![json!({"type": "good"})], "no common version"),
    ] {
        node.configure(version, &plugins);
        let reason = reason().await;
        assert!(reason.contains(expected), "{reason}");
    }
    let single = json!({"cniVersion": "1.0.0", "name": "first", "type": "busy"});
    fs::write(node.path("conf/05-first.conf"), single.to_string()).unwrap();
    cni.status().await.unwrap();
    fs::write(node.path("conf/01-torn.json"), "{").unwrap();
    assert!(reason().await.contains("01-torn.json"));
}

#[tokio::test]
async fn gc_lists_the_live_attachments_from_version_1_1() {
    let node = Node::new("/nonexistent".as_ref());
    let spy = node.script("spy", "");
    let cni = node.open().await;
    let live = [AttachKey::new("pods", "a", "eth0")].into();
    for version in ["1.0.0", "1.1.0"] {
        node.configure(version, std::slice::from_ref(&spy));
        cni.gc(&live).await.unwrap();
    }
    let calls = node.calls();
    assert_eq!(names(&calls), ["spy GC"]);
    let valid = json!([{"containerID": "a", "ifname": "eth0"}]);
    assert_eq!(calls[0].input["cni.dev/valid-attachments"], valid);
}

#[test]
fn del_runs_in_reverse_with_the_input_of_add_after_the_configuration_is_gone() {
    isolated(DEBIAN.as_ref(), async |node| {
        let (mut one, two) = (node.script("one", ""), node.script("two", ""));
        one["capabilities"] = json!({"portMappings": true, "ipRanges": false});
        node.configure("1.1.0", &[node.main_plugin("bridge"), one, two]);
        let host = Host::new();
        let request = host
            .request("a")
            .with_label("namespace", "shop")
            .with_host_port(HostPort::new(Protocol::Udp, 53, 5353));
        node.open().await.attach(&request).await.unwrap();
        luthier_fstree::remove(node.path("conf")).unwrap();
        let bare = CniOptions::new(node.path("state"));
        Cni::purge(&Env::real(), &bare).await.unwrap();

        let calls = node.calls();
        let order = "one ADD, two ADD, one CHECK, two CHECK, two DEL, one DEL";
        assert_eq!(names(&calls).join(", "), order);
        let (add, del) = (&calls[0], &calls[5]);
        assert_eq!((&add.input, &add.netns), (&del.input, &del.netns));
        assert!(del.args.ends_with(";K8S_POD_NAMESPACE=shop"));
        let port = json!({"hostPort": 53, "containerPort": 5353, "protocol": "udp", "hostIP": ""});
        assert_eq!(add.input["runtimeConfig"], json!({"portMappings": [port]}));
        let offered = sh(&format!("CNI_COMMAND=VERSION {DEBIAN}/bridge </dev/null"));
        let newest = if offered.contains(r#""1.1.0""#) {
            "1.1.0"
        } else {
            "1.0.0"
        };
        assert_eq!(add.input["cniVersion"], newest);
        assert_eq!(calls[1].input.get("runtimeConfig"), None);
    });
}

#[test]
fn chained_plugin_that_starts_to_fail_check_breaks_the_attachment() {
    isolated(DEBIAN.as_ref(), async |node| {
        let fail = r#"CHECK) echo '{"code":999,"msg":"rules are gone"}'; exit 1;;"#;
        let always = node.script("always", fail);
        let later = node.script("later", "");
        node.configure("1.0.0", &[node.main_plugin("bridge"), always, later]);
        let cni = node.open().await;
        let host = Host::new();
        let attachment = cni.attach(&host.request("a")).await.unwrap();
        cni.check(&attachment).await.unwrap();
        node.script("later", "CHECK) exit 2;;");
        let crash = cni.check(&attachment).await.unwrap_err();
        assert!(matches!(crash.kind, ErrorKind::Failed(_)), "{crash}");
        assert_eq!(cni.attach(&host.request("a")).await.unwrap(), attachment);
        node.script("later", fail);
        let error = cni.check(&attachment).await.unwrap_err();
        assert!(matches!(error.kind, ErrorKind::NotAttached(_)), "{error}");
    });
}

#[tokio::test]
async fn request_that_no_plugin_would_enforce_is_rejected() {
    use luthier_net::{AttachRequest, AttachTarget};
    let node = Node::new("/nonexistent".as_ref());
    node.configure("1.0.0", &[node.script("spy", "")]);
    let cni = node.open().await;
    let request = |sandbox| {
        let key = AttachKey::new("pods", sandbox, "eth0");
        AttachRequest::new(key, AttachTarget::Netns(node.path("bin")))
    };
    for request in [
        request("a").with_bandwidth(Bandwidth::new(None, Some(1000))),
        request("a").with_host_port(HostPort::new(Protocol::Tcp, 80, 80)),
        request("a").with_address("10.42.0.9".parse().unwrap()),
        request("a").with_label("pod", "a;IP=10.42.0.9"),
        request("../a"),
    ] {
        let error = cni.attach(&request).await.unwrap_err();
        assert!(matches!(error.kind, ErrorKind::Unsupported(_)), "{error}");
    }
    assert!(node.calls().is_empty());
}
