//! The flag that keeps a fleet in PostgreSQL.

use super::CommandError;
use luthier_env::Env;
use luthier_store::Store;
use luthier_store_postgres::{PostgresOptions, PostgresStore};
use std::sync::Arc;

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Flags {
    /// The postgres:// URL of the database for the fleet's state, in place of Raft. Give it at each
    /// start. The password may be in PGPASSWORD instead.
    #[arg(long, value_name = "URL")]
    datastore_endpoint: Option<String>,
}

pub(super) async fn open(env: &Env, flags: Flags) -> Result<Option<Arc<dyn Store>>, CommandError> {
    let Some(url) = flags.datastore_endpoint else {
        return Ok(None);
    };
    let mut options = PostgresOptions::from_url(&url)?;
    if let (None, Ok(password)) = (options.parameter("password"), std::env::var("PGPASSWORD")) {
        options = options.with_parameter("password", &password)?;
    }
    Ok(Some(Arc::new(PostgresStore::connect(env, options).await?)))
}
