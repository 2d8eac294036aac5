//! The refusals of a build without the feature `postgres`, for a data directory that uses it.

use super::ExternalPostgres;
use crate::{Error, ErrorKind};
use luthier_env::Env;
use luthier_store::Store;
use std::sync::Arc;

impl ExternalPostgres {
    pub(crate) async fn connect(
        &self,
        _: &Env,
        _: Option<&(String, String)>,
    ) -> Result<Arc<dyn Store>, Error> {
        Err(self.refusal())
    }

    #[cfg(feature = "etcd")]
    pub(crate) async fn read(&self, _: &Env) -> Result<luthier_store::State, Error> {
        Err(self.refusal())
    }

    #[cfg(feature = "etcd")]
    pub(crate) async fn restore(&self, _: &Env, _: &luthier_store::State) -> Result<(), Error> {
        Err(self.refusal())
    }

    pub(crate) fn addresses(&self) -> Vec<(String, u16)> {
        Vec::new()
    }

    fn refusal(&self) -> Error {
        let text = format!("this server uses {self}: enable the feature `postgres` of luthier");
        Error::message(ErrorKind::Settings, text)
    }
}
