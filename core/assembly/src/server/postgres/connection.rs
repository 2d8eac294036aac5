//! The uses of a recorded or given URL.

use super::ExternalPostgres;
use crate::{Error, ErrorKind, terms::PASS_DATASTORE};
use luthier_env::{Env, Message, error_chain, message};
use luthier_store::{self as store, Store};
use luthier_store_postgres::{PostgresOptions, PostgresStore};
use std::sync::Arc;

impl ExternalPostgres {
    pub(crate) fn new(options: PostgresOptions) -> Self {
        Self {
            url: options.to_string(),
            given: Some(options),
        }
    }

    /// Opens the store. A `user` with its password replaces the login of the URL.
    pub(crate) async fn connect(
        &self,
        env: &Env,
        user: Option<&(String, String)>,
    ) -> Result<Arc<dyn Store>, Error> {
        let connect = async {
            let mut options = self.options()?;
            if let Some((name, password)) = user {
                options = options.with_parameter("user", name)?;
                options = options.with_parameter("password", password)?;
            }
            PostgresStore::connect(env, options).await
        };
        match connect.await {
            Ok(store) => Ok(Arc::new(store)),
            Err(error) if user.is_some() => Err(Error::caused(ErrorKind::Store, &error)),
            Err(error) => Err(self.explain(&error, PASS_DATASTORE.into())),
        }
    }

    /// Returns the store's current state, and changes nothing.
    #[cfg(feature = "etcd")]
    pub(crate) async fn read(&self, env: &Env) -> Result<store::State, Error> {
        let read = async { PostgresStore::read(env, &self.options()?).await };
        let advice = "run this while the server runs";
        read.await
            .map_err(|error| self.explain(&error, advice.into()))
    }

    /// Creates the store with `state`.
    #[cfg(feature = "etcd")]
    pub(crate) async fn restore(&self, env: &Env, state: &store::State) -> Result<(), Error> {
        let restore = async { PostgresStore::restore(env, &self.options()?, state).await };
        restore
            .await
            .map_err(|error| Error::caused(ErrorKind::Store, &error))
    }

    /// Returns the hosts and their TCP ports.
    pub(crate) fn addresses(&self) -> Vec<(String, u16)> {
        let options = self.options();
        options.map_or_else(|_| Vec::new(), |options| options.addresses())
    }

    fn options(&self) -> store::Result<PostgresOptions> {
        match &self.given {
            Some(options) => Ok(options.clone()),
            None => self.url.parse(),
        }
    }

    /// Adds `remedy` to an error that a missing password may have caused.
    fn explain(&self, error: &store::Error, remedy: Message) -> Error {
        let advice = if self.given.is_none() && *error.kind() == store::ErrorKind::Unavailable {
            message!(". The data directory has the URL without any password: {remedy}")
        } else {
            Message::default()
        };
        Error::message(ErrorKind::Store, message!("{}{advice}", error_chain(error)))
    }
}
