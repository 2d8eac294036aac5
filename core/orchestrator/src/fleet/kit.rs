//! The internals on which `luthier-program` builds. They may change in any release.

pub use super::{
    client::{Change, Cursor, Feed, Items, Reader},
    protocol::{Summary, Usage},
    server::{Entrance, Guest, Guests, Visitor},
    work::Phase,
};

use super::{Result, Server, ServerBuilder};

/// Makes a server pass the connections of other protocols on its port to `guests`.
pub fn with_guests<W, S: ?Sized>(
    mut builder: ServerBuilder<W, S>,
    guests: Guests,
) -> ServerBuilder<W, S> {
    builder.guests = Some(guests);
    builder
}

/// Returns the certificate of the fleet's CA as PEM.
pub fn authority_pem<S: ?Sized>(server: &Server<S>) -> &str {
    server.authority_pem()
}

/// Checks the name of a work, an agent or an object.
pub fn check_name(name: &str) -> Result<()> {
    super::names::check_name(name)
}
