//! The check that a server's store holds the cluster which its data directory remembers.
//!
//! Without it, a server that lost its store would serve an empty cluster under the old CA.

use super::{Options, Setting, datastore::Choice, settings, store};
use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{CLUSTER_ID_FILE, PEER_ADDRESS_FILE, remove_file},
    remote::{
        ClusterGuard,
        guard::{POSITION_FILE, Refusal},
    },
    terms::{CHANGE_DATASTORE, CHANGE_HISTORY, DATASTORE_ENDPOINTS},
};
use kube::Client;
use luthier_apiserver::timelines::{self, Mismatch, Start};
use luthier_env::{Env, Message, message};
use luthier_membership::{StoreEvidence, StorePlan};
use luthier_store::Store;

pub(crate) use crate::data_dir::RESTORED_FILE;

/// The traces of earlier runs in a data directory, as they were before this start.
pub(crate) struct Remembered {
    data: DataDir,
    choice: Choice,
    /// Whether a Raft store was opened here.
    had_store: bool,
    /// Whether an API server ran here. A first start may have ended before that.
    had_cluster: bool,
    /// Whether the operator has asked for this store, whichever cluster it holds.
    is_replaced: bool,
    is_restored: bool,
}

impl Remembered {
    pub(crate) fn read(data: &DataDir, choice: &Choice, options: &Options) -> Result<Self, Error> {
        let exists = |file: &str| data.join(file).exists();
        let is_replaced = options.changes.contains(&Setting::Datastore);
        let mut this = Self {
            data: data.clone(),
            choice: choice.clone(),
            had_store: false,
            had_cluster: false,
            is_replaced,
            is_restored: exists(RESTORED_FILE) || options.changes.contains(&Setting::History),
        };
        if is_replaced {
            return Ok(this);
        }

        ClusterGuard::check_saved_version(data.path())
            .map_err(|e| Error::message(ErrorKind::DataDir, e.to_string()))?;

        // Earlier releases left no position, and the first one did not record its datastore.
        let recorded = Choice::recorded(data.path())?;
        this.had_store = match &recorded {
            Some(recorded) => *recorded == Choice::Raft,
            None => *choice == Choice::Raft && exists(CLUSTER_ID_FILE),
        };
        this.had_cluster = exists(POSITION_FILE)
            || matches!(
                recorded,
                Some(Choice::Etcd(_) | Choice::Postgres(_) | Choice::Custom)
            )
            || (this.had_store && exists("kubeconfig"));
        Ok(this)
    }

    /// Decides how the server gets its store, and rejects a start that would replace a lost one.
    pub(crate) fn plan(&self, options: &Options, joins_others: bool) -> Result<StorePlan, Error> {
        if self.choice != Choice::Raft {
            return Ok(StorePlan::Open);
        }

        // Peers are left out: an operator who has lost all servers accepts that with these settings.
        let mut evidence = StoreEvidence::default();
        evidence.has_store = self.data.has_store();
        evidence.remembers_cluster = self.had_store || self.had_cluster;
        evidence.joins_others = joins_others;
        evidence.accepts_older = options.changes.contains(&Setting::History);
        let plan = evidence.plan();
        let plan = plan.map_err(|_| self.lost("is missing or incomplete"))?;

        if plan == StorePlan::Found {
            remove_file(&self.data.join(CLUSTER_ID_FILE))?;
        }
        #[cfg(feature = "etcd")]
        if !self.continues_history(plan) {
            super::snapshots::Ledger::clear(self.data.path())?;
        }
        self.warn_of_split(options);
        Ok(plan)
    }

    /// Returns whether the store is known to have all that this server has written before. Another
    /// store opens only once the record of the former one's ID is gone.
    #[cfg(feature = "etcd")]
    fn continues_history(&self, plan: StorePlan) -> bool {
        plan == StorePlan::Open
            && self.had_cluster
            && !self.is_restored
            && self.data.join(CLUSTER_ID_FILE).exists()
    }

    /// A setting that is left in a service would also accept the next loss.
    fn warn_of_split(&self, options: &Options) {
        let acceptances = [
            (Setting::Datastore, CHANGE_DATASTORE),
            (Setting::History, CHANGE_HISTORY),
        ];
        for (setting, term) in acceptances {
            if options.changes.contains(&setting) && self.data.join(PEER_ADDRESS_FILE).exists() {
                warn!(
                    "with {term}, this server accepts a loss of data even if other servers have \
                     it, and may then run apart from them: remove it after this start"
                );
            }
        }
    }

    /// Rejects a store that has become empty. Call it before anything is written to it.
    pub(crate) async fn check_content(&mut self, store: &dyn Store) -> Result<(), Error> {
        if !self.had_cluster || settings::has_cluster(store).await? {
            return Ok(());
        }

        // A program may keep only its keys on disk, and start each run with a new cluster.
        if self.choice == Choice::Custom
            && (store.is_volatile() || !store.is_durable())
            && !self.had_store
        {
            if !store.is_volatile() {
                warn!(
                    "the program's store no longer holds the cluster of {}, so a new one starts. \
                     Implement `Store::is_volatile` if that is intended, or `Store::is_durable` \
                     to refuse such a start",
                    self.data.path().display()
                );
            }
            self.is_replaced = true;
            return Ok(());
        }
        Err(self.lost("holds no cluster"))
    }

    /// Begins this server's timeline, and returns the guard for its own node.
    pub(crate) async fn begin_timeline(
        &self,
        env: &Env,
        store: &dyn Store,
    ) -> Result<ClusterGuard, Error> {
        if self.is_replaced {
            remove_file(&self.data.join(POSITION_FILE))?;
        }
        if self.choice == Choice::Memory {
            return Ok(ClusterGuard::new()); // each start is meant to be a new cluster
        }

        let guard = ClusterGuard::saved_in(env, self.data.path());
        let seen = guard.witness().position().unwrap_or_default();
        let start = timelines::start(env, store, &seen, self.is_restored).await;
        match start.map_err(|e| Error::caused(ErrorKind::Store, &e))? {
            Start::Recorded => remove_file(&self.data.join(RESTORED_FILE)).map(|()| guard),
            Start::Unrecorded => Ok(guard),
            Start::Refused(Mismatch::WentBack) => {
                Err(self.changed(Mismatch::WentBack, "it went back in time without a restore"))
            }
            Start::Refused(_) => {
                Err(self.changed(Mismatch::OtherCluster, "it belongs to another cluster"))
            }
        }
    }

    /// Saves the position in the new timeline, or fails if the server would refuse its own node.
    /// Call it before the API's port is served.
    pub(crate) async fn check_position(
        &self,
        guard: &ClusterGuard,
        admin: Client,
    ) -> Result<(), Error> {
        let Err(error) = guard.client(admin).apiserver_version().await else {
            guard.witness().save();
            return Ok(());
        };
        let Some(refusal) = Refusal::of(&error) else {
            return Err(Error::caused(ErrorKind::Request, &error));
        };
        Err(self.changed(refusal.fault, &refusal.cause))
    }

    fn changed(&self, fault: Mismatch, cause: &str) -> Error {
        let setting = match fault {
            Mismatch::WentBack => Setting::History,
            _ => Setting::Datastore,
        };
        Error::conflict(
            setting,
            message!(
                "{} is not as this server left it: {cause}. {}. To go on with its data, which \
                 stops the pods that it lacks, {} once",
                self.store_name(),
                self.remedy(),
                setting.how_to_change()
            ),
        )
    }

    fn lost(&self, fault: &str) -> Error {
        Error::conflict(
            Setting::Datastore,
            message!(
                "{} {fault}, but this data directory remembers a cluster. {}. To give that cluster \
                 up and start an empty one, {} once",
                self.store_name(),
                self.remedy(),
                Setting::Datastore.how_to_change()
            ),
        )
    }

    fn store_name(&self) -> String {
        match &self.choice {
            Choice::Raft => format!("the store in {}", self.data.join("store").display()),
            Choice::Etcd(etcd) => etcd.to_string(),
            Choice::Postgres(database) => database.to_string(),
            Choice::Memory => "a store in memory".to_owned(),
            Choice::Custom => "the program's store".to_owned(),
        }
    }

    fn remedy(&self) -> Message {
        match &self.choice {
            Choice::Raft | Choice::Memory => store::remedy(self.data.path()),
            Choice::Etcd(_) => message!(
                "Correct {DATASTORE_ENDPOINTS}, or restore the etcd with `--bump-revision \
                 1000000000 --mark-compacted`"
            ),
            Choice::Postgres(_) => {
                message!("Correct {DATASTORE_ENDPOINTS}, or bring back the database's newest data")
            }
            Choice::Custom => "Pass the store of the last run to `with_store`".into(),
        }
    }
}
