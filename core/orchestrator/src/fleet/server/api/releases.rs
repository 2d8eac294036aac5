//! The requests that are refused to keep policies and updates from servers of the release without
//! them. The backend's module of this name has the rule.

use super::Api;
use crate::fleet::{
    error::{Error, ErrorKind, Result},
    work::Spec,
};

impl<W: Spec> Api<W> {
    /// Refuses `op` while an earlier server is a member. Call it after a linearizable read, which
    /// brings the members up to date.
    pub(super) async fn check_releases(&self, op: &'static str, name: &str) -> Result<()> {
        let earlier = self.servers.earlier().await.map_err(Error::store)?;
        if earlier.is_empty() {
            return Ok(());
        }
        let why = format!(
            "the fleet has servers of a release without policies and updates; upgrade or remove {}",
            earlier.join(", ")
        );
        Err(Error::new(ErrorKind::Invalid, op, name, why))
    }

    /// Refuses work with a kept place, a lease, a gang or a queue while a server would ignore that.
    pub(super) async fn check_fixed_settings(&self, name: &str) -> Result<()> {
        let lacking = self.servers.without_fixed_settings().await;
        let lacking = lacking.map_err(Error::store)?;
        if lacking.is_empty() {
            return Ok(());
        }
        let why = format!(
            "the fleet has servers of a release without kept places, leases, gangs and queues; \
             upgrade or remove {}",
            lacking.join(", ")
        );
        Err(Error::new(ErrorKind::Invalid, "create", name, why))
    }

    /// Refuses the join of an earlier server while there is work that it would damage.
    pub(super) async fn check_earlier_join(&self) -> Result<()> {
        // A current server also joins in this way, after an earlier one has rejected its request.
        let earlier = self.servers.earlier().await.map_err(Error::store)?;
        if !earlier.is_empty() {
            return Ok(());
        }

        self.work.ready().await;
        let all = self.work.list();
        let Some(work) = all.iter().find(|it| it.is_guarded() || it.lacks_guard()) else {
            return Ok(());
        };
        let why = format!(
            "the work {} has a policy or other state that this server's release cannot keep; upgrade it",
            work.name()
        );
        Err(Error::new(ErrorKind::Invalid, "join", "the fleet", why))
    }
}
