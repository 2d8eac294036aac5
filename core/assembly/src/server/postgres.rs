//! A server's store in PostgreSQL.

use serde::{Deserialize, Serialize};
use std::fmt;

#[cfg(feature = "postgres")]
mod connection;
#[cfg(not(feature = "postgres"))]
mod unavailable;

/// The location of a store in PostgreSQL, as a data directory records it.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct ExternalPostgres {
    /// The URL without its password.
    url: String,
    /// The options of this start, unless it relies on the record.
    #[cfg(feature = "postgres")]
    #[serde(skip)]
    given: Option<luthier_store_postgres::PostgresOptions>,
}

impl fmt::Display for ExternalPostgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the database {}", self.url)
    }
}
