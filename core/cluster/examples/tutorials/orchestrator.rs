use luthier::fleet::*;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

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
#[derive(Clone)]
struct Hypervisor {
    host: &'static str,
    runs: Arc<Mutex<BTreeMap<String, State>>>,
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

fn start_agent(machine: &Machine, driver: &Hypervisor, server: &Server) -> Task<()> {
    let agent = Agent::new(machine, driver.host, Resources::new(4_000, 8 << 30), driver.clone());
    let address = server.address();
    let token = server.token(Role::Agent);
    machine.env().spawn("agent", async move { agent.run(&address, &token).await.unwrap(); })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let state = tempfile::tempdir()?;
    let machine = |name: &str| Machine::real(&Env::real(), state.path().join(name));

    let server = Server::builder::<Vm>(&machine("server"), "127.0.0.1:0").start().await?;
    let host_a = Hypervisor { host: "host-a", runs: Arc::default() };
    let agent_a = start_agent(&machine("host-a"), &host_a, &server);
    let address = server.address();
    let client = Client::new(&machine("laptop"), &address, &server.token(Role::Client))?;

    let is_running = |vm: &Work<Vm>| matches!(vm.state, State::Running(_));
    client.create("db", &Vm { cores: 3 }).await?;
    let db = client.until("db", is_running).await?;
    println!("db runs on {}", db.agent.unwrap());

    client.create("huge", &Vm { cores: 16 }).await?;
    let huge = client.until("huge", |vm| !vm.message.is_empty()).await?;
    println!("huge is {:?}: {}", huge.state, huge.message);

    let host_b = Hypervisor { host: "host-b", runs: Arc::default() };
    let _agent_b = start_agent(&machine("host-b"), &host_b, &server);
    agent_a.abort();
    let db = client.until("db", |vm| vm.runs == 2 && is_running(vm)).await?;
    println!("db moved, and may still run on {:?}", db.unconfirmed);

    let _agent_a = start_agent(&machine("host-a"), &host_a, &server);
    let db = client.until("db", |vm| vm.unconfirmed.is_empty()).await?;
    println!("db runs only on {}", db.agent.unwrap());

    server.stop().await;
    let server = Server::builder::<Vm>(&machine("server"), &address).start().await?;
    client.create("web", &Vm { cores: 2 }).await?;
    client.until("web", is_running).await?;
    for vm in client.list().await? {
        println!("{}: agent {:?}, runs {}", vm.name, vm.agent, vm.runs);
    }
    server.stop().await;

    Ok(())
}
