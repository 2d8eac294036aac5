//! The contract of [`NetworkPlugin`].

use super::{Failure, Level, TestCase, TestFuture, must};
use crate::{AttachKey, AttachRequest, AttachTarget, ErrorKind, NetworkPlugin};
use async_trait::async_trait;
use std::{collections::BTreeSet, fmt, sync::Arc};

/// Makes what is tested.
#[async_trait]
pub trait Fixture: fmt::Debug + Send + Sync {
    /// A new one, with room for at least ten sandboxes.
    async fn open(&self) -> Arc<dyn NetworkPlugin>;

    /// A place that nothing is plugged into, of a kind that the plugin knows; another one for each `sandbox`.
    async fn place(&self, sandbox: &str) -> AttachTarget;

    /// The one that was opened last, as it comes back after the agent was killed. `None`: it does not come back.
    async fn crash_and_reopen(&self) -> Option<Arc<dyn NetworkPlugin>> {
        None
    }
}

#[allow(deprecated)]
pub use crate::compat::testing::attach::clauses;

type Contract = TestCase<dyn Fixture>;

/// Everything that must hold.
pub fn test_cases() -> &'static [Contract] {
    const {
        &[
            TestCase::new("attaching twice is attaching once", Level::Basic, |f| {
                repeated(f)
            }),
            TestCase::new("sandboxes have addresses of their own", Level::Basic, |f| {
                own(f)
            }),
            TestCase::new("a check sees what is gone", Level::Basic, |f| checked(f)),
            TestCase::new("what is gone can be detached", Level::Basic, |f| {
                detached(f)
            }),
            TestCase::new("collection takes all but the living", Level::Basic, |f| {
                collected(f)
            }),
            TestCase::new("an attachment outlives the agent", Level::Durable, |f| {
                durable(f)
            }),
            TestCase::new("teardown removes every attachment", Level::Basic, |f| {
                torn_down(f)
            }),
        ]
    }
}

async fn request(f: &dyn Fixture, sandbox: &str) -> AttachRequest {
    let key = AttachKey::new("pods", sandbox, "eth0");
    AttachRequest::new(key, f.place(sandbox).await)
}

fn repeated(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        network.status().await?;
        let r = request(f, "a").await;
        let (first, again) = (network.attach(&r).await?, network.attach(&r).await?);
        must(first == again, || format!("{first:?}, then {again:?}"))?;
        must(!first.addresses.is_empty(), || "no address".into())?;
        network.detach(&r.key, Some(&r.place), Some(&first)).await?;
        Ok(())
    })
}

fn own(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let mut seen = BTreeSet::new();
        for name in ["a", "b", "c"] {
            for address in network.attach(&request(f, name).await).await?.addresses {
                let new = seen.insert(address.addr());
                must(new, || format!("{address} was given twice"))?;
            }
        }
        network.gc(&BTreeSet::new()).await?;
        Ok(())
    })
}

fn checked(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let r = request(f, "a").await;
        let attachment = network.attach(&r).await?;
        network.check(&attachment).await?;
        network
            .detach(&r.key, Some(&r.place), Some(&attachment))
            .await?;
        let seen = network.check(&attachment).await;
        let told = matches!(&seen, Err(e) if matches!(e.kind, ErrorKind::NotAttached(_)));
        must(told, || format!("detached, and the check said {seen:?}"))
    })
}

fn detached(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let r = request(f, "a").await;
        network.detach(&r.key, None, None).await?;
        network.attach(&r).await?;
        network.detach(&r.key, None, None).await?;
        network.detach(&r.key, Some(&r.place), None).await?;
        let left = network.gc(&BTreeSet::new()).await?;
        must(left.is_empty(), || format!("left over: {left:?}"))
    })
}

fn collected(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let (a, b) = (request(f, "a").await, request(f, "b").await);
        network.attach(&a).await?;
        let kept = network.attach(&b).await?;
        let gone = network.gc(&[b.key.clone()].into()).await?;
        must(gone == [a.key], || format!("collected {gone:?}"))?;
        network.check(&kept).await?;
        network.gc(&BTreeSet::new()).await?;
        Ok(())
    })
}

fn torn_down(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let attachment = network.attach(&request(f, "a").await).await?;
        network.teardown().await?;
        network.teardown().await?;
        let seen = network.check(&attachment).await;
        let gone = matches!(&seen, Err(e) if matches!(e.kind, ErrorKind::NotAttached(_)));
        must(gone, || format!("after teardown, check returned {seen:?}"))
    })
}

fn durable(f: &dyn Fixture) -> TestFuture<'_> {
    Box::pin(async move {
        let network = f.open().await;
        let r = request(f, "a").await;
        let first = network.attach(&r).await?;
        drop(network);
        let network = f.crash_and_reopen().await.ok_or(Failure::Skipped)?;
        network.check(&first).await?;
        let again = network.attach(&r).await?;
        must(first == again, || format!("{first:?}, then {again:?}"))?;
        network.gc(&BTreeSet::new()).await?;
        Ok(())
    })
}
