//! The nodes that an encrypted cluster refuses, because their pods could send in the clear.

use super::{Context, NetworkKind, Settings, invalid};
use crate::{Error, OverlayKind, terms::OVERLAY};
use luthier_env::{Message, message};

/// Rejects a node whose own settings contradict the cluster's encryption.
pub(super) fn check(cx: &Context) -> Result<(), Error> {
    let is_encrypted = cx.access.network.is_encrypted();
    let own = cx.settings.own_network().overlay;
    match own.filter(|own| (*own == OverlayKind::WireGuard) != is_encrypted) {
        Some(own) if is_encrypted => {
            let why = message!("{OVERLAY} is {}: remove it", own.name());
            Err(refusal(why))
        }
        Some(own) => Err(invalid(message!(
            "{OVERLAY}: {} applies to a whole cluster: give it to a server",
            own.name()
        ))),
        None => match obstacle(&cx.settings).filter(|_| is_encrypted) {
            Some(why) => Err(refusal(why)),
            None => Ok(()),
        },
    }
}

/// Returns the reason, if any, why a node with these settings cannot be part of the mesh.
pub(super) fn obstacle(settings: &Settings) -> Option<Message> {
    let bypasses = |kind: &NetworkKind| !matches!(kind, NetworkKind::Ptp | NetworkKind::Bridge);
    if !cfg!(feature = "net-wireguard") {
        Some("it needs the feature `net-wireguard` of luthier".into())
    } else if crate::rootless::is_active() {
        Some("without root, other nodes cannot reach its pods".into())
    } else if let Some(kind) = settings.network.filter(bypasses) {
        let option = kind.option();
        Some(message!(
            "the pods of {option} can bypass the mesh: use ptp or bridge"
        ))
    } else if settings.parts.plugin.is_some() {
        Some("the pods of `with_network` can bypass the mesh".into())
    } else if settings.parts.overlay.is_some() {
        Some("`with_overlay` replaces the mesh".into())
    } else {
        None
    }
}

pub(super) fn refusal(why: impl std::fmt::Display) -> Error {
    invalid(message!(
        "the cluster encrypts pod traffic, which this node cannot do: {why}"
    ))
}
