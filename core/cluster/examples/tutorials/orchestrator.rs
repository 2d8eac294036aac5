use luthier::fleet::testing::{Sim, SimulatedMachines};
use luthier::fleet::*;
use std::{collections::BTreeMap, sync::Mutex};

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Vm {
    cores: i64,
}

impl Spec for Vm {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        // Thousandths of a core, and bytes of memory.
        pod.with_requests(Resources::new(self.cores * 1_000, 1 << 30))
    }
}

/// A table in place of a real hypervisor.
struct Hypervisor {
    host: &'static str,
    runs: Mutex<BTreeMap<String, State>>,
}

#[async_trait]
impl Driver<Vm> for Hypervisor {
    async fn start(&self, id: &str, vm: &Vm) -> Result<(), DriverError> {
        self.runs.lock().unwrap().entry(id.to_owned()).or_insert_with(|| {
            println!("  {} starts {id} with {} cores", self.host, vm.cores);
            State::Running(vec![])
        });
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        if self.runs.lock().unwrap().remove(id).is_some() {
            println!("  {} stops {id}", self.host);
        }
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        Ok(self.runs.lock().unwrap().clone())
    }
}

const ADDRESS: &str = "10.0.0.1:7000";

fn start_agent(machine: &Machine, host: &'static str, token: String) {
    let driver = Hypervisor { host, runs: Mutex::default() };
    let agent = Agent::new(machine, host, Resources::new(4_000, 8 << 30), driver);
    let task = async move { agent.run(ADDRESS, &token).await.unwrap() };
    machine.env().spawn("agent", task).detach();
}

fn main() -> Result<()> {
    testing::run(1, scenario)
}

async fn scenario(sim: Sim) -> Result<()> {
    let machines = SimulatedMachines::new(&sim);
    let server = Server::builder::<Vm>(&machines.boot("server"), ADDRESS).start().await?;
    for host in ["host-a", "host-b"] {
        start_agent(&machines.boot(host), host, server.token(Role::Agent));
    }
    let token = server.token(Role::Client);
    let client = Client::new(&machines.boot("laptop"), ADDRESS, &token)?;

    let is_running = |vm: &Work<Vm>| matches!(vm.state, State::Running(_));
    client.create("db", &Vm { cores: 3 }).await?;
    let first_host = client.until("db", is_running).await?.agent.unwrap();
    println!("db runs on {first_host}");

    client.create("huge", &Vm { cores: 16 }).await?;
    let huge = client.until("huge", |vm| !vm.message.is_empty()).await?;
    println!("huge is {:?}: {}", huge.state, huge.message);

    sim.network.isolate(&first_host);
    let cut_off_at = sim.env.now();
    let db = client.until("db", |vm| vm.runs == 2 && is_running(vm)).await?;
    let seconds = (sim.env.now() - cut_off_at).as_secs();
    println!("db moved after {seconds} s, and may still run on {:?}", db.unconfirmed);

    sim.network.rejoin(&first_host);
    let db = client.until("db", |vm| vm.unconfirmed.is_empty()).await?;
    println!("db runs only on {}", db.agent.unwrap());

    let rebooted = machines.boot("server");
    drop(server);
    let _server = Server::builder::<Vm>(&rebooted, ADDRESS).start().await?;
    client.create("web", &Vm { cores: 2 }).await?;
    client.until("web", is_running).await?;
    for vm in client.list().await? {
        println!("{}: agent {:?}, runs {}", vm.name, vm.agent, vm.runs);
    }

    Ok(())
}
