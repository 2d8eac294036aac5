//! The former module `initial`.

#[deprecated(since = "0.1.0", note = "internal")]
#[doc(hidden)]
pub mod initial {
    pub use crate::builtin::initial::Initial;
    use crate::{builtin::initial, plugins::authorization::initial_objects};
    use luthier_object::kinds::Table;

    pub fn objects(address: std::net::IpAddr, port: u16) -> Vec<Initial> {
        initial::objects(address, port, initial_objects(&Table::builtin()))
    }
}
