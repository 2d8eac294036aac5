//! Distortions of a network plugin.

use super::{assert_all_caught, runtimes, under_cluster, under_orchestrator};
use Distortion::*;
use luthier::{
    async_trait,
    net::{
        AttachKey, AttachRequest, AttachTarget, Attachment, Capabilities, Error, ErrorKind,
        MemoryIpam, NetworkPlugin, Result, Simulated,
        testing::attach::{Fixture, verify_strict},
    },
};
use std::{collections::BTreeSet, sync::Arc};

pub(super) type Network = Arc<dyn NetworkPlugin>;

#[derive(Copy, Clone, Debug)]
enum Distortion {
    Declared(fn(&mut Capabilities)),
    Status(fn(&mut Result<()>)),
    Request(fn(&mut AttachRequest)),
    Attached(fn(&mut Attachment)),
    Checked(fn(&mut Result<()>)),
    Live(fn(&mut BTreeSet<AttachKey>)),
    Collected(fn(&mut Vec<AttachKey>)),
    SkipsDetach,
    DetachNeedsAttachment,
    DetachesAll,
    DetachLeaksAddress,
}

const CAUGHT: &[(&str, Distortion)] = named![
    Declared(|c| c.host_ports = false),
    Declared(|c| c.bandwidth = false),
    Status(|r| *r = Err(failure())),
    Request(|r| r.key.network = "pods".into()),
    Request(|r| r.key.sandbox.truncate(4)),
    Attached(|a| a.key.interface.clear()),
    Attached(|a| a.addresses.clear()),
    Attached(|a| a.addresses[0] = a.addresses[0].trunc()),
    Checked(|r| *r = Ok(())),
    Checked(|r| *r = Err(failure())),
    Live(BTreeSet::clear),
    Collected(|keys| keys.truncate(1)),
    SkipsDetach,
    DetachNeedsAttachment,
    DetachesAll,
    DetachLeaksAddress,
];

const HARMLESS: &[(&str, Distortion)] = named![
    Request(|r| r.labels.clear()),
    Attached(|a| *a = Attachment::new(a.key.clone(), a.addresses.clone()).with_mtu(1)),
    Collected(|keys| keys.reverse()),
];

#[tokio::test]
async fn each_distortion_of_a_network_fails_the_contract() {
    verify_strict(&Request(|_| ())).await.assert_passed();
    assert_all_caught(CAUGHT, async |d| !verify_strict(&d).await.passed()).await;
}

#[test]
fn other_distortions_of_a_network_break_no_consumer() {
    for (name, distortion) in HARMLESS {
        println!("{name}");
        luthier::sim::run(1, async |sim| {
            let runtime = || runtimes::simulated(&sim.env);
            under_cluster::node(&sim.env, runtime(), distortion.open().await).await;
            under_orchestrator::node(&sim, runtime(), distortion.open().await).await;
        });
    }
}

pub(super) fn simulated() -> Network {
    let addresses = MemoryIpam::new(["10.42.0.0/28".parse().unwrap()]);
    Arc::new(Simulated::new(Arc::new(addresses)))
}

fn failure() -> Error {
    Error::new(ErrorKind::NotReady("distorted".into()), "use", "network")
}

#[async_trait]
impl Fixture for Distortion {
    async fn open(&self) -> Network {
        Arc::new(Distorted(simulated(), *self))
    }

    async fn place(&self, sandbox: &str) -> AttachTarget {
        AttachTarget::Simulated(sandbox.into())
    }

    fn capacity(&self) -> Option<usize> {
        Some(16)
    }
}

#[derive(Debug)]
struct Distorted(Network, Distortion);

#[async_trait]
impl NetworkPlugin for Distorted {
    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.0.capabilities();
        apply!(self.1, Declared, &mut capabilities);
        capabilities
    }

    async fn status(&self) -> Result<()> {
        let mut result = self.0.status().await;
        apply!(self.1, Status, &mut result);
        result
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let mut request = request.clone();
        apply!(self.1, Request, &mut request);
        let mut attachment = self.0.attach(&request).await?;
        apply!(self.1, Attached, &mut attachment);
        Ok(attachment)
    }

    async fn check(&self, attachment: &Attachment) -> Result<()> {
        let mut result = self.0.check(attachment).await;
        apply!(self.1, Checked, &mut result);
        result
    }

    async fn detach(
        &self,
        key: &AttachKey,
        target: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()> {
        match self.1 {
            SkipsDetach => return Ok(()),
            DetachNeedsAttachment if attachment.is_none() => return Ok(()),
            DetachesAll => self.0.teardown().await?,
            DetachLeaksAddress => {
                let leaked = AttachKey::new("leaked", &key.sandbox, "eth0");
                let target = self.1.place("leaked").await;
                self.0.attach(&AttachRequest::new(leaked, target)).await?;
            }
            _ => {}
        }
        self.0.detach(key, target, attachment).await
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let mut live = live.clone();
        apply!(self.1, Live, &mut live);
        let mut removed = self.0.gc(&live).await?;
        removed.retain(|key| key.network != "leaked");
        apply!(self.1, Collected, &mut removed);
        Ok(removed)
    }
}
