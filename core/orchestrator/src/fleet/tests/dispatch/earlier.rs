//! An agent and a client against a model of the release that had no sessions, batches or waits.

use super::*;
use crate::fleet::{
    machine::Socket,
    protocol::{HEARTBEAT_INTERVAL, MAX_REQUEST_BYTES, receive, send},
};
use luthier_pki::{CertificateAuthority, CertificateTemplate, ServerIdentity};
use tokio_rustls::TlsAcceptor;

/// A server that has the works `w0` to `w2`.
struct Earlier {
    env: Env,
    tls: TlsAcceptor,
    /// The last reported state of each run.
    states: Mutex<BTreeMap<String, State>>,
    rejected: Mutex<Vec<String>>,
}

impl Earlier {
    /// Takes the keys and the address of the stopped server `s1`.
    async fn start(site: &Site) -> Arc<Self> {
        let machine = site.machine("s1");
        let env = machine.env();
        let keys = site.stored("s1/server")["secrets"].take();
        let [certificate, key] = ["certificate", "key"].map(|name| keys[name].as_str().unwrap());
        let ca = CertificateAuthority::from_pem(certificate, key).unwrap();
        let name = luthier_membership::server_name().to_str().into_owned();
        let issued = ca
            .issue(env, &CertificateTemplate::server("server", [name]))
            .unwrap();
        let identity = ServerIdentity::new(&issued).unwrap();
        let server = Arc::new(Self {
            env: env.clone(),
            tls: luthier_pki::server_config(env, &identity, certificate)
                .unwrap()
                .into(),
            states: Mutex::default(),
            rejected: Mutex::default(),
        });

        let sockets = machine.platform.listen(FIRST.parse().unwrap()).await;
        let mut sockets = sockets.unwrap();
        let own = server.clone();
        let accept = async move {
            while let Some(Ok((socket, _))) = sockets.next().await {
                own.env
                    .spawn("connection", own.clone().converse(socket))
                    .detach();
            }
        };
        env.spawn("earlier server", accept).detach();
        server
    }

    async fn converse(self: Arc<Self>, socket: Socket) -> std::io::Result<()> {
        let mut stream = self.tls.accept(socket).await?;
        receive(&mut stream, MAX_REQUEST_BYTES).await?;
        let mut result = Ok(Value::Null);
        loop {
            send(&mut stream, &json!({"servers": [], "result": result})).await?;
            let request = receive(&mut stream, MAX_REQUEST_BYTES).await?;
            let mut request: BTreeMap<String, Value> = serde_json::from_slice(&request)?;
            let (kind, fields) = request.pop_first().unwrap();
            let unknown = format!(
                "unknown variant `{kind}`, expected one of `Create`, `Get`, `List`, `Delete`, `Agents`, \
                 `RemoveAgent`, `Leader`, `JoinServer`, `JoinAgent`, `Heartbeat`, `Report`"
            );
            result = self.handle(kind, fields).await.ok_or(("Invalid", unknown));
        }
    }

    async fn handle(&self, kind: String, fields: Value) -> Option<Value> {
        Some(match kind.as_str() {
            "Heartbeat" if fields["known"] == json!([1]) => {
                self.env.sleep(HEARTBEAT_INTERVAL).await;
                Value::Null
            }
            "Heartbeat" => {
                json!({"digest": [1], "runs": {"w0-1-1": true, "w1-1-1": true, "w2-1-1": true}})
            }
            "Report" => {
                assert!(fields["sequence"].is_u64() && fields["process"].is_object());
                let state = State::deserialize(&fields["observation"]["Listed"]).unwrap();
                lock(&self.states).insert(fields["run"].as_str()?.to_owned(), state.clone());
                match state {
                    State::Pending => json!({"Start": job("web")}),
                    _ => json!("Keep"),
                }
            }
            "Get" => {
                let name = fields["name"].as_str()?;
                let state = lock(&self.states).get(&format!("{name}-1-1")).cloned();
                json!({
                    "name": name, "uid": 1, "spec": job("web"), "state": state.unwrap_or_default(),
                    "agent": "a", "message": "", "runs": 1, "unconfirmed": [], "is_deleting": false
                })
            }
            _ => {
                lock(&self.rejected).push(kind);
                return None;
            }
        })
    }
}

#[test]
fn earlier_server_gets_single_reports_and_resyncs_and_is_polled() {
    on_site(async |site| {
        let server = site.found().await;
        let (_, client) = Counting::default().serve(&site, &server, 0).await;
        server.stop().await;
        let earlier = Earlier::start(&site).await;

        for name in ["w0", "w1", "w2"] {
            client.until(name, is_running).await.unwrap();
        }
        assert!(lock(&earlier.rejected).iter().any(|kind| kind == "Reports"));

        lock(&earlier.states).clear();
        site.sleep(6 * MINUTE).await;
        assert_eq!(lock(&earlier.states).len(), 3);
    });
}

#[test]
fn call_that_an_earlier_server_lacks_asks_for_an_upgrade() {
    on_site(async |site| {
        let server = site.found().await;
        let (_, client) = Counting::default().serve(&site, &server, 0).await;
        server.stop().await;
        Earlier::start(&site).await;
        let work = client.until("w0", is_running).await.unwrap();

        let deleted = client.delete_unchanged(&work).await;
        let watched = client.watch().ready().await;

        assert_fails(deleted, ErrorKind::Invalid, "upgrade all servers");
        assert_fails(watched, ErrorKind::Invalid, "upgrade all servers");
    });
}
