use super::{opening::rejection, *};
use futures::{FutureExt, future::BoxFuture};
use http::StatusCode;
use luthier_env::Cancel;
use std::sync::Arc;

const A: &str = "192.0.2.1:6443";
const B: &str = "192.0.2.2:6443";
/// A forwarded port, which leads to the server that advertises [`A`].
const FORWARDED: &str = "203.0.113.1:6443";

#[derive(Clone, Copy)]
enum Behaviour {
    Accepts,
    IsSilent,
    IsOld,
}

/// Servers, by the address at which they are reached. Any other refuses connections.
#[derive(Default)]
struct World {
    behaviours: BTreeMap<&'static str, Behaviour>,
    /// The address and the end of each tunnel so far.
    opened: Vec<(String, Cancel)>,
    conditions: Vec<Option<String>>,
}

#[derive(Clone)]
struct Fixture {
    env: Env,
    live: Latest<Option<Vec<Uri>>>,
    world: Arc<Mutex<World>>,
}

fn url(address: &str) -> Uri {
    format!("https://{address}").parse().unwrap()
}

impl Link for Fixture {
    fn url_in_use(&self) -> Uri {
        url(FORWARDED)
    }

    fn open<'a>(
        &'a self,
        at: &'a Uri,
        server: Option<&'a Uri>,
    ) -> BoxFuture<'a, Result<Serving, OpenError>> {
        let address = at.authority().unwrap().as_str();
        let mut world = lock(&self.world);
        let opened = match world.behaviours.get(address).copied() {
            None => Err(OpenError::Failed("refused".into())),
            Some(Behaviour::IsSilent) => return std::future::pending().boxed(),
            Some(Behaviour::IsOld) => Err(OpenError::Unsupported),
            Some(Behaviour::Accepts) if server.is_some_and(|server| *server != url(A)) => {
                Err(OpenError::Failed("another server".into()))
            }
            Some(Behaviour::Accepts) => {
                let end = Cancel::new();
                world.opened.push((address.to_owned(), end.clone()));
                Ok(end.cancelled().map(|()| "closed".to_owned()).boxed())
            }
        };
        std::future::ready(opened).boxed()
    }
}

impl Fixture {
    fn start(live: &[&str], behaviours: &[(&'static str, Behaviour)]) -> Self {
        let fixture = Self {
            env: Env::simulated(1),
            live: Latest::new(None),
            world: Arc::default(),
        };
        fixture.advertise(live);
        lock(&fixture.world).behaviours = behaviours.iter().copied().collect();

        let world = fixture.world.clone();
        let report = move |message| {
            let conditions = &mut lock(&world).conditions;
            conditions.push(message);
            conditions.dedup();
        };
        let tunnels = Tunnels {
            env: fixture.env.clone(),
            live: fixture.live.clone(),
            link: Box::new(fixture.clone()),
            faults: Mutex::default(),
            report: Box::new(report),
        };
        let work = async move { tunnels.run().await };
        fixture.env.spawn("tunnels", work).detach();
        fixture
    }

    fn advertise(&self, addresses: &[&str]) {
        let urls = addresses.iter().map(|address| url(address));
        self.live.set(Some(urls.collect()));
    }

    /// Returns the addresses of all tunnels that have been opened, `seconds` from now.
    async fn opened_after(&self, seconds: u64) -> Vec<String> {
        self.env.sleep(Duration::from_secs(seconds)).await;
        let world = lock(&self.world);
        world.opened.iter().map(|(at, _)| at.clone()).collect()
    }

    fn close(&self, index: usize) {
        lock(&self.world).opened[index].1.cancel();
    }

    fn conditions(&self) -> Vec<Option<String>> {
        lock(&self.world).conditions.clone()
    }
}

#[tokio::test(start_paused = true)]
async fn each_live_server_has_one_tunnel_that_returns_until_the_server_leaves() {
    let all = [A, B, FORWARDED].map(|address| (address, Behaviour::Accepts));
    let fixture = Fixture::start(&[A], &all);
    assert_eq!(fixture.opened_after(60).await, [A]);

    fixture.advertise(&[A, B]);
    assert_eq!(fixture.opened_after(60).await, [A, B]);
    fixture.close(0);
    assert_eq!(fixture.opened_after(1).await, [A, B, A]);

    fixture.advertise(&[A]);
    fixture.close(1);
    assert_eq!(fixture.opened_after(60).await, [A, B, A]);
    assert!(fixture.conditions().is_empty());
}

#[tokio::test(start_paused = true)]
async fn server_with_an_unreachable_address_is_reached_through_the_url_in_use() {
    let behaviours = [(A, Behaviour::IsSilent), (FORWARDED, Behaviour::Accepts)];
    let fixture = Fixture::start(&[A], &behaviours);
    assert_eq!(fixture.opened_after(60).await, [FORWARDED]);

    fixture.close(0);
    assert_eq!(fixture.opened_after(1).await, [FORWARDED, FORWARDED]);
    let unadvertised = Fixture::start(&[], &behaviours);
    assert_eq!(unadvertised.opened_after(1).await, [FORWARDED]);
}

#[tokio::test(start_paused = true)]
async fn lasting_failure_fails_the_check_and_sets_the_condition_once() {
    let fixture = Fixture::start(&[A, B], &[(FORWARDED, Behaviour::Accepts)]);
    fixture.opened_after(29).await;
    assert!(fixture.conditions().is_empty());

    assert_eq!(fixture.opened_after(600).await, [FORWARDED]);
    let failure = fixture.env.health().failure("tunnels").unwrap();
    assert!(failure.contains(&format!("{B}: refused")), "{failure}");

    lock(&fixture.world)
        .behaviours
        .insert(B, Behaviour::Accepts);
    assert_eq!(fixture.opened_after(7).await, [FORWARDED, B]);
    assert_eq!(fixture.env.health().failure("tunnels"), None);
    let conditions = fixture.conditions();
    assert!(
        matches!(&conditions[..], [Some(message), None] if message.contains(&failure)),
        "{conditions:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn server_without_tunnels_is_no_failure_and_gets_one_after_its_upgrade() {
    let fixture = Fixture::start(&[A], &[(A, Behaviour::IsOld)]);
    assert!(fixture.opened_after(600).await.is_empty());
    assert!(fixture.conditions().is_empty());

    lock(&fixture.world)
        .behaviours
        .insert(A, Behaviour::Accepts);
    assert_eq!(fixture.opened_after(21).await, [A]);
}

#[test]
fn only_a_403_or_404_without_the_reason_of_tunnels_means_that_the_server_has_none() {
    let status = |reason: &str| {
        let status = serde_json::json!({"status": "Failure", "reason": reason, "message": "why"});
        status.to_string()
    };
    let failed = |cause: &str| OpenError::Failed(cause.to_owned());
    for (code, body, expected) in [
        (403, status("Forbidden"), OpenError::Unsupported),
        (404, "404 page not found".into(), OpenError::Unsupported),
        (404, status("TunnelRefused"), failed("why")),
        (401, status("Unauthorized"), failed("why")),
        (
            502,
            String::new(),
            failed("the server responded with 502 Bad Gateway"),
        ),
    ] {
        let code = StatusCode::from_u16(code).unwrap();
        assert_eq!(rejection(code, body.as_bytes()), expected, "{code}");
    }
}
