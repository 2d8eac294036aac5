//! A minimal [`NetworkPlugin`].

use async_trait::async_trait;
use ipnet::Ipv4Net;
use luthier::net::{
    AttachKey, AttachRequest, AttachTarget, Attachment, Capabilities, Error, ErrorKind,
    NetworkPlugin, Result,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

/// A network plugin that gives each simulated sandbox the lowest free address of a subnet.
///
/// It only tracks addresses, and creates no interfaces.
#[derive(Debug)]
pub struct SimpleNetwork {
    subnet: Ipv4Net,
    attachments: Mutex<BTreeMap<AttachKey, Attachment>>,
}

impl SimpleNetwork {
    /// Creates a plugin that allocates addresses from `subnet`.
    pub fn new(subnet: Ipv4Net) -> Self {
        Self {
            subnet,
            attachments: Mutex::default(),
        }
    }

    fn attachments(&self) -> MutexGuard<'_, BTreeMap<AttachKey, Attachment>> {
        self.attachments
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl NetworkPlugin for SimpleNetwork {
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    async fn status(&self) -> Result<()> {
        Ok(())
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        let error = |kind| Error::new(kind, "attach", request.key.to_string());
        // Reject what the plugin cannot provide, instead of ignoring it.
        if !matches!(request.place, AttachTarget::Simulated(_)) {
            return Err(error(ErrorKind::Unsupported(
                "real network namespaces".into(),
            )));
        }
        if !request.host_ports.is_empty() || request.bandwidth.is_some() {
            return Err(error(ErrorKind::Unsupported(
                "host ports and bandwidth limits".into(),
            )));
        }

        // `attach` is idempotent: a repeated call returns the same address.
        let mut attachments = self.attachments();
        if let Some(existing) = attachments.get(&request.key) {
            return Ok(existing.clone());
        }

        let used: BTreeSet<_> = attachments
            .values()
            .map(|a| a.addresses[0].addr())
            .collect();
        let free = self
            .subnet
            .hosts()
            .find(|&host| !used.contains(&host.into()));
        let address = free.ok_or_else(|| error(ErrorKind::Exhausted))?;
        let attachment = Attachment::new(request.key.clone(), vec![Ipv4Net::from(address).into()]);
        attachments.insert(request.key.clone(), attachment.clone());
        Ok(attachment)
    }

    async fn check(&self, attachment: &Attachment) -> Result<()> {
        if self.attachments().get(&attachment.key) == Some(attachment) {
            return Ok(());
        }
        let kind = ErrorKind::NotAttached("the attachment is missing or has changed".into());
        Err(Error::new(kind, "check", attachment.key.to_string()))
    }

    async fn detach(
        &self,
        key: &AttachKey,
        _target: Option<&AttachTarget>,
        _attachment: Option<&Attachment>,
    ) -> Result<()> {
        self.attachments().remove(key);
        Ok(())
    }

    async fn gc(&self, live: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        let mut attachments = self.attachments();
        let removed = attachments.extract_if(.., |key, _| !live.contains(key));
        Ok(removed.map(|(key, _)| key).collect())
    }
}
