//! A plugin whose addresses come from a separate [`Ipam`].

use crate::{
    AddressRequest, AttachKey, AttachRequest, AttachTarget, Attachment, Error, ErrorKind, Ipam,
    NetworkPlugin, NetworkWrapper, NodeRanges, Result,
};
use ipnet::IpNet;
use luthier_env::lock;
use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex, MutexGuard},
};

type OpenIpam = Box<dyn Fn(&[IpNet]) -> Result<Arc<dyn Ipam>> + Send + Sync>;

/// A wrapper that leases each attachment's addresses, and asks the plugin for exactly those.
///
/// A lease is taken before its interface exists and released after it is gone, so `gc` finds
/// whatever a crash or a failed `attach` leaves. [`Wrapped`](crate::Wrapped) makes a plugin of it.
pub struct Leasing {
    plugin: Arc<dyn NetworkPlugin>,
    open: OpenIpam,
    opened: Mutex<Option<Opened>>,
}

struct Opened {
    ranges: Vec<IpNet>,
    ipam: Arc<dyn Ipam>,
}

impl fmt::Debug for Leasing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Leasing").field(&self.plugin).finish()
    }
}

impl Leasing {
    /// Creates the wrapper, which calls `open` whenever the node's pod ranges change. `ranges` are
    /// those of an earlier run, with which a node that cannot reach its server still attaches pods.
    ///
    /// # Errors
    /// That of `open`, which is called at once unless `ranges` is empty.
    pub fn new(
        plugin: Arc<dyn NetworkPlugin>,
        open: impl Fn(&[IpNet]) -> Result<Arc<dyn Ipam>> + Send + Sync + 'static,
        ranges: &[IpNet],
    ) -> Result<Self> {
        let leasing = Self {
            plugin,
            open: Box::new(open),
            opened: Mutex::default(),
        };
        leasing.follow(ranges)?;
        Ok(leasing)
    }

    fn follow(&self, ranges: &[IpNet]) -> Result<()> {
        let mut opened = self.opened();
        if !ranges.is_empty() && opened.as_ref().is_none_or(|old| old.ranges != ranges) {
            *opened = Some(Opened {
                ipam: (self.open)(ranges)?,
                ranges: ranges.to_vec(),
            });
        }
        Ok(())
    }

    fn opened(&self) -> MutexGuard<'_, Option<Opened>> {
        lock(&self.opened)
    }

    fn ipam(&self) -> Option<Arc<dyn Ipam>> {
        self.opened().as_ref().map(|opened| opened.ipam.clone())
    }

    async fn retain(&self, live: &BTreeSet<AttachKey>) -> Result<()> {
        match self.ipam() {
            Some(ipam) => ipam.retain(live).await.map(drop),
            None => Ok(()),
        }
    }
}

fn not_open() -> Error {
    let why = "the node has no pod range (spec.podCIDR) yet, or its IPAM could not be opened";
    Error::new(ErrorKind::NotReady(why.into()), "use", "pod network")
}

#[async_trait::async_trait]
impl NetworkWrapper for Leasing {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.plugin
    }

    async fn status(&self) -> Result<()> {
        self.plugin.status().await?;
        self.ipam().map(drop).ok_or_else(not_open)
    }

    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        let configured = self.plugin.configure(ranges).await;
        self.follow(&ranges.pods).and(configured)
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let ipam = self.ipam().ok_or_else(not_open)?;
        let wanted = AddressRequest::of(request.addresses.iter().copied());
        let lease = ipam.allocate(&request.key, &wanted).await?;

        let mut request = request.clone();
        request.addresses = lease.addresses.iter().map(IpNet::addr).collect();
        self.plugin.attach(&request).await
    }

    async fn detach(
        &self,
        key: &AttachKey,
        place: Option<&AttachTarget>,
        attachment: Option<&Attachment>,
    ) -> Result<()> {
        self.plugin.detach(key, place, attachment).await?;
        match self.ipam() {
            Some(ipam) => ipam.release(key).await,
            None => Ok(()),
        }
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let detached = self.plugin.gc(live).await?;
        self.retain(live).await?;
        Ok(detached)
    }

    async fn teardown(&self) -> Result<()> {
        self.plugin.teardown().await?;
        self.retain(&BTreeSet::new()).await
    }
}
