//! The contract of [`PolicyDataplane`].

use super::{Failure, Level, TestCase, TestFuture, must};
use crate::{
    AllowRule, ErrorKind, PodPolicy, PolicyDataplane, PolicyDelta, PolicyState, PortRange, Protocol,
};
use async_trait::async_trait;
use std::{fmt, net::IpAddr, sync::Arc};

/// Makes what is tested, and tries connections through it.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// A new one, without policies.
    async fn open(&self) -> Arc<dyn PolicyDataplane>;

    /// Three pods that listen for TCP on ports 80 and 81.
    fn pods(&self) -> [IpAddr; 3];

    /// Whether a connection passes the one that was opened last.
    async fn connects(&self, from: IpAddr, to: IpAddr, port: u16) -> bool;
}

#[allow(deprecated)]
pub use crate::compat::testing::policy::clauses;

type Contract = TestCase<dyn Fixture>;

/// Everything that must hold.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("without a policy everything passes", Level::Basic, |f| {
                open(f)
            }),
            TestCase::new("only allowed peers reach a pod", Level::Basic, |f| {
                ingress(f)
            }),
            TestCase::new("a pod reaches only allowed peers", Level::Basic, |f| {
                egress(f)
            }),
            TestCase::new(
                "a change that does not follow changes nothing",
                Level::Basic,
                |f| gap(f),
            ),
        ]
    }
}

async fn table(
    f: &dyn Fixture,
    want: impl Fn(usize, usize, u16) -> bool + Send,
) -> Result<(), Failure> {
    let pods = f.pods();
    for (i, from) in pods.iter().enumerate() {
        for (j, to) in pods.iter().enumerate().filter(|(j, _)| *j != i) {
            for port in [80, 81] {
                let got = f.connects(*from, *to, port).await;
                let as_wanted = got == want(i, j, port);
                must(as_wanted, || format!("pod {i} to {j}, port {port}: {got}"))?;
            }
        }
    }
    Ok(())
}

fn open(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        f.open().await.resync(&PolicyState::new(1)).await?;
        table(f, |_, _, _| true).await
    })
}

fn only(peer: IpAddr, port: u16) -> (String, Vec<ipnet::IpNet>, Vec<AllowRule>) {
    let allow = AllowRule::peers("friends").with_ports(PortRange::new(Protocol::Tcp, port, port));
    ("friends".into(), vec![peer.into()], vec![allow])
}

fn ingress(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (plane, pods) = (f.open().await, f.pods());
        let (set, peers, allow) = only(pods[1], 80);
        let state = PolicyState::new(1)
            .with_peers(set, peers)
            .with_pod(pods[0], PodPolicy::new(Some(allow), None));
        plane.resync(&state).await?;
        table(f, |from, to, port| to != 0 || (from, port) == (1, 80)).await?;
        // The friends change, and no rule does
        let delta = PolicyDelta::new(1, 2).with_peers("friends", Some(vec![pods[2].into()]));
        plane.apply(&delta).await?;
        table(f, |from, to, port| to != 0 || (from, port) == (2, 80)).await
    })
}

fn egress(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (plane, pods) = (f.open().await, f.pods());
        let (set, peers, allow) = only(pods[1], 81);
        let state = PolicyState::new(1)
            .with_peers(set, peers)
            .with_pod(pods[0], PodPolicy::new(None, Some(allow)));
        plane.resync(&state).await?;
        table(f, |from, to, port| from != 0 || (to, port) == (1, 81)).await
    })
}

fn gap(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let (plane, pods) = (f.open().await, f.pods());
        let closed = PodPolicy::new(Some(vec![]), None);
        let state = PolicyState::new(4).with_pod(pods[0], closed);
        plane.resync(&state).await?;
        let late = plane
            .apply(&PolicyDelta::new(5, 6).with_pod(pods[0], None))
            .await;
        let told = matches!(&late, Err(e) if e.kind == ErrorKind::Gap { have: 4, from: 5 });
        must(told, || format!("at 4, and a change from 5 gave {late:?}"))?;
        table(f, |_, to, _| to != 0).await
    })
}
