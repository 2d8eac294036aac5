//! The contract of [`Overlay`].

use super::{Level, TestCase, TestFuture, must};
use crate::{NodeRoute, Overlay};
use async_trait::async_trait;
use std::{fmt, net::IpAddr, sync::Arc};

/// Makes what is tested.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// A new one, without routes.
    async fn open(&self) -> Arc<dyn Overlay>;

    /// The node to which the one that was opened last sends packets for `pod`.
    async fn route(&self, pod: IpAddr) -> Option<String>;
}

#[allow(deprecated)]
pub use crate::compat::testing::overlay::clauses;

type Contract = TestCase<dyn Fixture>;

/// Everything that must hold.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("each pod is reached through its node", Level::Basic, |f| {
                routed(f)
            }),
            TestCase::new("a node that left gets no packets", Level::Basic, |f| {
                left(f)
            }),
            TestCase::new("its packets fit into the nodes' own", Level::Basic, |f| {
                fits(f)
            }),
        ]
    }
}

fn route(n: u8) -> NodeRoute {
    let pods = format!("10.42.{n}.0/24").parse().expect("a network");
    NodeRoute::new(format!("n{n}"), vec![pods], vec![[192, 0, 2, n].into()])
}

fn routed(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let overlay = f.open().await;
        overlay.reconcile(&[route(1), route(2)]).await?;
        overlay.reconcile(&[route(1), route(2)]).await?;
        for (pod, want) in [([10, 42, 1, 9], "n1"), ([10, 42, 2, 9], "n2")] {
            let got = f.route(pod.into()).await;
            must(got.as_deref() == Some(want), || {
                format!("{pod:?} by way of {got:?}")
            })?;
        }
        Ok(())
    })
}

fn left(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let overlay = f.open().await;
        overlay.reconcile(&[route(1), route(2)]).await?;
        overlay.reconcile(&[route(2)]).await?;
        let got = f.route([10, 42, 1, 9].into()).await;
        must(got.is_none(), || format!("still by way of {got:?}"))
    })
}

fn fits(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let mtu = f.open().await.mtu(1500);
        must((1280..=1500).contains(&mtu), || {
            format!("{mtu} bytes over 1500")
        })
    })
}
