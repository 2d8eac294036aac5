//! Host names, and bound addresses that differ from the advertised ones.

use super::*;
use crate::fleet::connection::parse_addresses;
use tokio::net::{TcpListener, TcpStream};

const NAMED: &str = "localhost:7000";

#[test]
fn name_is_resolved_again_and_its_silent_address_is_passed_over() {
    simulate(async |world| {
        let token = |role| world.server.token(role);
        let client = Client::<Job>::new(&world.laptop, NAMED, &token(Role::Client)).unwrap();
        assert_fails(
            client.list().await,
            ErrorKind::Unavailable,
            "localhost:7000: the name has no address",
        );

        let named = world.machines.boot("localhost");
        let silent = named.platform.listen("10.0.0.2:7000".parse().unwrap());
        let _silent = silent.await.unwrap();
        let join = |machine: &Machine, address, servers| {
            Server::builder::<Job>(machine, address)
                .listen("0.0.0.0:7000")
                .with_join(servers, &token(Role::Server))
                .start()
        };
        let _second = join(&named, "10.0.0.3:7000", FIRST).await.unwrap();
        let third = join(&world.machines.boot("third"), "10.0.0.4:7000", NAMED);
        third.await.unwrap().stop().await;
        let again = Server::builder::<Job>(&world.machines.boot("third"), "10.0.0.4:7000");
        let _third = again.start().await.unwrap();

        let machine = world.machines.boot("a");
        let agent = Host::new(machine.env()).agent(&machine, "a");
        let token = token(Role::Agent);
        let run = async move { agent.run(NAMED, &token).await };
        machine.env().spawn("agent", run).detach();
        client.create("web", &job("web")).await.unwrap();
        client.until("web", is_running).await.unwrap();
    });
}

#[test]
fn unsupported_addresses_are_refused_with_their_cause() {
    for list in [
        "localhost",
        "localhost:0",
        ":7000",
        "10.0.0.256:7000",
        "::1:7000",
        "https://localhost:7000",
    ] {
        assert_fails(parse_addresses(list), ErrorKind::Invalid, "host name");
    }
    simulate(async |world| {
        for (advertised, bound, cause) in [
            ("a b:7000", FIRST, "the host name or the IP address"),
            ("0.0.0.0:7000", FIRST, "ServerBuilder::listen"),
            (FIRST, NAMED, "an IP address to listen on"),
            (FIRST, "0.0.0.0:65535", "Raft uses the next port"),
            (FIRST, "0.0.0.0:0", "must advertise port 0"),
        ] {
            let server = Server::builder::<Job>(&world.laptop, advertised).listen(bound);
            assert_fails(server.start().await, ErrorKind::Invalid, cause);
        }
    });
}

/// Forwards two adjacent ports of 127.0.0.1 to those of 127.0.0.2, and returns the first.
async fn forwarded_ports(env: &Env) -> u16 {
    loop {
        let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = first.local_addr().unwrap().port();
        if let Ok(next) = TcpListener::bind(("127.0.0.1", port.saturating_add(1))).await {
            for listener in [first, next] {
                env.spawn("port", forward(env.clone(), listener)).detach();
            }
            return port;
        }
    }
}

async fn forward(env: Env, listener: TcpListener) {
    let port = listener.local_addr().unwrap().port();
    while let Ok((mut outer, _)) = listener.accept().await {
        let relay = async move {
            let mut inner = TcpStream::connect(("127.0.0.2", port)).await?;
            tokio::io::copy_bidirectional(&mut outer, &mut inner).await
        };
        env.spawn("relay", relay).detach();
    }
}

#[tokio::test]
async fn servers_behind_forwarded_ports_are_joined_and_used_by_name() {
    use crate::fleet::{
        connection::{Connection, parse_token},
        protocol::Request,
    };

    let env = Env::real();
    let directory = tempfile::tempdir().unwrap();
    let machine = |name: &str| Machine::real(&env, directory.path().join(name));
    let builder = |port: u16| {
        Server::builder::<Job>(&machine(&port.to_string()), &format!("127.0.0.1:{port}"))
            .listen(&format!("127.0.0.2:{port}"))
    };
    let ports = [forwarded_ports(&env).await, forwarded_ports(&env).await];
    let named = format!("localhost:{}", ports[0]);

    let first = builder(ports[0]).start().await.unwrap();
    let second = builder(ports[1]).with_join(&named, &first.token(Role::Server));
    let _second = env.timeout(MINUTE, second.start()).await.unwrap().unwrap();

    let token = parse_token(&first.token(Role::Client)).unwrap();
    let seeds = parse_addresses(&named).unwrap();
    let client = Connection::new(&machine("client"), seeds, &token).unwrap();
    let get = Request::Get { name: "web".into() };
    client.call::<serde_json::Value>(&get).await.unwrap();
    let learned = Vec::from_iter(client.servers().iter().map(|it| it.ip().to_string()));
    assert_eq!(learned, ["127.0.0.1"; 2]);
}

#[tokio::test]
async fn named_servers_on_port_0_are_learned_in_both_forms_and_keep_their_ports() {
    use crate::fleet::{
        connection::{Connection, parse_token},
        protocol::Request,
    };

    let env = Env::real();
    let directory = tempfile::tempdir().unwrap();
    let machine = |name: &str| Machine::real(&env, directory.path().join(name));
    let builder = |name| Server::builder::<Job>(&machine(name), "localhost:0");
    let first = builder("first").start().await.unwrap();
    let address = first.address();
    first.stop().await;
    let first = builder("first").start().await.unwrap();
    assert_eq!(first.address(), address);

    let second = builder("second").with_join(&address, &first.token(Role::Server));
    let second = env.timeout(MINUTE, second.start()).await.unwrap().unwrap();
    let token = parse_token(&first.token(Role::Reader)).unwrap();
    let seeds = parse_addresses(&address).unwrap();
    let client = Connection::new(&machine("client"), seeds, &token).unwrap();
    client
        .call::<Option<String>>(&Request::Leader)
        .await
        .unwrap();
    assert_eq!(client.names(), [address, second.address()]);
    assert_eq!(client.servers().len(), 2);
}

#[test]
fn simulated_server_advertises_the_name_of_its_machine() {
    simulate(async |world| {
        let second = Server::builder::<Job>(&world.machines.boot("second"), "second:7000")
            .listen("10.0.0.2:7000")
            .with_join(FIRST, &world.server.token(Role::Server));
        let second = second.start().await.unwrap();
        let client = Client::new(
            &world.laptop,
            &second.address(),
            &second.token(Role::Client),
        );
        client.unwrap().create("web", &job("web")).await.unwrap();
        assert_eq!(world.get("web").await.name, "web");
    });
}

#[test]
fn server_at_loopback_does_not_join_one_on_another_machine() {
    site::on_site(async |site| {
        let first = site.found().await;
        let joining = Server::builder::<Job>(&site.machine("s2"), "127.0.0.1:7000")
            .with_join(FIRST, &first.token(Role::Server));

        let cause = "this server has the loopback address 127.0.0.1";
        assert_fails(joining.start().await, ErrorKind::Invalid, cause);
    });
}
