//! A plugin in memory behind the CNI protocol.

use crate::{Invocation, runtime_config, serve};
use luthier_env::Env;
use luthier_net::{
    AttachKey, AttachRequest, AttachTarget, Attachment, Bandwidth, HostPort, MemoryIpam,
    NetworkPlugin, Protocol, Simulated, Wrapped,
};
use serde_json::{Value, json};
use std::sync::Arc;

/// Takes any target for a simulated sandbox.
#[derive(Debug)]
struct AnyTarget(Simulated);

#[async_trait::async_trait]
impl luthier_net::NetworkWrapper for AnyTarget {
    fn inner(&self) -> &dyn NetworkPlugin {
        &self.0
    }

    async fn attach(&self, request: &AttachRequest) -> luthier_net::Result<Attachment> {
        let mut request = request.clone();
        request.place = AttachTarget::Simulated(request.key.sandbox.clone());
        self.0.attach(&request).await
    }
}

struct Program(Arc<dyn NetworkPlugin>, tempfile::TempDir);

impl Program {
    fn new() -> Self {
        let addresses = MemoryIpam::new(["10.42.0.0/24".parse().unwrap()]);
        let plugin = Arc::new(Wrapped(AnyTarget(Simulated::new(Arc::new(addresses)))));
        Self(plugin, tempfile::tempdir().unwrap())
    }

    /// Returns the output, or the error code.
    async fn call(&self, command: &str, container: &str, fields: Value) -> Result<Value, u64> {
        let mut config = json!({"cniVersion": "1.1.0", "name": "pods", "dataDir": self.1.path()});
        for (name, value) in fields.as_object().unwrap() {
            config[name] = value.clone();
        }
        let invocation = Invocation::new(command, config.to_string())
            .with_variable("CNI_CONTAINERID", container)
            .with_variable("CNI_NETNS", "/run/netns/pod")
            .with_variable("CNI_IFNAME", "eth0");
        let response = serve(&Env::real(), &invocation, async |_| Ok(self.0.clone())).await;
        let output: Value = serde_json::from_str(&response.output).unwrap_or_default();
        if response.success {
            Ok(output)
        } else {
            Err(output["code"].as_u64().unwrap())
        }
    }
}

#[tokio::test]
async fn check_succeeds_from_add_until_del_or_gc() {
    let program = Program::new();
    let call = async |command, container| program.call(command, container, json!({})).await;
    for container in ["a", "b", "c"] {
        call("ADD", container).await.unwrap();
    }
    for _ in 0..2 {
        assert_eq!(call("DEL", "a").await, Ok(Value::Null));
    }
    let valid = json!({"cni.dev/valid-attachments": [{"containerID": "c", "ifname": "eth0"}]});
    program.call("GC", "", valid).await.unwrap();
    assert_eq!(call("CHECK", "a").await, Err(3));
    assert_eq!(call("CHECK", "b").await, Err(3));
    assert_eq!(call("CHECK", "c").await, Ok(Value::Null));
}

#[tokio::test]
async fn add_appends_to_the_previous_result_in_the_requested_version() {
    let earlier = json!({"interfaces": [{"name": "net1", "pciID": "0000:00:01.0"}]});
    let fields = json!({"cniVersion": "0.4.0", "prevResult": earlier});
    let result = Program::new().call("ADD", "a", fields).await.unwrap();
    assert_eq!(result["cniVersion"], "0.4.0");
    assert_eq!(result["interfaces"][0], earlier["interfaces"][0]);
    let ip = &result["ips"][0];
    assert_eq!(ip["address"], "10.42.0.2/24");
    assert_eq!(ip["version"], "4");
    let interface = &result["interfaces"][ip["interface"].as_u64().unwrap() as usize];
    assert_eq!(interface["sandbox"], "/run/netns/pod");
}

#[tokio::test]
async fn malformed_invocations_get_the_codes_of_the_specification() {
    let program = Program::new();
    let part = json!({"ipRanges": [[{"subnet": "10.42.0.0/24", "rangeStart": "10.42.0.9"}]]});
    for (command, container, fields, code) in [
        ("ADD", "a", json!({"cniVersion": "0.2.0"}), 1),
        ("CHECK", "a", json!({"cniVersion": "0.3.1"}), 1),
        ("STATUS", "", json!({"cniVersion": "1.0.0"}), 1),
        ("ADD", "a", json!({"runtimeConfig": part}), 2),
        ("", "a", json!({}), 4),
        ("PING", "a", json!({}), 4),
        ("ADD", "", json!({}), 4),
        ("DEL", "../a", json!({}), 4),
        ("ADD", "a", json!({"name": "../pods"}), 7),
        ("ADD", "a", json!({"subnets": ["ten"]}), 7),
        ("GC", "", json!({}), 7),
    ] {
        let result = program.call(command, container, fields.clone()).await;
        assert_eq!(result, Err(code), "{command} {container} {fields}");
    }
}

#[test]
fn request_survives_the_way_from_one_end_to_the_other() {
    let key = AttachKey::new("pods", "a", "eth0");
    let mut received = AttachRequest::new(key, AttachTarget::Netns("/run/netns/a".into()));
    let port = HostPort::new(Protocol::Sctp, 1, 2).with_address("fd00::1".parse().unwrap());
    let sent = received
        .clone()
        .with_address("10.42.0.9".parse().unwrap())
        .with_host_port(port)
        .with_bandwidth(Bandwidth::new(Some(1000), None))
        .with_label("uid", "7");
    let json = json!(runtime_config::RuntimeConfig::new(&sent, &[]).unwrap());
    let config: runtime_config::RuntimeConfig = serde_json::from_value(json).unwrap();
    config.apply(&mut received).unwrap();
    let args = runtime_config::format_args(&sent).unwrap();
    runtime_config::apply_args(&args, &mut received).unwrap();
    assert_eq!(received, sent.with_label("K8S_POD_INFRA_CONTAINER_ID", "a"));
}
