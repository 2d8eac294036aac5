//! The contract of [`Ipam`].

use super::{Failure, Level, TestCase, TestFuture, must};
use crate::{AddressRequest, AttachKey, ErrorKind, Ipam};
use async_trait::async_trait;
use std::{collections::BTreeSet, fmt, net::IpAddr, sync::Arc};

/// The network that a [`Fixture`] hands out from: five addresses.
pub const NETWORK: &str = "10.99.0.0/29";

/// Makes what is tested.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// A new one with no leases, over [`NETWORK`].
    async fn open(&self) -> Arc<dyn Ipam>;

    /// The one that was opened last, as it comes back after a power cut. `None`: it does not come back.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn Ipam>> {
        None
    }
}

#[allow(deprecated)]
pub use crate::compat::testing::ipam::clauses;

type Contract = TestCase<dyn Fixture>;

/// Everything that must hold.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("a key keeps its lease", Level::Basic, |f| same(f)),
            TestCase::new("no address has two owners", Level::Basic, |f| distinct(f)),
            TestCase::new("a released address can be had again", Level::Basic, |f| {
                reused(f)
            }),
            TestCase::new(
                "a wanted address is given, but not twice",
                Level::Basic,
                |f| wanted(f),
            ),
            TestCase::new("leases that are not retained end", Level::Basic, |f| {
                retained(f)
            }),
            TestCase::new("a lease outlives a crash", Level::Durable, |f| durable(f)),
        ]
    }
}

fn key(n: usize) -> AttachKey {
    AttachKey::new("pods", format!("sandbox-{n}"), "eth0")
}

fn any() -> AddressRequest {
    AddressRequest::default()
}

fn same(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        let first = ipam.allocate(&key(1), &any()).await?;
        ipam.allocate(&key(2), &any()).await?;
        let again = ipam.allocate(&key(1), &any()).await?;
        must(first == again, || format!("{first:?}, then {again:?}"))
    })
}

fn distinct(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        let mut seen = BTreeSet::new();
        for n in 0..5 {
            for address in ipam.allocate(&key(n), &any()).await?.addresses {
                must(seen.insert(address), || {
                    format!("{address} was given twice")
                })?;
            }
        }
        let sixth = ipam.allocate(&key(5), &any()).await;
        let exhausted = matches!(&sixth, Err(e) if e.kind == ErrorKind::Exhausted);
        must(exhausted, || {
            format!("five addresses, and the sixth key got {sixth:?}")
        })
    })
}

fn reused(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        for n in 0..20 {
            ipam.allocate(&key(n), &any()).await?;
            ipam.release(&key(n)).await?;
            ipam.release(&key(n)).await?;
        }
        Ok(())
    })
}

fn wanted(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        let four = IpAddr::from([10, 99, 0, 4]);
        let request = AddressRequest::of([four]);
        let lease = ipam.allocate(&key(1), &request).await?;
        let given = lease.addresses.iter().any(|a| a.addr() == four);
        must(given, || format!("asked for {four}, got {lease:?}"))?;
        let second = ipam.allocate(&key(2), &request).await;
        must(second.is_err(), || format!("{four} was given to two"))?;
        let broadcast = AddressRequest::of([IpAddr::from([10, 99, 0, 7])]);
        let got = ipam.allocate(&key(3), &broadcast).await;
        must(got.is_err(), || "the broadcast address was leased".into())
    })
}

fn retained(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        for n in 0..5 {
            ipam.allocate(&key(n), &any()).await?;
        }
        let kept = ipam.allocate(&key(3), &any()).await?;
        let gone = ipam.retain(&[key(3), key(9)].into()).await?;
        let want = [key(0), key(1), key(2), key(4)];
        must(gone.iter().eq(&want), || format!("ended {gone:?}"))?;
        let still = ipam.allocate(&key(3), &any()).await?;
        must(still == kept, || format!("{kept:?} became {still:?}"))?;
        for n in 10..14 {
            ipam.allocate(&key(n), &any()).await?;
        }
        Ok(())
    })
}

fn durable(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let ipam = f.open().await;
        let first = ipam.allocate(&key(1), &any()).await?;
        let second = ipam.allocate(&key(2), &any()).await?;
        ipam.release(&key(2)).await?;
        drop(ipam);
        let ipam = f.crash_and_reopen().await.ok_or(Failure::Skipped)?;
        for n in 3..7 {
            let lease = ipam.allocate(&key(n), &any()).await?;
            must(lease != first, || {
                format!("{first:?} was given away after a crash")
            })?;
        }
        let again = ipam.allocate(&key(1), &any()).await?;
        must(again == first, || format!("{first:?} became {again:?}"))?;
        let gone = ipam.retain(&BTreeSet::new()).await?;
        must(!gone.contains(&key(2)), || {
            format!("{second:?} came back after its release")
        })
    })
}
