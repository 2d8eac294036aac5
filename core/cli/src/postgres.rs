//! The flags of a datastore, for PostgreSQL.

use crate::{Outcome, args};
use luthier_store_postgres::PostgresOptions;
use std::path;

/// Returns the options for `--datastore-endpoint`, if that is a URL of PostgreSQL.
pub(crate) fn of_server(flags: &args::Datastore) -> Outcome<Option<PostgresOptions>> {
    // The commas between its hosts have split it.
    let url = flags.datastore_endpoint.join(",");
    if !is_url(&url)? {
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

/// Returns whether `endpoints` are a URL of PostgreSQL, and not of etcd.
///
/// # Errors
/// If they are neither. The error does not quote them, since they may have a password.
pub(crate) fn is_url(endpoints: &str) -> Outcome<bool> {
    if PostgresOptions::is_url(endpoints) {
        return Ok(true);
    }
    let is_of_etcd = |endpoint: &str| {
        let scheme = endpoint.trim().split("://").next().unwrap_or_default();
        ["http", "https", "unix"]
            .iter()
            .any(|known| scheme.eq_ignore_ascii_case(known))
    };
    if endpoints.is_empty() || endpoints.split(',').all(is_of_etcd) {
        return Ok(false);
    }
    Err(
        "expected a URL that starts with postgres://, or URLs of etcd with the scheme http://, \
         https:// or unix://"
            .into(),
    )
}

/// Reads `url`, and takes a missing password from `PGPASSWORD`.
pub(crate) fn options(url: &str) -> Outcome<PostgresOptions> {
    let options = PostgresOptions::from_url(url)?;
    match (options.parameter("password"), std::env::var("PGPASSWORD")) {
        (None, Ok(password)) => Ok(options.with_parameter("password", &password)?),
        _ => Ok(options),
    }
}
