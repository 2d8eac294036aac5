//! The contract of [`Overlay`].

use super::{Level, TestCase, TestFuture, ensure};
use crate::{NodeRoute, Overlay};
use async_trait::async_trait;
use std::{fmt, net::IpAddr, sync::Arc};

/// A factory for the overlay under test.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// Creates an overlay without routes.
    async fn open(&self) -> Arc<dyn Overlay>;

    /// Returns the node to which the last opened overlay routes `pod`.
    async fn route(&self, pod: IpAddr) -> Option<String>;

    /// Completes a peer, such as with the annotations that its own overlay publishes. The default
    /// returns it unchanged.
    async fn peer(&self, route: NodeRoute) -> NodeRoute {
        route
    }
}

#[allow(deprecated)]
pub use crate::compat::testing::overlay::clauses;

type Contract = TestCase<dyn Fixture>;

/// Returns the test cases of the contract.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("each pod is reached through its node", Level::Basic, |f| {
                routes_to_peers(f)
            }),
            TestCase::new("a removed node loses its route", Level::Basic, |f| {
                removed_node(f)
            }),
            TestCase::new("the pod MTU fits the node MTU", Level::Basic, |f| {
                mtu_fits(f)
            }),
        ]
    }
}

async fn route(f: &dyn Fixture, n: u8) -> NodeRoute {
    let pods = format!("10.42.{n}.0/24")
        .parse()
        .expect("the CIDR is valid");
    let via = vec![[192, 0, 2, n].into()];
    f.peer(NodeRoute::new(format!("n{n}"), vec![pods], via))
        .await
}

fn routes_to_peers(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let overlay = f.open().await;
        let peers = [route(f, 1).await, route(f, 2).await];
        overlay.reconcile(&peers).await?;
        overlay.reconcile(&peers).await?;
        for (pod, want) in [([10, 42, 1, 9], "n1"), ([10, 42, 2, 9], "n2")] {
            let got = f.route(pod.into()).await;
            ensure(got.as_deref() == Some(want), || {
                format!("{pod:?} is routed to {got:?}")
            })?;
        }
        Ok(())
    })
}

fn removed_node(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let overlay = f.open().await;
        let peers = [route(f, 1).await, route(f, 2).await];
        overlay.reconcile(&peers).await?;
        overlay.reconcile(&peers[1..]).await?;
        let got = f.route([10, 42, 1, 9].into()).await;
        ensure(got.is_none(), || {
            format!("the pod is still routed to {got:?}")
        })
    })
}

fn mtu_fits(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let mtu = f.open().await.mtu(1500);
        ensure((1280..=1500).contains(&mtu), || {
            format!("pod MTU {mtu} is outside 1280..=1500")
        })
    })
}
