//! The node, and the pod at the far end of the tenant's streams.

use super::fixture::CORE;
use crate::{
    Outcome,
    availability::{client::Client, eventually, network::AGENT, servers::Servers},
};
use http::Method;
use luthier_lab::Image;
use serde_json::json;

/// The name of the pod and of its Service.
pub(super) const NAME: &str = "streams";
pub(super) const WEB_PORT: u16 = 8080;
pub(super) const ECHO_PORT: u16 = 8081;

/// Writes 8 MB in long lines, which is just too little for the log to be rotated.
const LOG: &str = "yes $(printf %015999d 0) | head -n 500; exec sleep 1000000";
/// Writes 1 MB a second, and discards its input.
const TALK: &str = "while sleep 1; do yes $(printf %0999d 0) | head -n 1000; done & cat >/dev/null";
/// Creates a large file, and the largest page whose links are rewritten.
const FILES: &str = "truncate -s 64M large.bin; yes '<a href=/a>' | head -c 8000000 >page.html";

/// Starts the agent, and returns once the pod responds through its Service.
pub(super) async fn start(servers: &mut Servers, admin: &Client, host: usize) -> Outcome {
    // Otherwise unread streams take gigabytes of the TCP memory that all namespaces share.
    let limit = || std::fs::write("/proc/sys/net/ipv4/tcp_wmem", "4096 16384 262144");
    servers.network.within(AGENT, limit)??;
    let archive = Image::busybox()?.archive("docker.io/library/busybox:1")?;
    servers.start_agent(host, &archive).await?;

    let echo = format!("exec nc -ll -p {ECHO_PORT} -e cat");
    let web = format!("cd /tmp; {FILES}; exec httpd -f -p {WEB_PORT}");
    let scripts = [
        ("log", LOG),
        ("talk", TALK),
        ("echo", echo.as_str()),
        ("web", web.as_str()),
    ];
    let containers = scripts.map(|(name, script)| {
        json!({
            "name": name, "image": "busybox:1", "imagePullPolicy": "Never", "stdin": true,
            "command": ["sh", "-c", script],
        })
    });
    // The servers have no agent, and so no route to a pod network.
    let pod =
        json!({"hostNetwork": true, "serviceAccountName": "tenant", "containers": containers});
    let service = json!({"selector": {"app": NAME}, "ports": [{"port": WEB_PORT}]});

    let mut connection = admin.connect(host).await?;
    for (plural, spec) in [("pods", pod), ("services", service)] {
        let object = json!({"metadata": {"name": NAME, "labels": {"app": NAME}}, "spec": spec});
        let path = format!("{CORE}/{plural}");
        connection
            .call(Method::POST, &path, object.to_string())
            .await?;
    }
    let page = format!("{CORE}/services/{NAME}:{WEB_PORT}/proxy/page.html");
    eventually(&admin.env, async || connection.get(&page).await.map(drop)).await
}
