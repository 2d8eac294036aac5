//! The contract of [`ServiceDataplane`].

use super::{Failure, Level, TestCase, TestFuture, must};
use crate::{ErrorKind, Frontend, Service, ServiceDataplane, ServiceDelta, ServiceState};
use async_trait::async_trait;
use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

/// Makes what is tested, and tries connections through it.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// A new one, without services.
    async fn open(&self) -> Arc<dyn ServiceDataplane>;

    /// Two frontends that the dataplane can serve.
    fn frontends(&self) -> [Frontend; 2];

    /// Three endpoints that answer.
    fn endpoints(&self) -> [SocketAddr; 3];

    /// The endpoint that a new connection through the one opened last gets; `None` when it is refused.
    async fn connect(&self, client: IpAddr, to: &Frontend) -> Option<SocketAddr>;
}

#[allow(deprecated)]
pub use crate::compat::testing::service::clauses;

type Contract = TestCase<dyn Fixture>;

/// Everything that must hold.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("connections spread over all endpoints", Level::Basic, |f| {
                spread(f)
            }),
            TestCase::new("an endpoint that left gets no more", Level::Basic, |f| {
                left(f)
            }),
            TestCase::new(
                "without endpoints connections are refused",
                Level::Basic,
                |f| empty(f),
            ),
            TestCase::new(
                "a change that does not follow changes nothing",
                Level::Basic,
                |f| gap(f),
            ),
            TestCase::new("a full state replaces everything", Level::Basic, |f| {
                full(f)
            }),
            TestCase::new("a client stays where it was", Level::Optional, |f| {
                affinity(f)
            }),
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
        let (plane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let state = ServiceState::new(1, [(web, Service::new("web", all))]);
        plane.resync(&state).await?;
        let seen = reached(f, &web).await;
        must(seen == some(&all), || {
            format!("60 connections reached {seen:?}")
        })
    })
}

fn left(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (plane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let state = ServiceState::new(1, [(web, Service::new("web", all))]);
        plane.resync(&state).await?;
        let rest = Service::new("web", all[1..].iter().copied());
        plane
            .apply(&ServiceDelta::new(1, 2, [(web, Some(rest))]))
            .await?;
        let seen = reached(f, &web).await;
        must(seen == some(&all[1..]), || {
            format!("60 connections reached {seen:?}")
        })
    })
}

fn empty(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (plane, [web, other]) = (f.open().await, f.frontends());
        let state = ServiceState::new(1, [(web, Service::new("web", []))]);
        plane.resync(&state).await?;
        for frontend in [web, other] {
            let got = f.connect(CLIENT, &frontend).await;
            must(got.is_none(), || format!("{frontend} led to {got:?}"))?;
        }
        Ok(())
    })
}

fn gap(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (plane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let state = ServiceState::new(4, [(web, Service::new("web", [all[0]]))]);
        plane.resync(&state).await?;
        let late = plane.apply(&ServiceDelta::new(5, 6, [(web, None)])).await;
        let told = matches!(&late, Err(e) if e.kind == ErrorKind::Gap { have: 4, from: 5 });
        must(told, || format!("at 4, and a change from 5 gave {late:?}"))?;
        let seen = reached(f, &web).await;
        must(seen == some(&all[..1]), || format!("and then {seen:?}"))
    })
}

fn full(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (plane, [web, api], all) = (f.open().await, f.frontends(), f.endpoints());
        let first = ServiceState::new(1, [(web, Service::new("web", [all[0]]))]);
        let second = ServiceState::new(9, [(api, Service::new("api", [all[1]]))]);
        plane.resync(&first).await?;
        plane.resync(&second).await?;
        let got = (f.connect(CLIENT, &web).await, f.connect(CLIENT, &api).await);
        must(got == (None, Some(all[1])), || format!("got {got:?}"))
    })
}

fn clear(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (plane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let state = ServiceState::new(1, [(web, Service::new("web", all))]);
        plane.resync(&state).await?;
        plane.clear().await?;
        let got = f.connect(CLIENT, &web).await;
        must(got.is_none(), || format!("{web} led to {got:?}"))
    })
}

fn affinity(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (plane, [web, _], all) = (f.open().await, f.frontends(), f.endpoints());
        let service = Service::new("web", all).with_affinity(Duration::from_secs(3600));
        plane
            .resync(&ServiceState::new(1, [(web, service)]))
            .await?;
        let seen = reached(f, &web).await;
        if seen.is_empty() {
            return Err(Failure::Skipped);
        }
        must(seen.len() == 1, || format!("one client reached {seen:?}"))
    })
}
