//! The control planes that benchmarks compare: Luthier on Raft, and Kubernetes on etcd.
//!
//! Both sync their store to disk, authorize with Node and RBAC, admit with NodeRestriction, and run
//! each controller under its own account.

use crate::{
    Outcome,
    process::{cpu_time, megabytes, program},
    server::{Server, client, free_addresses, get},
};
use clap::ValueEnum;
use luthier::{
    env::Env,
    pki::{self, CertificateAuthority, CertificateTemplate, PkiDir},
};
use luthier_lab::find_program;
use std::{
    fmt, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;

/// Room for 32,768 nodes. The default of Luthier has room for 256.
const CLUSTER_CIDR: &str = "--cluster-cidr=10.128.0.0/9";
const SERVICE_CIDR: &str = "10.43.0.0/16";
/// 8 GiB, the most that etcd recommends, because it keeps five to ten minutes of history. Luthier
/// runs with its default.
const ETCD_QUOTA: &str = "--quota-backend-bytes=8589934592";

/// The flags of kube-controller-manager and kube-scheduler. Their default rate limits would set the
/// pace, and with leader election they exit when the machine is overloaded.
const COMPONENT_FLAGS: [&str; 4] = [
    "--kube-api-qps=5000",
    "--kube-api-burst=5000",
    "--leader-elect=false",
    "--secure-port=0",
];

/// An implementation of the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Product {
    Luthier,
    Kubernetes,
}

impl fmt::Display for Product {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Luthier => "luthier",
            Self::Kubernetes => "kubernetes",
        })
    }
}

/// The parts of a control plane that run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Parts {
    /// The API server and its store.
    Api,
    /// Also the controllers and the scheduler.
    All,
}

/// Returns Luthier, and Kubernetes if its programs are installed.
pub(crate) fn installed(parts: Parts) -> Vec<Product> {
    let programs = match parts {
        Parts::Api => &["kube-apiserver"][..],
        Parts::All => &[
            "kube-apiserver",
            "kube-controller-manager",
            "kube-scheduler",
        ],
    };
    let found = programs.iter().try_for_each(|name| find(name).map(drop));
    match found.and_then(|()| find_etcd()) {
        Ok(_) => vec![Product::Luthier, Product::Kubernetes],
        Err(why) => {
            eprintln!("SKIPPED the comparison: {why}");
            vec![Product::Luthier]
        }
    }
}

/// A running control plane on loopback. Dropping it kills its processes and removes its data.
pub(crate) struct System {
    pub(crate) product: Product,
    pub(crate) address: SocketAddr,
    pub(crate) authority: Arc<CertificateAuthority>,
    parts: Parts,
    servers: Vec<Server>,
    /// The CPU time of the processes that were killed.
    former_cpu: Duration,
    /// The largest resident set that any one process had until the last [`System::peak_memory`].
    record_megabytes: f64,
    dir: TempDir,
}

impl System {
    /// Starts the processes, and waits until the API server is ready.
    pub(crate) async fn start(env: &Env, product: Product, parts: Parts) -> Outcome<Self> {
        match product {
            Product::Luthier => Self::start_luthier(env, parts).await,
            Product::Kubernetes => Self::start_kubernetes(env, parts).await,
        }
    }

    /// Returns a kubeconfig with a new certificate for `user`.
    pub(crate) fn kubeconfig(&self, env: &Env, user: &CertificateTemplate) -> Outcome<String> {
        let user = self.authority.issue(env, user)?;
        let authority = self.authority.certificate_pem();
        Ok(pki::kubeconfig("bench", &self.url(), authority, &user))
    }

    pub(crate) fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    /// Returns the CPU time that all processes have used.
    pub(crate) fn cpu(&self) -> Outcome<Duration> {
        let each = self.servers.iter().map(|s| cpu_time(s.child.id(), false));
        Ok(self.former_cpu + each.sum::<Outcome<Duration>>()?)
    }

    /// Returns the sum of the resident sets in megabytes. Fails if a process has exited.
    pub(crate) fn memory(&mut self) -> Outcome<f64> {
        let statuses = self.statuses()?;
        statuses
            .iter()
            .map(|status| megabytes(status, "VmRSS"))
            .sum()
    }

    /// As [`System::memory`], or the record of one process if that is higher and was set since the
    /// last call. The highest result is thus the exact peak of Luthier, and at most that of
    /// Kubernetes, whose processes have their peaks at different times.
    pub(crate) fn peak_memory(&mut self) -> Outcome<f64> {
        let mut sum = 0.0;
        let mut record = self.record_megabytes;
        for status in self.statuses()? {
            sum += megabytes(&status, "VmRSS")?;
            record = record.max(megabytes(&status, "VmHWM")?);
        }

        let is_new = record > self.record_megabytes;
        self.record_megabytes = record;
        Ok(if is_new { record.max(sum) } else { sum })
    }

    /// Returns `/proc/PID/status` of each process. Fails if one has exited.
    fn statuses(&mut self) -> Outcome<Vec<String>> {
        let mut statuses = Vec::new();
        for server in &mut self.servers {
            let status = fs::read_to_string(format!("/proc/{}/status", server.child.id()))?;
            // A process that is exiting has no resident set.
            if !status.contains("VmRSS") {
                let status = server.child.wait()?;
                return Err(server.failure(&format!("ended with {status}")));
            }
            statuses.push(status);
        }
        Ok(statuses)
    }

    /// Kills Luthier with SIGKILL, and starts it on the same data without waiting for it.
    pub(crate) fn kill_and_restart(&mut self) -> Outcome {
        if self.product != Product::Luthier {
            return Err("only Luthier can be restarted".into());
        }

        self.former_cpu = self.cpu()?;
        self.record_megabytes = 0.0;
        self.servers.clear();
        let server = spawn_luthier(self.dir.path(), self.address, self.parts)?;
        self.servers.push(server);
        Ok(())
    }

    async fn start_luthier(env: &Env, parts: Parts) -> Outcome<Self> {
        let dir = tempfile::tempdir()?;
        let data = dir.path().join("data");
        let [address] = free_addresses()?;

        let mut server = spawn_luthier(dir.path(), address, parts)?;
        let is_ready = || async {
            let admin = client(&fs::read_to_string(data.join("kubeconfig"))?)?;
            get(&admin, "/readyz").await
        };
        server.until_ok(env, is_ready).await?;

        let keys = PkiDir::open(env.clone(), data.join("pki"))?;
        Ok(Self {
            product: Product::Luthier,
            address,
            authority: keys.authority().clone(),
            parts,
            servers: vec![server],
            former_cpu: Duration::ZERO,
            record_megabytes: 0.0,
            dir,
        })
    }

    async fn start_kubernetes(env: &Env, parts: Parts) -> Outcome<Self> {
        let [store, peers, address] = free_addresses()?;
        let mut system = Self {
            product: Product::Kubernetes,
            address,
            authority: Arc::new(CertificateAuthority::create(env, "kubernetes")?),
            parts,
            servers: Vec::new(),
            former_cpu: Duration::ZERO,
            record_megabytes: 0.0,
            dir: tempfile::tempdir()?,
        };

        system.start_etcd(env, store, peers).await?;
        system.start_apiserver(env, store).await?;
        if parts == Parts::All {
            let controller_flags = [
                "--use-service-account-credentials",
                "--service-account-private-key-file=server.pem",
                "--root-ca-file=ca.pem",
                "--allocate-node-cidrs",
                CLUSTER_CIDR,
                // It would otherwise create a directory in /usr/libexec.
                "--flex-volume-plugin-dir=plugins",
            ];
            system.start_component(env, "kube-controller-manager", &controller_flags)?;
            system.start_component(env, "kube-scheduler", &[])?;
        }
        Ok(system)
    }

    async fn start_etcd(&mut self, env: &Env, store: SocketAddr, peers: SocketAddr) -> Outcome {
        let flags = [
            "--data-dir=etcd",
            ETCD_QUOTA,
            &format!("--listen-client-urls=http://{store}"),
            &format!("--advertise-client-urls=http://{store}"),
            &format!("--listen-peer-urls=http://{peers}"),
        ];
        let mut etcd = spawn(self.dir.path(), &find_etcd()?, &flags)?;

        let config = kube::Config::new(format!("http://{store}").parse()?);
        let health = kube::Client::try_from(config)?;
        etcd.until_ok(env, || get(&health, "/health")).await?;
        self.servers.push(etcd);
        Ok(())
    }

    async fn start_apiserver(&mut self, env: &Env, store: SocketAddr) -> Outcome {
        let dir = self.dir.path();
        let serving = CertificateTemplate::server("kube-apiserver", ["127.0.0.1"]);
        let serving = self.authority.issue(env, &serving)?;
        serving.save(&dir.join("server.pem"))?;
        fs::write(dir.join("ca.pem"), self.authority.certificate_pem())?;

        let flags = [
            &format!("--etcd-servers=http://{store}"),
            &format!("--secure-port={}", self.address.port()),
            &format!("--service-cluster-ip-range={SERVICE_CIDR}"),
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            "--bind-address=127.0.0.1",
            "--client-ca-file=ca.pem",
            "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
            "--service-account-key-file=server.pem",
            "--service-account-signing-key-file=server.pem",
            "--tls-cert-file=server.pem",
            "--tls-private-key-file=server.pem",
            // Without these two it needs a default route, which the benchmarks' namespace lacks.
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
        ];
        let mut apiserver = spawn(dir, &find("kube-apiserver")?, &flags)?;

        let admin = client(&self.kubeconfig(env, &administrator())?)?;
        apiserver.until_ok(env, || get(&admin, "/readyz")).await?;
        self.servers.push(apiserver);
        Ok(())
    }

    fn start_component(&mut self, env: &Env, name: &str, flags: &[&str]) -> Outcome {
        let user = CertificateTemplate::client(format!("system:{name}"));
        let file = format!("{name}.kubeconfig");
        fs::write(self.dir.path().join(&file), self.kubeconfig(env, &user)?)?;

        let flags = [&["--kubeconfig", &file][..], &COMPONENT_FLAGS, flags].concat();
        let server = spawn(self.dir.path(), &find(name)?, &flags)?;
        self.servers.push(server);
        Ok(())
    }
}

/// Returns the template for a certificate that may do everything.
pub(crate) fn administrator() -> CertificateTemplate {
    CertificateTemplate::client("admin").with_group("system:masters")
}

fn spawn_luthier(dir: &Path, address: SocketAddr, parts: Parts) -> Outcome<Server> {
    let port = format!("--https-listen-port={}", address.port());
    let services = format!("--service-cidr={SERVICE_CIDR}");
    let mut flags = vec![
        "server",
        "--config=/dev/null",
        "--data-dir=data",
        "--bind-address=127.0.0.1",
        "--node-ip=127.0.0.1",
        "--disable-agent",
        &port,
        &services,
        CLUSTER_CIDR,
    ];
    if parts == Parts::Api {
        flags.extend(["--disable-scheduler", "--disable-controller-manager"]);
    }
    spawn(dir, &program()?, &flags)
}

/// Starts a program in `dir`. The kernel kills it when the calling thread ends, so that it does not
/// outlive a benchmark that is killed.
fn spawn(dir: &Path, program: &Path, flags: &[&str]) -> Outcome<Server> {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    let path = program.canonicalize();
    let path = path.map_err(|e| format!("{}: {e}", program.display()))?;

    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(path).args(flags);
    command.current_dir(dir).stdout(Stdio::null());
    let mut server = Server::start(&mut command, dir.join(format!("{name}.log")))?;
    server.name = name.into_owned();
    Ok(server)
}

fn find(name: &str) -> Outcome<PathBuf> {
    find_program(name)
        .ok_or_else(|| format!("{name} is not in $LUTHIER_TOOLS or on the PATH").into())
}

fn find_etcd() -> Outcome<PathBuf> {
    find("etcd-3.5").or_else(|_| find("etcd"))
}
