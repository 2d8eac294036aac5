//! The contract of [`ServiceDataplane`].

use super::{Failure, Level, TestCase, TestFuture, ensure};
use crate::{ErrorKind, Frontend, Service, ServiceDataplane, ServiceDelta, ServiceState};
use async_trait::async_trait;
use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

/// A factory for the dataplane under test, and a client that connects through it.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// Creates a dataplane without services.
    async fn open(&self) -> Arc<dyn ServiceDataplane>;

    /// Returns two frontends that the dataplane can serve.
    fn frontends(&self) -> [Frontend; 2];

    /// Returns three endpoints that accept connections.
    fn endpoints(&self) -> [SocketAddr; 3];

    /// Connects through the last opened dataplane. Returns the endpoint that was reached, or `None`
    /// if the connection was refused.
    async fn connect(&self, client: IpAddr, to: &Frontend) -> Option<SocketAddr>;
}

#[allow(deprecated)]
pub use crate::compat::testing::service::clauses;

type Contract = TestCase<dyn Fixture>;

/// Returns the test cases of the contract.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("connections spread over all endpoints", Level::Basic, |f| {
                spread(f)
            }),
            TestCase::new("a removed endpoint is not used", Level::Basic, |f| {
                removed_endpoint(f)
            }),
            TestCase::new(
                "without endpoints connections are refused",
                Level::Basic,
                |f| no_endpoints(f),
            ),
            TestCase::new(
                "a delta with a generation gap is rejected",
                Level::Basic,
                |f| generation_gap(f),
            ),
            TestCase::new("resync replaces every service", Level::Basic, |f| {
                resync_replaces_all(f)
            }),
            TestCase::new(
                "session affinity keeps the endpoint",
                Level::Optional,
                |f| affinity(f),
            ),
            TestCase::new("clear removes every service", Level::Basic, |f| clear(f)),
        ]
    }
}

const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

async fn reached(f: &dyn Fixture, to: &Frontend) -> BTreeSet<Option<SocketAddr>> {
    let mut seen = BTreeSet::new();
    for _ in 0..60 {
        seen.insert(f.connect(CLIENT, to).await);
    }
    seen
}

fn some(endpoints: &[SocketAddr]) -> BTreeSet<Option<SocketAddr>> {
    endpoints.iter().copied().map(Some).collect()
}

fn spread(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let state = ServiceState::new(1, [(web, Service::new("web", all))]);
        dataplane.resync(&state).await?;
        let seen = reached(f, &web).await;
        ensure(seen == some(&all), || {
            format!("60 connections reached {seen:?}")
        })
    })
}

fn removed_endpoint(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let state = ServiceState::new(1, [(web, Service::new("web", all))]);
        dataplane.resync(&state).await?;
        let rest = Service::new("web", all[1..].iter().copied());
        dataplane
            .apply(&ServiceDelta::new(1, 2, [(web, Some(rest))]))
            .await?;
        let seen = reached(f, &web).await;
        ensure(seen == some(&all[1..]), || {
            format!("60 connections reached {seen:?}")
        })
    })
}

fn no_endpoints(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, [web, other]) = (f.open().await, f.frontends());
        let state = ServiceState::new(1, [(web, Service::new("web", []))]);
        dataplane.resync(&state).await?;
        for frontend in [web, other] {
            let got = f.connect(CLIENT, &frontend).await;
            ensure(got.is_none(), || format!("{frontend} led to {got:?}"))?;
        }
        Ok(())
    })
}

fn generation_gap(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let state = ServiceState::new(4, [(web, Service::new("web", [all[0]]))]);
        dataplane.resync(&state).await?;
        let late = dataplane
            .apply(&ServiceDelta::new(5, 6, [(web, None)]))
            .await;
        let rejected = matches!(&late, Err(e) if e.kind == ErrorKind::Gap { have: 4, from: 5 });
        ensure(rejected, || format!("expected Gap, got {late:?}"))?;
        let seen = reached(f, &web).await;
        ensure(seen == some(&all[..1]), || {
            format!("the rejected delta left {seen:?}")
        })
    })
}

fn resync_replaces_all(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, [web, api], all) = (f.open().await, f.frontends(), f.endpoints());
        let first = ServiceState::new(1, [(web, Service::new("web", [all[0]]))]);
        let second = ServiceState::new(9, [(api, Service::new("api", [all[1]]))]);
        dataplane.resync(&first).await?;
        dataplane.resync(&second).await?;
        let got = (f.connect(CLIENT, &web).await, f.connect(CLIENT, &api).await);
        ensure(got == (None, Some(all[1])), || format!("got {got:?}"))
    })
}

fn clear(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let state = ServiceState::new(1, [(web, Service::new("web", all))]);
        dataplane.resync(&state).await?;
        dataplane.clear().await?;
        let got = f.connect(CLIENT, &web).await;
        ensure(got.is_none(), || format!("{web} led to {got:?}"))
    })
}

fn affinity(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (dataplane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let service = Service::new("web", all).with_affinity(Duration::from_secs(3600));
        dataplane
            .resync(&ServiceState::new(1, [(web, service)]))
            .await?;
        let seen = reached(f, &web).await;
        if seen.is_empty() {
            return Err(Failure::Skipped);
        }
        ensure(seen.len() == 1, || format!("one client reached {seen:?}"))
    })
}
