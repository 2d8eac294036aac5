//! Checks against a server on loopback.

use super::*;
use luthier_env::Env;
use luthier_runtime::{ContainerId, ContainerRuntime, SandboxConfig, Simulated};
use std::time::Duration;
use tokio::{io::AsyncWriteExt, net::TcpListener};

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn http_status_decides_a_probe_but_not_a_hook() {
    let env = Env::real();
    let runtime = Simulated::new(env.clone());
    let sandbox = runtime
        .create_sandbox(&SandboxConfig::new("p", 0u32))
        .await
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let origin = Origin::new(&env, &runtime, sandbox, address.ip()).with_sockets(true);
    let id = ContainerId("c".into());
    let check = Check::http(address.port(), "/").with_header("Authorization", "hunter2");
    assert!(!format!("{check:?}").contains("hunter2"));

    let respond = async |status: u16| {
        let (mut stream, _) = listener.accept().await.unwrap();
        let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 5\r\n\r\nFound");
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    };
    for (status, expected) in [
        (200, Outcome::Success),
        (
            302,
            Outcome::Warning("Probe terminated redirects, Response body: Found".into()),
        ),
        (
            500,
            Outcome::Failure("HTTP probe failed with statuscode: 500".into()),
        ),
    ] {
        let probe = check.run(&runtime, &id, Some(&origin), PATIENCE);
        assert_eq!(
            futures::future::join(probe, respond(status)).await.0,
            expected
        );
        let hook = check.run_as_hook(&runtime, &id, Some(&origin), PATIENCE);
        assert_eq!(
            futures::future::join(hook, respond(status)).await.0,
            Outcome::Success
        );
    }
    assert_eq!(
        check.run(&runtime, &id, None, PATIENCE).await,
        Outcome::Skipped
    );
}
