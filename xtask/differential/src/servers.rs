//! The two servers, in a network namespace that has only loopback, so that generated webhooks and
//! APIServices reach nothing outside.

use crate::{json::text, webhook::Webhook};
use kube::{Client, Config, client::Body};
use luthier_env::Env;
use luthier_lab::{Daemon, Outcome, find_program, isolate, output};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{cell::Cell, fs, path::Path, process::Command, time::Duration};
use tokio::runtime::{Builder, Runtime};

/// The minor version of Kubernetes that Luthier implements.
const MINOR: u64 = 36;
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REFERENCE_FLAGS: &str = "--etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1
    --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir=certs
    --token-auth-file=tokens.csv --authorization-mode=Node,RBAC --allow-privileged
    --enable-admission-plugins=NodeRestriction --service-cluster-ip-range=10.96.0.0/12
    --service-account-issuer=https://kubernetes.default.svc.cluster.local
    --service-account-key-file=key.pem --service-account-signing-key-file=key.pem
    --enable-priority-and-fairness=false --watch-cache=false --feature-gates=ContainerStopSignals=true";
/// The features of the API that are off by default in 1.34, and on in 1.36.
const GATES: &str = "ClearingNominatedNodeNameAfterBinding ContainerRestartRules
    DeploymentReplicaSetTerminatingReplicas DRAConsumableCapacity DRADeviceBindingConditions
    DRADeviceTaints DRAExtendedResource DRAPartitionableDevices EnvFiles HostnameOverride
    HPAConfigurableTolerance ImageVolume MutableCSINodeAllocatableCount MutatingAdmissionPolicy
    NominatedNodeNameForExpectation PodTopologyLabelsAdmission RelaxedServiceNameValidation
    ResourceHealthStatus StrictIPCIDRValidation";
pub(crate) const POLICIES: &str = "admissionregistration.k8s.io/v1";
/// The version in which mutating policies are served before 1.36.
pub(crate) const BETA_POLICIES: &str = "admissionregistration.k8s.io/v1beta1";
pub(crate) const JSON: &str = "application/json";

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Request {
    pub(crate) method: String,
    pub(crate) path: String,
    /// The type of the body or, in a GET, of the response.
    pub(crate) media: String,
    pub(crate) body: Value,
    /// The user that the administrator impersonates.
    #[serde(skip)]
    pub(crate) user: Option<String>,
}

impl Request {
    pub(crate) fn new(method: &str, path: &str, body: Value) -> Self {
        let media = if method == "PATCH" {
            "application/merge-patch+json"
        } else {
            JSON
        };
        Self {
            method: method.into(),
            path: path.into(),
            media: media.into(),
            body,
            user: None,
        }
    }

    pub(crate) fn get(path: &str) -> Self {
        Self::new("GET", path, Value::Null)
    }
}

#[derive(Clone, Default)]
pub(crate) struct Response {
    /// 0 if the connection failed.
    pub(crate) code: u16,
    pub(crate) warning: Option<String>,
    pub(crate) body: Value,
    /// The calls to webhooks that the request caused.
    pub(crate) calls: Value,
}

impl Response {
    pub(crate) fn require_success(&self) -> Outcome {
        if self.is_success() {
            return Ok(());
        }
        Err(format!("cannot prepare a server: {} {}", self.code, self.message()).into())
    }

    pub(crate) fn is_success(&self) -> bool {
        (200..300).contains(&self.code)
    }

    pub(crate) fn message(&self) -> &str {
        text(self.body.get("message").unwrap_or(&self.body))
    }
}

/// The running servers. In every pair, kube-apiserver comes first.
pub(crate) struct Servers {
    /// The minor version of kube-apiserver.
    pub(crate) minor: u64,
    clients: [Client; 2],
    webhooks: [Webhook; 2],
    names: Cell<u64>,
    env: Env,
    runtime: Runtime,
    _daemons: [Daemon; 3],
    _directory: tempfile::TempDir,
}

impl Servers {
    pub(crate) fn start(program: &Path, reference: Option<&Path>) -> Outcome<Self> {
        let find = |name| find_program(name).ok_or(format!("{name} is not installed"));
        let resolve = |path: &Path| {
            path.canonicalize()
                .map_err(|e| format!("{}: {e}", path.display()))
        };
        let program = resolve(program)?;
        let reference = reference.map_or_else(|| find("kube-apiserver"), resolve)?;
        isolate()?;
        let directory = tempfile::tempdir()?;
        let at = directory.path();
        let start = |program: &Path, flags: &str, log: &str, ready: &str| {
            let mut command = Command::new("setpriv");
            command
                .args(["--pdeathsig", "KILL"])
                .arg(program)
                .args(flags.split_whitespace());
            // One request is in flight at a time, so further threads of Go would only spin.
            command
                .current_dir(at)
                .envs([("GOGC", "400"), ("GOMAXPROCS", "1")]);
            Daemon::start(command, &at.join(log), ready)
        };
        let ours = start(&program, "127.0.0.1:7443", "luthier.log", "token: ")?;
        let log = ours.log();
        let token = log
            .lines()
            .find_map(|line| line.strip_prefix("token: "))
            .unwrap_or_default();
        fs::write(
            at.join("tokens.csv"),
            format!("{token},system:admin,,system:masters\n"),
        )?;
        let key =
            output(Command::new("openssl").args(["ecparam", "-genkey", "-name", "prime256v1"]))?;
        fs::write(at.join("key.pem"), key)?;
        let etcd = start(
            &find("etcd-3.5")?,
            "--unsafe-no-fsync",
            "etcd.log",
            "serving client traffic",
        )?;

        let version = output(Command::new(&reference).arg("--version"))?;
        let minor = version
            .split('.')
            .nth(1)
            .and_then(|minor| minor.parse().ok());
        // A build from source without a tag has the version 0.0.0.
        let minor = minor.filter(|minor| *minor > 0).unwrap_or(MINOR);
        let mut flags = REFERENCE_FLAGS.to_owned();
        if minor < MINOR {
            flags += &format!(" --runtime-config={BETA_POLICIES}=true");
            flags.extend(
                GATES
                    .split_whitespace()
                    .map(|gate| format!(" --feature-gates={gate}=true")),
            );
        }
        let theirs = start(&reference, &flags, "reference.log", "Serving securely")?;

        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (clients, env) = {
            let _guard = runtime.enter();
            ([client(6443, token)?, client(7443, token)?], Env::real())
        };
        let servers = Self {
            minor,
            clients,
            webhooks: [
                runtime.block_on(Webhook::start(&env))?,
                runtime.block_on(Webhook::start(&env))?,
            ],
            names: Cell::new(0),
            env,
            runtime,
            _daemons: [ours, theirs, etcd],
            _directory: directory,
        };
        servers.wait_for(&Request::get("/readyz"), &Response::is_success)?;
        Ok(servers)
    }

    /// Returns a name that no object has had.
    pub(crate) fn unused_name(&self) -> String {
        format!("n{:07}", self.names.replace(self.names.get() + 1))
    }

    /// Sends one request to each server.
    pub(crate) fn exchange(&self, [theirs, ours]: [&Request; 2]) -> [Response; 2] {
        let both = async { tokio::join!(self.send(0, theirs), self.send(1, ours)) };
        self.runtime.block_on(both).into()
    }

    /// Creates an object on each server that lacks it.
    pub(crate) fn ensure(&self, path: &str, object: Value) -> Outcome {
        for response in self.exchange([&Request::new("POST", path, object); 2]) {
            if !matches!(response.code, 201 | 409) {
                return Err(format!("POST {path}: {}", response.message()).into());
            }
        }
        Ok(())
    }

    /// Makes each server call its recording webhook in both phases of admission.
    pub(crate) fn register_webhooks(&self) -> Outcome {
        for phase in ["mutating", "validating"] {
            let path = format!("/apis/{POLICIES}/{phase}webhookconfigurations");
            let requests = self
                .webhooks
                .each_ref()
                .map(|own| Request::new("POST", &path, own.configuration(phase)));
            for response in self.exchange(requests.each_ref()) {
                response.require_success()?;
            }
        }
        Ok(())
    }

    /// Returns the OpenAPI 2 document of kube-apiserver.
    pub(crate) fn openapi(&self) -> Value {
        self.runtime
            .block_on(self.send(0, &Request::get("/openapi/v2")))
            .body
    }

    /// Repeats a request until the responses of both servers are ready.
    pub(crate) fn wait_for(
        &self,
        request: &Request,
        is_ready: &dyn Fn(&Response) -> bool,
    ) -> Outcome {
        let mut last = String::new();
        for _ in 0..TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
            let mut responses = self
                .exchange([request; 2])
                .into_iter()
                .zip(["kube-apiserver", "Luthier"]);
            let Some((response, server)) = responses.find(|(response, _)| !is_ready(response))
            else {
                return Ok(());
            };
            last = format!("{server} responds {} {}", response.code, response.message());
            self.runtime
                .block_on(async { self.env.sleep(POLL_INTERVAL).await });
        }
        Err(format!(
            "{} {}: after {TIMEOUT:?}, {last}",
            request.method, request.path
        )
        .into())
    }

    async fn send(&self, side: usize, request: &Request) -> Response {
        let is_beta =
            side == 0 && self.minor < MINOR && request.path.contains("/mutatingadmissionpolic");
        let translate = |text: &str, from, to| {
            if is_beta {
                text.replace(from, to)
            } else {
                text.to_owned()
            }
        };
        let body = if request.body.is_null() {
            String::new()
        } else {
            request.body.to_string()
        };
        let header = if request.method == "GET" {
            "accept"
        } else {
            "content-type"
        };
        let mut message = http::Request::builder();
        if let Some(user) = &request.user {
            message = message.header("impersonate-user", user);
            if user.starts_with("system:node:") {
                message = message.header("impersonate-group", "system:nodes");
            }
        }
        let message = message
            .method(&*request.method)
            .uri(translate(&request.path, POLICIES, BETA_POLICIES))
            .header("user-agent", "differential")
            .header(header, &request.media)
            .body(Body::from(
                translate(&body, POLICIES, BETA_POLICIES).into_bytes(),
            ));
        let response = async {
            let (head, body) = self.clients[side].send(message?).await?.into_parts();
            let body = translate(
                &String::from_utf8_lossy(&body.collect_bytes().await?),
                BETA_POLICIES,
                POLICIES,
            );
            let warning = head
                .headers
                .get("warning")
                .map(|value| String::from_utf8_lossy(value.as_bytes()).into());
            Outcome::Ok(Response {
                code: head.status.as_u16(),
                warning,
                body: body.parse().unwrap_or(Value::String(body)),
                calls: self.webhooks[side].take_calls(),
            })
        };
        response.await.unwrap_or_else(|error| Response {
            body: error.to_string().into(),
            calls: self.webhooks[side].take_calls(),
            ..Response::default()
        })
    }
}

fn client(port: u16, token: &str) -> Outcome<Client> {
    let mut config = Config::new(format!("https://127.0.0.1:{port}").parse()?);
    // Both servers sign their own certificates.
    config.accept_invalid_certs = true;
    config.default_retry = false;
    config.read_timeout = Some(TIMEOUT);
    config.auth_info.token = Some(token.to_owned().into());
    Ok(Client::try_from(config)?)
}
