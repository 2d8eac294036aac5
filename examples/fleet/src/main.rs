//! An orchestrator of containers without Kubernetes. Its tests also run `run` in the simulator.

use luthier_containers::credentials::Credentials;
use luthier_net::{NetworkPlugin, NodeRanges};
use luthier_net_linux::{NodeId, PodNetwork, PodNetworkOptions};
use luthier_orchestrator::fleet::*;
use luthier_runtime::{ContainerConfig, ProcessOptions};
use luthier_sched::{PodInfo, Resources};

type Outcome<T = ()> = Result<T, DriverError>;
const USAGE: &str = "usage: DIR server IP:PORT [SERVERS TOKEN] | \
    DIR agent SERVERS TOKEN NAME CIDR | DIR create SERVERS TOKEN NAME IMAGE";

#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Job(String);

impl Spec for Job {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_requests(Resources::new(500, 64 << 20))
    }
}

impl ContainerSpec for Job {
    fn container(&self) -> ContainerConfig {
        ContainerConfig::new("main", &self.0)
    }
}

pub(crate) async fn run<D, P>(host: &Machine, args: &[&str], driver: D, print: P) -> Outcome
where
    D: Future<Output = Outcome<Containers>>,
    P: Fn(String),
{
    let server = |address| Server::builder::<Job>(host, address);
    let server = match *args {
        ["server", own] => server(own).start().await?,
        ["server", own, servers, token] => server(own).with_join(servers, token).start().await?,
        ["agent", servers, token, name, _] => {
            let capacity = Resources::new(4_000, 8 << 30);
            let agent = Agent::<Job>::new(host, name, capacity, driver.await?);
            match agent.run(servers, token).await? {}
        }
        ["create", servers, token, name, image] => {
            let client = Client::new(host, servers, token)?;
            return Ok(client.create(name, &Job(image.into())).await?);
        }
        _ => return Err(USAGE.into()),
    };
    let tokens = [Role::Server, Role::Agent, Role::Client].map(|role| server.token(role));
    print(format!("tokens: {}", tokens.join(" ")));
    Err(server.stopped().await.into())
}

async fn containers(host: &Machine, dir: &str, args: &[&str]) -> Outcome<Containers> {
    let process = ProcessOptions::new(format!("{dir}/run-{}", args[3])).with_pod_network(true);
    let options = luthier_runtime_oci::Options::new(format!("{dir}/images"), process);
    let options = options.with_registries(Default::default());
    let runtime = luthier_runtime_oci::open(host.env().clone(), options).await?;

    let options = PodNetworkOptions::new(NodeId::new(1), format!("{dir}/network"));
    let network = PodNetwork::open(host.env(), options).await?;
    let ranges = NodeRanges::new(vec![args[4].parse()?]);
    network.configure(&ranges).await?;

    // `docker --config DIR/docker login` writes this file.
    let logins =
        Credentials::new(host.env()).with_docker_config([format!("{dir}/docker/config.json")]);
    Ok(Containers::new(runtime)
        .with_network(network)
        .with_credentials(logins)
        .with_logs(host.env(), LogSettings::new(format!("{dir}/logs"))))
}

fn main() -> Outcome {
    luthier_runtime_oci::run_if_asked();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let (dir, args) = args.split_first().ok_or(USAGE)?;

    tokio::runtime::Runtime::new()?.block_on(async {
        let host = Machine::real(&luthier_env::Env::real(), dir);
        let driver = containers(&host, dir, args);
        run(&host, args, driver, |line| println!("{line}")).await
    })
}
