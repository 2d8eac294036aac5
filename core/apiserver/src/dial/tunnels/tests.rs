use super::*;
use luthier_env::Task;
use luthier_tunnel::{Destination, Duplex, serve};
use tokio::io::{AsyncReadExt, duplex, join, sink};

const FORBIDDEN_PORT: u16 = 2;

/// The behaviour of a direct connection.
#[derive(Clone, Copy)]
enum Direct {
    Works,
    Fails,
    Hangs,
}

struct Fixture {
    env: Env,
    tunnels: Arc<Tunnels>,
}

impl Fixture {
    fn new() -> Self {
        Self {
            env: Env::simulated(1),
            tunnels: Arc::default(),
        }
    }

    /// Opens a tunnel of `node` whose streams carry `text`. Returns the task of the node's end too.
    async fn open(
        &self,
        node: &str,
        text: &'static str,
        is_behind_nat: bool,
    ) -> (Registration, Task<io::Error>) {
        let (at_server, at_node) = duplex(1024);
        let serving = serve(self.env.clone(), Box::new(at_node), move |destination| {
            let connected = match destination {
                Destination::HostPort(at) if at.port() == FORBIDDEN_PORT => {
                    Err(DialError::NotAllowed)
                }
                _ => Ok(Box::new(join(text.as_bytes(), sink())) as Box<dyn Duplex>),
            };
            std::future::ready(connected).boxed()
        });
        let serving = self.env.spawn("node", serving);
        let (tunnel, work) = Tunnel::start(&self.env, Box::new(at_server)).await.unwrap();
        self.env.spawn("tunnel", work).detach();
        (self.tunnels.register(node, tunnel, is_behind_nat), serving)
    }

    /// Returns the text from a port at the address of `node`, or the error.
    async fn read(&self, node: &str, port: u16, is_confirmed: bool, direct: Direct) -> String {
        let to = Placement {
            node: node.to_owned(),
            destination: Destination::HostPort(([192, 168, 1, 2], port).into()),
            is_node_address: true,
        };
        let directly = move || {
            let work = async move {
                match direct {
                    Direct::Works => Ok(Box::new(join(&b"direct"[..], sink())) as NodeStream),
                    Direct::Fails => Err(io::Error::other("unreachable")),
                    Direct::Hangs => std::future::pending().await,
                }
            };
            work.boxed()
        };
        let confirm = move || std::future::ready(is_confirmed).boxed();
        let dialed = self.tunnels.dial(&self.env, &to, &confirm, &directly);
        let mut text = String::new();
        match dialed.await {
            Ok(mut stream) => drop(stream.read_to_string(&mut text).await.unwrap()),
            Err(error) => text = error.to_string(),
        }
        text
    }
}

#[tokio::test(start_paused = true)]
async fn equal_addresses_lead_to_their_own_nodes_and_a_node_without_a_tunnel_is_dialed_directly() {
    let fixture = Fixture::new();
    let _a = fixture.open("a", "from a", true).await;
    let _b = fixture.open("b", "from b", true).await;
    let start = fixture.env.now();

    for (node, direct, text) in [
        ("a", Direct::Works, "from a"),
        ("b", Direct::Works, "from b"),
        ("c", Direct::Works, "direct"),
        ("c", Direct::Fails, "unreachable"),
    ] {
        assert_eq!(fixture.read(node, 80, false, direct).await, text);
    }
    assert_eq!(fixture.env.now(), start);
}

#[tokio::test(start_paused = true)]
async fn newer_tunnel_replaces_the_older_and_outlives_its_registration() {
    let fixture = Fixture::new();
    let (old, _) = fixture.open("a", "old", false).await;
    let (new, _) = fixture.open("a", "new", false).await;
    assert!(old.replaced.is_cancelled());

    drop(old);
    assert_eq!(fixture.read("a", 80, false, Direct::Works).await, "new");
    drop(new);
    assert_eq!(fixture.read("a", 80, false, Direct::Works).await, "direct");
}

#[tokio::test(start_paused = true)]
async fn call_in_progress_takes_a_tunnel_as_soon_as_it_opens() {
    for direct in [Direct::Hangs, Direct::Fails] {
        let fixture = Fixture::new();
        let (_old, serving) = fixture.open("a", "old", true).await;
        serving.abort();
        let start = fixture.env.now();

        let reopen = async {
            fixture.env.sleep(Duration::from_secs(1)).await;
            fixture.open("a", "new", true).await
        };
        let (text, _new) = futures::join!(fixture.read("a", 80, true, direct), reopen);
        assert_eq!(text, "new");
        assert_eq!((fixture.env.now() - start).as_secs(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn private_address_of_a_node_behind_nat_is_dialed_directly_only_with_verification() {
    let fixture = Fixture::new();
    let (_near, near) = fixture.open("near", "", false).await;
    let (_far, far) = fixture.open("far", "", true).await;
    let read = |node, is_confirmed| fixture.read(node, FORBIDDEN_PORT, is_confirmed, Direct::Works);
    assert_eq!(read("near", false).await, "direct");
    assert_eq!(read("far", true).await, "direct");
    assert_eq!(read("far", false).await, DialError::NotAllowed.to_string());

    near.abort();
    far.abort();
    assert_eq!(read("near", false).await, "direct");
    assert_eq!(read("far", true).await, "direct");
    let error = read("far", false).await;
    assert!(error.starts_with("node far has no tunnel"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn failed_call_does_not_wait_for_a_node_that_opens_no_more_tunnels() {
    let fixture = Fixture::new();
    let (registration, serving) = fixture.open("a", "", true).await;
    serving.abort();
    let start = fixture.env.now();
    fixture.read("a", 80, true, Direct::Fails).await;
    assert_eq!((fixture.env.now() - start).as_secs(), 5);

    registration.expect_no_tunnel();
    let error = fixture.read("a", 80, true, Direct::Fails).await;
    assert!(error.ends_with("unreachable"), "{error}");
    assert_eq!((fixture.env.now() - start).as_secs(), 5);
}
