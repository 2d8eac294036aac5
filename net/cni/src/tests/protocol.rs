//! The calls that plugins receive, and the configurations that are rejected.

use super::node::{Node, names};
use crate::{Cni, CniOptions, version::Version};
use luthier_env::Env;
use luthier_lab::wait;
use luthier_net::{AttachKey, Bandwidth, ErrorKind, HostPort, NetworkPlugin, Protocol};
use serde_json::json;
use std::{fs, time::Duration};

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

#[tokio::test]
async fn purge_stops_after_one_batch_if_del_hangs_and_can_be_repeated() {
    const TIMEOUT: Duration = Duration::from_secs(120);
    const BATCH_PODS: usize = 8;
    let node = Node::new("/nonexistent".as_ref());
    node.configure("1.0.0", &[node.script("odd", "DEL) sleep 600;;")]);
    let options = node.options().with_timeout(TIMEOUT);
    drop(node.open_with(options).await);
    for pod in 0..10 {
        fs::write(node.path(&format!("state/pods:p{pod}:eth0.json")), "").unwrap();
    }
    let env = Env::real();
    let state_only = CniOptions::new(node.path("state"));
    let time_out = async {
        let hangs = async || {
            let log = fs::read_to_string(node.path("calls")).unwrap_or_default();
            log.matches("odd\tDEL\t").count() >= BATCH_PODS
        };
        let interval = Duration::from_millis(10);
        let sleep = |duration| env.sleep(duration);
        wait::until("a batch hangs", TIMEOUT, interval, sleep, hangs).await;
        tokio::time::pause();
        tokio::time::advance(TIMEOUT).await;
        tokio::time::resume();
    };
    let (purged, ()) = futures::future::join(Cni::purge(&env, &state_only), time_out).await;
    let error = purged.unwrap_err();
    assert!(
        error.to_string().contains("no result after 120s"),
        "{error}"
    );
    assert!(node.calls().len() <= BATCH_PODS);
    node.script("odd", "");
    Cni::purge(&env, &node.options().with_timeout(TIMEOUT))
        .await
        .unwrap();
    assert_eq!(names(&node.calls()), ["odd DEL"; 10]);
}
