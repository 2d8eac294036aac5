//! The servers' side of the network. `examples/fleet` tests it with real packets.

use super::*;
use crate::fleet::{
    agent::Identity,
    connection::{Connection, parse_addresses, parse_token},
    network::{Advertisement, Changes, Cursor},
    protocol::{Process, Request},
};
use ErrorKind::{Denied, Failed, Invalid, NotFound, Revoked};

/// An agent that only follows the network.
struct Peer {
    env: Env,
    name: &'static str,
    connection: Connection,
    process: Process,
    advertisement: Option<Advertisement>,
    held: Option<ipnet::IpNet>,
    cursor: Option<Cursor>,
}

impl Peer {
    async fn join(world: &World, machine: &str, name: &'static str) -> Self {
        let machine = world.machines.boot(machine);
        let token = parse_token(&world.server.token(Role::Agent)).unwrap();
        let seeds = parse_addresses(FIRST).unwrap();
        let (identity, connection) = Identity::connect(&machine, name, seeds, &token)
            .await
            .unwrap();
        Self {
            env: world.sim.env.clone(),
            name,
            connection,
            process: identity.process,
            advertisement: None,
            held: None,
            cursor: None,
        }
    }

    fn request(&self) -> Request {
        Request::Network {
            process: self.process,
            advertisement: self.advertisement.clone(),
            held: self.held,
            cursor: self.cursor,
        }
    }

    /// Advertises, and returns the changes once they have settled.
    async fn changes(&mut self) -> Result<Changes> {
        self.connection
            .call::<Option<Changes>>(&self.request())
            .await?;
        self.env.sleep(Duration::from_secs(1)).await;
        let changes: Changes = self.connection.call(&self.request()).await?;
        self.cursor = Some(changes.cursor);
        Ok(changes)
    }

    async fn range(&mut self) -> String {
        let changes = self.changes().await.unwrap();
        changes.agents[self.name].as_ref().unwrap().pods[0].to_string()
    }

    fn advertise(&mut self, address: [u8; 4]) {
        self.advertisement = Some(Advertisement {
            via: vec![address.into()],
            ..Advertisement::default()
        });
    }
}

/// Starts the second server, which brings the network into a running fleet.
async fn enable(world: &World, settings: NetworkSettings) -> Result<Server> {
    Server::builder::<Job>(&world.machines.boot("second"), "10.0.0.2:7000")
        .with_join(FIRST, &world.server.token(Role::Server))
        .with_network(settings)
        .start()
        .await
}

#[test]
fn agent_keeps_its_range_and_that_of_a_removed_one_is_given_out_last() {
    simulate(async |world| {
        let mut a = Peer::join(&world, "a", "a").await;
        assert_fails(a.changes().await, NotFound, "`with_network`");
        let _second = enable(&world, NetworkSettings::new("10.88.0.0/22"))
            .await
            .unwrap();

        let mut b = Peer::join(&world, "b", "b").await;
        let (of_a, of_b) = futures::join!(a.range(), b.range());
        assert_ne!(of_a, of_b);
        assert_eq!(Peer::join(&world, "a", "a").await.range().await, of_a);

        world.client.remove_agent("b").await.unwrap();
        assert_eq!(
            Peer::join(&world, "c", "c").await.range().await,
            "10.88.3.0/24"
        );
        assert_eq!(Peer::join(&world, "d", "d").await.range().await, of_b);
        assert_fails(
            Peer::join(&world, "e", "e").await.changes().await,
            Failed,
            "remove an agent",
        );
    });
}

#[test]
fn removed_agent_is_no_peer_even_when_its_name_joins_again() {
    simulate(async |world| {
        let _second = enable(&world, NetworkSettings::new("10.88.0.0/16"))
            .await
            .unwrap();
        let mut a = Peer::join(&world, "a", "a").await;
        let mut b = Peer::join(&world, "b", "b").await;
        b.advertise([10, 88, 1, 1]);
        assert_fails(b.changes().await, Invalid, "inside the network");
        b.advertise([192, 0, 2, 2]);
        b.range().await;
        let seen = a.changes().await.unwrap().agents["b"].clone();
        assert_eq!(seen.map(Advertisement::of), b.advertisement);

        world.client.remove_agent("b").await.unwrap();
        Peer::join(&world, "other", "b").await;
        assert_eq!(
            a.changes().await.unwrap().agents,
            [("b".to_owned(), None)].into()
        );
        assert_fails(b.changes().await, Revoked, "removed");

        let with_token = access::connection(&world, Role::Agent);
        assert_fails(
            with_token.call::<()>(&a.request()).await,
            Denied,
            "role Agent",
        );
    });
}

#[test]
fn agent_gets_the_range_that_it_holds_only_if_that_is_free() {
    simulate(async |world| {
        let _second = enable(&world, NetworkSettings::new("10.88.0.0/16"))
            .await
            .unwrap();
        for (name, held, expected) in [
            ("a", "10.88.7.0/24", "10.88.7.0/24"),
            ("b", "10.88.7.0/24", "10.88.1.0/24"),
            ("c", "10.88.0.0/16", "10.88.2.0/24"),
        ] {
            let mut peer = Peer::join(&world, name, name).await;
            peer.held = held.parse().ok();
            assert_eq!(peer.range().await, expected);
        }
    });
}

#[test]
fn agent_whose_network_cannot_start_stops_deleted_work_and_gets_no_more() {
    simulate(async |world| {
        let host = Host::new(&world.sim.env);
        world.agent("a", &host).detach();
        world.run("web", &job("web")).await;

        // The fleet has no network, so this one never touches the machine.
        let network = AgentNetwork::new("/nonexistent");
        let machine = world.machines.boot("a");
        let driver = Containers::new(host.runtime.clone()).with_fleet_network(&network);
        let agent = Agent::<Job>::new(&machine, "a", Resources::new(1_000, 0), driver)
            .with_network(&network);
        let token = world.server.token(Role::Agent);
        machine
            .env()
            .spawn("agent", async move { agent.run(FIRST, &token).await })
            .detach();
        world.sim.env.sleep(MINUTE).await;
        assert_eq!(host.sandboxes().await, 1);

        world.client.delete("web").await.unwrap();
        world.client.create("db", &job("web")).await.unwrap();
        world.sim.env.sleep(MINUTE).await;
        assert_eq!(host.sandboxes().await, 0);
        assert_eq!(world.get("db").await.agent, None);
        assert!(
            machine
                .env()
                .health()
                .failure("network")
                .unwrap()
                .contains("`with_network`")
        );
    });
}

#[test]
fn agent_is_sent_only_changed_names_with_addresses_in_their_agents_range() {
    simulate(async |world| {
        let settings = NetworkSettings::new("10.64.0.0/10").with_agent_prefix(12);
        let _second = enable(&world, settings).await.unwrap();
        // It covers the addresses of every `Host`.
        assert_eq!(
            Peer::join(&world, "a", "a").await.range().await,
            "10.80.0.0/12"
        );
        world.agent("a", &Host::new(&world.sim.env)).detach();
        let web = world.run("web", &job("web")).await;
        let mut b = Peer::join(&world, "b", "b").await;
        let addresses = b.changes().await.unwrap().names["web"].clone();
        assert_eq!(addresses.map(State::Running), Some(web.state));

        world.run("db", &job("web")).await;
        world.agent("outsider", &Host::new(&world.sim.env)).detach();
        let outside = Job {
            place: Some("outsider".into()),
            ..job("web")
        };
        world.run("outside", &outside).await;
        let changes = b.changes().await.unwrap();
        assert!(changes.names.keys().eq(["db"]) && changes.agents.is_empty());

        world.client.delete("web").await.unwrap();
        assert_eq!(
            b.changes().await.unwrap().names,
            [("web".to_owned(), None)].into()
        );
    });
}

#[test]
fn agent_is_sent_the_service_of_a_ready_work_and_a_malformed_one_is_refused() {
    simulate(async |world| {
        let settings = NetworkSettings::new("10.64.0.0/10").with_agent_prefix(12);
        let _second = enable(&world, settings).await.unwrap();
        Peer::join(&world, "a", "a").await.range().await;
        world.agent("a", &Host::new(&world.sim.env)).detach();
        world.run("member", &job("service/web")).await;
        world.run("loner", &job("web")).await;

        let changes = Peer::join(&world, "b", "b").await.changes().await.unwrap();
        assert_eq!(
            changes.services,
            [("member".to_owned(), Service::new("web"))].into()
        );

        // The run cannot apply this update, so it keeps its service.
        world.sim.network.isolate("a");
        let seen = world.get("member").await;
        let moved = job("service/api");
        world.client.update(&seen, &moved).await.unwrap();
        world.sim.env.sleep(Duration::from_secs(1)).await;
        let later = Peer::join(&world, "c", "c").await.changes().await.unwrap();
        assert_eq!(later.services, changes.services);

        let created = world.client.create("bad", &job("service/a.b")).await;
        assert_fails(created, Invalid, "a.b");
    });
}

#[test]
fn malformed_or_changed_network_is_refused() {
    simulate(async |world| {
        for range in [
            "",
            "10.88.0.1/16",
            "0.0.0.0/0",
            "127.0.0.0/8",
            "10.88.0.0/24",
        ] {
            assert_fails(
                enable(&world, NetworkSettings::new(range)).await,
                Invalid,
                "the network",
            );
        }

        let plain = NetworkSettings::new("10.88.0.0/16");
        let encrypted = plain.clone().with_encryption();
        enable(&world, encrypted.clone())
            .await
            .unwrap()
            .stop()
            .await;
        assert_fails(
            enable(&world, plain).await,
            Invalid,
            "with encryption, which cannot",
        );
        enable(&world, encrypted).await.unwrap();
    });
}

#[test]
fn agent_that_a_backup_lacks_gets_its_range_back() {
    site::on_site(async |site| {
        let join = async |name| {
            let (identity, connection) = site.identity(name, name).await;
            let peer = Peer {
                env: site.sim.env.clone(),
                name,
                connection,
                process: identity.process,
                advertisement: None,
                held: None,
                cursor: None,
            };
            (identity, peer)
        };
        site.found().await.stop().await;
        let network = NetworkSettings::new("10.88.0.0/22");
        let server = site.server(1).with_network(network).start().await.unwrap();
        join("gone").await.1.range().await;
        site.client().remove_agent("gone").await.unwrap();
        server.back_up(&site.backups).await.unwrap();

        // The last one gets the range that the backup has for the removed agent.
        let mut agents = vec![];
        for name in ["a", "b", "c"] {
            let (identity, mut peer) = join(name).await;
            peer.held = peer.range().await.parse().ok();
            agents.push((identity, peer));
        }
        server.stop().await;
        site.remove("s1");
        site.restore().await.unwrap();
        let _server = site.server(1).start().await.unwrap();

        for (mut identity, mut peer) in agents.into_iter().rev() {
            peer.connection = peer.connection.sibling();
            let error = peer.changes().await.err().unwrap();
            assert!(identity.recover(error).await.is_continue());
            assert_eq!(peer.range().await, peer.held.unwrap().to_string());
        }
    });
}

#[test]
fn range_with_host_bits_or_the_address_of_the_server_is_refused_and_not_stored() {
    simulate(async |world| {
        let start = |range| enable(&world, NetworkSettings::new(range));

        assert_fails(start("10.88.3.4/16").await, Invalid, "host bits");
        assert_fails(start("10.0.0.0/16").await, Invalid, "server's address");
        start("10.88.0.0/16").await.unwrap();
    });
}
