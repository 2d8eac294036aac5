//! The remedy for a range of the cluster that something else on the machine uses.
//!
//! The pod network reports only the conflict: it does not know which setting chose a range.

use crate::terms::{
    CHANGE_CLUSTER_CIDR, CHANGE_SERVICE_CIDR, CLUSTER_CIDR, CLUSTER_DNS, PURGE, SERVICE_CIDR,
};
use luthier_env::{Message, message};
use luthier_net::{
    Error, ErrorKind, NetworkPlugin, NetworkWrapper, NodeRanges, Result, TakenRange,
};
use std::sync::Arc;

/// A plugin whose errors about a taken range end with the remedy. They reach the log and the
/// Node's condition.
#[derive(Debug)]
pub(super) struct WithRemedies {
    pub(super) plugin: Arc<dyn NetworkPlugin>,
}

#[async_trait::async_trait]
impl NetworkWrapper for WithRemedies {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.plugin
    }

    async fn status(&self) -> Result<()> {
        let status = self.plugin.status().await;
        status.map_err(add_remedy)
    }

    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        let configured = self.plugin.configure(ranges).await;
        configured.map_err(add_remedy)
    }
}

/// Appends the remedy if `error` is about a taken range. Any other error is returned as it is.
fn add_remedy(mut error: Error) -> Error {
    if let Some(remedy) = remedy(&error) {
        error.kind = match &error.kind {
            ErrorKind::NotReady(why) => ErrorKind::NotReady(format!("{why}. {remedy}")),
            taken => ErrorKind::Failed(format!("{taken}. {remedy}")),
        };
    }
    error
}

/// Returns the text of `error`, with the remedy if it is about a taken range.
pub(super) fn with_remedy(error: &Error) -> Message {
    match remedy(error) {
        Some(remedy) => message!("{error}. {remedy}"),
        None => Message::new(error),
    }
}

fn remedy(error: &Error) -> Option<Message> {
    let change = match error.taken_range() {
        Some(TakenRange::Pods) => {
            message!(
                "start a server with another {CLUSTER_CIDR} and {CHANGE_CLUSTER_CIDR}, then \
                 delete this Node and restart it"
            )
        }
        Some(TakenRange::Services) => {
            message!("start a server with another {SERVICE_CIDR} and {CHANGE_SERVICE_CIDR}")
        }
        Some(TakenRange::DnsAddress) => message!("choose another address with {CLUSTER_DNS}"),
        _ => return None,
    };

    Some(message!(
        "If a leftover cluster has it, use {PURGE} on that cluster's data directory. Otherwise \
         {change}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(kind: ErrorKind, range: TakenRange) -> ErrorKind {
        let error = Error::new(kind, "set up", "luthier1").with_source(range);
        add_remedy(error).kind
    }

    #[test]
    fn taken_range_names_its_setting_and_the_removal_of_a_leftover_cluster() {
        for (range, setting) in [
            (TakenRange::Pods, "`with_cluster_cidr`"),
            (TakenRange::Services, "`with_service_cidr`"),
            (TakenRange::DnsAddress, "`ClusterNetwork::with_dns`"),
        ] {
            let what = "10.42.0.0/24 (by another cluster's luthier2)";
            let taken = ErrorKind::Taken(what.to_owned());
            let not_ready = explained(ErrorKind::NotReady(taken.to_string()), range);
            assert!(matches!(not_ready, ErrorKind::NotReady(_)), "{not_ready}");

            for text in [explained(taken, range).to_string(), not_ready.to_string()] {
                for expected in [what, setting, "`Worker::purge`"] {
                    assert!(text.contains(expected), "{text}");
                }
            }
        }
    }

    #[test]
    fn other_error_is_unchanged() {
        for kind in [
            ErrorKind::Taken("host port 80/tcp".into()),
            ErrorKind::NotReady("the pod range 10.42.0.0/24 is being set up".into()),
        ] {
            let error = Error::new(kind.clone(), "set up", "luthier1");
            assert_eq!(add_remedy(error).kind, kind);
        }
    }
}
