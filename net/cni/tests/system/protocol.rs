//! The calls that chained plugins receive.

use super::{
    lab::{DEBIAN, Host, isolated, sh},
    node::names,
};
use luthier_env::Env;
use luthier_net::{ErrorKind, HostPort, NetworkPlugin, Protocol};
use luthier_net_cni::{Cni, CniOptions};
use serde_json::json;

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
