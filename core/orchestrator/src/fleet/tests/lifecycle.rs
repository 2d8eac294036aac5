//! Work from its creation to its deletion, and under the loss of agents and servers.

use super::*;
use luthier_net::NetworkPlugin;
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn server_whose_disk_has_failed_stops_with_the_cause() {
    simulate(async |w| {
        let fault = std::io::ErrorKind::ReadOnlyFilesystem;
        w.machines.fail_disks("server", fault);
        w.client.create("web", &job("web")).await.unwrap_err();

        let error = w.server.stopped().await;
        assert_fails::<()>(Err(error), ErrorKind::Failed, "read-only");
    });
}

#[test]
fn exited_and_deleted_work_releases_its_container_and_address() {
    simulate(async |world| {
        let host = Host::new(&world.sim.env);
        world.agent("a", &host).detach();
        let web = world.run("web", &job("web")).await;
        assert_eq!(web.state, State::Running(vec![[10, 88, 0, 2].into()]));
        world.client.create("batch", &job("batch")).await.unwrap();
        world.until("batch", |w| w.state == State::Exited(3)).await;

        world.client.delete("web").await.unwrap();
        let gone = world.client.until("web", |_| false).await;
        assert_fails(gone, ErrorKind::NotFound, "web");
        world.sim.env.sleep(MINUTE).await;
        assert_eq!(host.sandboxes().await, 0);
        assert!(host.network.gc(&BTreeSet::new()).await.unwrap().is_empty());
        assert_eq!(world.get("batch").await.runs, 1);
    });
}

#[test]
fn work_that_cannot_start_or_be_placed_says_why_and_is_listed_across_pages() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        world.client.create("bad", &job("missing")).await.unwrap();
        let has_failed = |w: &Work<Job>| w.state == State::Starting && !w.message.is_empty();
        let bad = world.until("bad", has_failed).await;
        assert!(bad.message.contains("missing"), "{}", bad.message);

        let mut nowhere = job("web");
        nowhere.place = Some("nowhere".into());
        for n in 0..130 {
            let name = format!("w{n}");
            world.client.create(&name, &nowhere).await.unwrap();
        }
        world.until("w7", |w| w.message.contains("selector")).await;
        assert_eq!(world.client.list().await.unwrap().len(), 131);
        world.sim.env.sleep(MINUTE).await;
        assert_eq!(world.get("bad").await.runs, 1);
    });
}

#[test]
fn restarted_agent_adopts_its_run_and_rebooted_one_counts_a_second() {
    simulate(async |world| {
        let mut host = Host::new(&world.sim.env);
        world.agent("a", &host).detach();
        let first = world.run("web", &job("web")).await;

        world.agent("a", &host).detach();
        world.sim.env.sleep(MINUTE).await;
        let adopted = world.get("web").await;
        assert_eq!((adopted.runs, adopted.state), (1, first.state));

        // The address of the vanished sandbox is still leased.
        host.runtime = Host::new(&world.sim.env).runtime;
        world.agent("a", &host).detach();
        world.until("web", |w| w.runs == 2 && is_running(w)).await;
        assert_eq!(host.network.gc(&BTreeSet::new()).await.unwrap().len(), 1);
    });
}

#[test]
fn exclusive_work_waits_for_a_lost_agent_while_other_work_moves_and_names_it() {
    simulate(async |world| {
        let [a, b] = [(); 2].map(|()| Host::new(&world.sim.env));
        let mut exclusive = job("db");
        exclusive.is_exclusive = true;
        world.agent("a", &a).detach();
        world.run("db", &exclusive).await;
        world.run("web", &job("web")).await;
        world.run("old", &job("web")).await;

        world.sim.network.isolate("a");
        world.client.delete("old").await.unwrap();
        world.agent("b", &b).detach();
        let web = world.until("web", |w| w.runs == 2 && is_running(w)).await;
        assert_eq!(web.unconfirmed, ["a"]);
        world.sim.env.sleep(MINUTE).await;
        let db = world.get("db").await;
        assert!(db.runs == 1 && db.message.ends_with("earlier run on a"));
        assert_eq!((a.sandboxes().await, b.sandboxes().await), (3, 1));
        let again = world.client.create("old", &job("web")).await;
        assert_fails(again, ErrorKind::Exists, "being deleted");

        world.sim.network.rejoin("a");
        assert_eq!(world.until("db", is_running).await.runs, 1);
        world.until("web", |w| w.unconfirmed.is_empty()).await;
        world.sim.env.sleep(Duration::from_secs(5)).await;
        assert_eq!((a.sandboxes().await, b.sandboxes().await), (1, 1));
    });
}

#[test]
fn removed_agent_frees_exclusive_work_and_stops_its_runs_when_it_returns() {
    simulate(async |world| {
        let [a, b] = [(); 2].map(|()| Host::new(&world.sim.env));
        let mut exclusive = job("db");
        exclusive.is_exclusive = true;
        let agent = world.agent("a", &a);
        world.run("db", &exclusive).await;

        world.sim.network.isolate("a");
        world.agent("b", &b).detach();
        world.until("db", |w| !w.unconfirmed.is_empty()).await;
        let agents = world.client.agents().await.unwrap();
        assert_eq!(
            Vec::from_iter(agents.iter().map(|a| a.is_live)),
            [false, true]
        );
        world.client.remove_agent("a").await.unwrap();
        world.until("db", is_running).await;

        // The old certificate stays revoked although a new agent has the name.
        let other = world.machines.boot("other");
        let successor = Host::new(&world.sim.env).agent(&other, "a");
        let token = world.server.token(Role::Agent);
        let run = async move { successor.run(FIRST, &token).await };
        other.env().spawn("agent", run).detach();
        world.sim.env.sleep(Duration::from_secs(5)).await;
        assert_eq!(world.client.agents().await.unwrap().len(), 2);

        world.sim.network.rejoin("a");
        assert_fails(agent.await.unwrap(), ErrorKind::Revoked, "was removed");
        assert_eq!(a.sandboxes().await, 0);
    });
}

#[test]
fn work_keeps_running_through_a_long_power_cut_of_all_servers() {
    simulate(async |world| {
        let host = Host::new(&world.sim.env);
        world.agent("a", &host).detach();
        world.run("web", &job("web")).await;

        let machine = world.machines.boot("server");
        assert_fails(world.client.list().await, ErrorKind::Unavailable, FIRST);
        let server = Server::builder::<Job>(&machine, FIRST).start().await;
        let server = server.unwrap();
        assert_eq!(server.token(Role::Agent), world.server.token(Role::Agent));
        world.run("later", &job("web")).await;
        world.sim.env.sleep(MINUTE).await;
        assert_eq!(world.get("web").await.runs, 1);

        // A stopped server has released its directory and its port.
        server.stop().await;
        let server = Server::builder::<Job>(&machine, FIRST).start().await;
        assert!(server.is_ok() && host.sandboxes().await == 2);
    });
}

struct Broken;

#[async_trait::async_trait]
impl Driver<Job> for Broken {
    async fn start(&self, _: &str, _: &Job) -> Result<(), DriverError> {
        panic!("a driver that cannot list must start nothing")
    }

    async fn stop(&self, _: &str) -> Result<(), DriverError> {
        panic!("a driver that cannot list must stop nothing")
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        Err("no hypervisor".into())
    }
}

#[test]
fn agent_whose_driver_cannot_list_is_unhealthy_and_gets_no_work() {
    simulate(async |world| {
        let machine = world.machines.boot("a");
        let agent = Agent::new(&machine, "a", Resources::new(1_000, 0), Broken);
        let token = world.server.token(Role::Agent);
        let run = async move { agent.run(FIRST, &token).await };
        machine.env().spawn("agent", run).detach();
        world.sim.env.sleep(MINUTE).await;

        world.client.create("web", &job("web")).await.unwrap();
        let web = world.until("web", |w| !w.message.is_empty()).await;
        assert!(web.message.contains("unschedulable"), "{}", web.message);
        let failure = machine.env().health().failure("driver").unwrap();
        assert!(failure.contains("no hypervisor"), "{failure}");
    });
}

#[test]
fn restarted_leader_schedules_without_waiting_for_the_lease_of_its_last_term() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        world.run("old", &job("web")).await;

        let killed = world.sim.env.now();
        let restarted = Server::builder::<Job>(&world.machines.boot("server"), FIRST);
        let _restarted = restarted.start().await.unwrap();
        world.run("new", &job("web")).await;

        let waited = world.sim.env.now() - killed;
        assert!(waited < Duration::from_secs(3), "{waited:?}");
        assert_eq!(world.get("old").await.runs, 1);
    });
}
