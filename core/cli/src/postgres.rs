//! The flags of a datastore, for PostgreSQL.

use crate::{Outcome, args};
use luthier_store_postgres::PostgresOptions;
use std::path;

/// Returns the options for `--datastore-endpoint`, if that is a URL of PostgreSQL.
pub(crate) fn of_server(flags: &args::Datastore) -> Outcome<Option<PostgresOptions>> {
    // The commas between its hosts have split it.
    let url = flags.datastore_endpoint.join(",");
    if !flags
        .datastore_endpoint
        .iter()
        .any(|part| PostgresOptions::is_url(part))
    {
        return Ok(None);
    }

    // As in k3s, each of these files implies that the server is verified.
    let mut options = options(&url)?;
    for (name, file) in [
        ("sslrootcert", &flags.datastore_cafile),
        ("sslcert", &flags.datastore_certfile),
        ("sslkey", &flags.datastore_keyfile),
    ] {
        let Some(file) = file else { continue };
        if options.parameter("sslmode").is_none() {
            options = options.with_parameter("sslmode", "verify-full")?;
        }
        options = options.with_parameter(name, &path::absolute(file)?.to_string_lossy())?;
    }
    Ok(Some(options))
}

/// Reads `url`, and takes a missing password from `PGPASSWORD`.
pub(crate) fn options(url: &str) -> Outcome<PostgresOptions> {
    let options = PostgresOptions::from_url(url)?;
    match (options.parameter("password"), std::env::var("PGPASSWORD")) {
        (None, Ok(password)) => Ok(options.with_parameter("password", &password)?),
        _ => Ok(options),
    }
}
