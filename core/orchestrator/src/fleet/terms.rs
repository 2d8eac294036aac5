//! The settings and operations that a fleet's [errors](super::Error::remedies) name.

luthier_env::terms! {
    ACCEPT_LOSS = "`with_accepted_loss(Loss::{0})`";
    ADDRESS = "`Server::builder`";
    JOIN = "`with_join`";
    RESTORE = "`Server::restore`";
    RESTORE_KEYS = "`Server::restore_keys`";
}
