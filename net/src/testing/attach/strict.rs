//! The tests that the strict level adds. Each names a caller that relies on it.

use super::{Contract, Fixture, request};
use crate::{
    Attachment, Bandwidth, ErrorKind, HostPort, NetworkPlugin, Protocol,
    testing::{Failure, Level, TestCase, ensure},
};
use std::{collections::BTreeSet, future::poll_fn, task::Poll};

pub(super) const TEST_CASES: &[Contract] = &[
    TestCase::new(
        "an attachment has its key and unicast addresses",
        Level::Basic,
        |f| Box::pin(key_and_addresses(f)),
    ),
    TestCase::new(
        "concurrent attaches get distinct addresses",
        Level::Basic,
        |f| Box::pin(concurrent_attaches(f)),
    ),
    TestCase::new(
        "detach removes one key, which can attach again",
        Level::Basic,
        |f| Box::pin(detach_one(f)),
    ),
    TestCase::new("gc detaches every key that it returns", Level::Basic, |f| {
        Box::pin(gc_detaches(f))
    }),
    TestCase::new("an undeclared feature is rejected", Level::Basic, |f| {
        Box::pin(undeclared_features(f))
    }),
    TestCase::new("detach and gc release addresses", Level::Basic, |f| {
        Box::pin(releases_addresses(f))
    }),
];

/// Each agent names the network itself, and publishes the addresses. The kubelet adds labels.
async fn key_and_addresses(f: &dyn Fixture) -> Result<(), Failure> {
    let network = f.open().await;
    for name in ["pods", "fleet"] {
        let mut request = request(f, &format!("{name}-12-1")).await;
        request.key.network = name.to_owned();
        for label in ["namespace", "pod", "uid"] {
            request = request.with_label(label, "web");
        }

        let attachment = network.attach(&request).await?;
        ensure(attachment.key == request.key, || {
            format!("the key is {}, not {}", attachment.key, request.key)
        })?;
        for address in attachment.addresses.iter().map(|net| net.addr()) {
            ensure(!address.is_unspecified() && !address.is_multicast(), || {
                format!("{address} cannot be the address of a sandbox")
            })?;
        }
        network.check(&attachment).await?;
        network.gc(&BTreeSet::new()).await?;
    }
    Ok(())
}

/// Both agents start sandboxes in parallel.
async fn concurrent_attaches(f: &dyn Fixture) -> Result<(), Failure> {
    let network = f.open().await;
    let mut requests = vec![];
    for name in ["a", "b", "c", "d"] {
        requests.push(request(f, name).await);
    }

    let mut calls = Vec::from_iter(requests.iter().map(|request| network.attach(request)));
    let mut results = vec![];
    poll_fn(|cx| {
        calls.retain_mut(|call| call.as_mut().poll(cx).map(|r| results.push(r)).is_pending());
        if calls.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;

    let mut seen = BTreeSet::new();
    for result in results {
        let attachment = result?;
        for address in &attachment.addresses {
            ensure(seen.insert(address.addr()), || {
                format!("{address} was allocated twice")
            })?;
        }
        network.check(&attachment).await?;
    }
    network.gc(&BTreeSet::new()).await?;
    Ok(())
}

/// A fleet keeps no attachments, and uses a key again when a run begins anew.
async fn detach_one(f: &dyn Fixture) -> Result<(), Failure> {
    let network = f.open().await;
    let kept = network.attach(&request(f, "kept").await).await?;
    for knows_target in [true, false] {
        let request = request(f, "a").await;
        let attachment = network.attach(&request).await?;
        network.check(&attachment).await?;

        let target = knows_target.then_some(&request.place);
        network.detach(&request.key, target, None).await?;
        ensure_detached(&network, &attachment).await?;
        network.check(&kept).await?;
    }
    network.gc(&BTreeSet::new()).await?;
    Ok(())
}

/// An agent's live keys include sandboxes that it has not attached.
async fn gc_detaches(f: &dyn Fixture) -> Result<(), Failure> {
    let network = f.open().await;
    let a = network.attach(&request(f, "a").await).await?;
    let b = network.attach(&request(f, "b").await).await?;

    let live = [request(f, "unattached").await.key].into();
    let removed = network.gc(&live).await?;
    ensure(removed.len() == 2, || format!("gc removed {removed:?}"))?;
    ensure_detached(&network, &a).await?;
    ensure_detached(&network, &b).await
}

/// A fleet passes on ports without a look at the capabilities, and the kubelet admits pods by them.
async fn undeclared_features(f: &dyn Fixture) -> Result<(), Failure> {
    let network = f.open().await;
    let declared = network.capabilities();
    let port = HostPort::new(Protocol::Tcp, 8080, 80);
    let limit = Bandwidth::new(Some(1_000_000), None);
    for (is_declared, request) in [
        (
            declared.host_ports,
            request(f, "a").await.with_host_port(port),
        ),
        (
            declared.bandwidth,
            request(f, "b").await.with_bandwidth(limit),
        ),
    ] {
        if !is_declared {
            let result = network.attach(&request).await;
            let rejected = matches!(&result, Err(e) if matches!(e.kind, ErrorKind::Unsupported(_)));
            ensure(rejected, || format!("{request:?} returned {result:?}"))?;
        }
    }
    Ok(())
}

/// In its life, a node runs more sandboxes than it has addresses.
async fn releases_addresses(f: &dyn Fixture) -> Result<(), Failure> {
    let capacity = f.capacity().ok_or(Failure::Skipped)?;
    let network = f.open().await;
    for n in 0..2 * (capacity + 1) {
        let request = request(f, &format!("s{n}")).await;
        network.attach(&request).await?;
        if n <= capacity {
            network
                .detach(&request.key, Some(&request.place), None)
                .await?;
        } else {
            network.gc(&BTreeSet::new()).await?;
        }
    }
    Ok(())
}

async fn ensure_detached(
    network: &dyn NetworkPlugin,
    attachment: &Attachment,
) -> Result<(), Failure> {
    let result = network.check(attachment).await;
    let is_gone = matches!(&result, Err(e) if matches!(e.kind, ErrorKind::NotAttached(_)));
    ensure(is_gone, || {
        format!(
            "the check of the removed {} returned {result:?}",
            attachment.key
        )
    })
}
