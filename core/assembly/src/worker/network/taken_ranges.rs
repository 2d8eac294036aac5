//! The remedy for a range of the cluster that something else on the machine uses.
//!
//! The pod network reports only the conflict: it does not know which setting chose a range.

use crate::wording::Wording;
use luthier_net::{Error, ErrorKind, NetworkPlugin, NetworkWrapper, NodeRanges, Result};
use std::sync::Arc;

/// Each name that the pod network has for a range, and the way to choose another.
const CHANGES: [(&str, &str); 3] = [
    (
        "the pod range ",
        "start a server with another `with_cluster_cidr` and \
         `with_changed_setting(Setting::ClusterCidr)`, then delete this Node and restart it",
    ),
    (
        "the service range ",
        "start a server with another `with_service_cidr` and \
         `with_changed_setting(Setting::ServiceCidr)`",
    ),
    (
        "the DNS address ",
        "choose another address with `ClusterNetwork::with_dns`",
    ),
];

/// A plugin whose errors about a taken range end with the remedy. They reach the log and the
/// Node's condition.
#[derive(Debug)]
pub(super) struct WithRemedies {
    pub(super) plugin: Arc<dyn NetworkPlugin>,
    pub(super) wording: Wording,
}

#[async_trait::async_trait]
impl NetworkWrapper for WithRemedies {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.plugin
    }

    async fn status(&self) -> Result<()> {
        let status = self.plugin.status().await;
        status.map_err(|error| add_remedy(error, self.wording))
    }

    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        let configured = self.plugin.configure(ranges).await;
        configured.map_err(|error| add_remedy(error, self.wording))
    }
}

/// Appends the remedy if `error` is about a taken range. Any other error is returned as it is.
pub(super) fn add_remedy(mut error: Error, wording: Wording) -> Error {
    // A status has only the text of the error that keeps the plugin from being ready.
    let text = error.kind.to_string();
    let is_taken = text.ends_with(" is taken");
    let found = CHANGES.iter().find(|(range, _)| text.contains(*range));
    let Some((_, change)) = found.filter(|_| is_taken) else {
        return error;
    };

    let remedy = wording.apply(format!(
        "If a leftover cluster has it, use `Worker::purge` on that cluster's data directory. \
         Otherwise {change}"
    ));
    error.kind = match &error.kind {
        ErrorKind::NotReady(why) => ErrorKind::NotReady(format!("{why}. {remedy}")),
        _ => ErrorKind::Failed(format!("{text}. {remedy}")),
    };
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(kind: ErrorKind) -> ErrorKind {
        add_remedy(Error::new(kind, "set up", "luthier1"), Wording::default()).kind
    }

    #[test]
    fn taken_range_names_its_setting_and_the_removal_of_a_leftover_cluster() {
        for (what, setting) in [
            ("the pod range 10.42.0.0/24", "`with_cluster_cidr`"),
            ("the service range 10.43.0.0/16", "`with_service_cidr`"),
            ("the DNS address 10.0.0.10", "`ClusterNetwork::with_dns`"),
        ] {
            let taken = ErrorKind::Taken(format!("{what} (by another cluster's luthier2)"));
            let not_ready = explained(ErrorKind::NotReady(taken.to_string()));
            assert!(matches!(not_ready, ErrorKind::NotReady(_)), "{not_ready}");

            for text in [explained(taken).to_string(), not_ready.to_string()] {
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
            assert_eq!(explained(kind.clone()), kind);
        }
    }
}
