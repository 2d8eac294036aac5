//! The volume plugins.

mod binding;
mod limits;
mod restrictions;
mod zone;

pub use binding::VolumeBinding;
pub use limits::NodeVolumeLimits;
pub use restrictions::VolumeRestrictions;
pub use zone::VolumeZone;

use crate::{Claim, PodInfo, PodVolume};

/// Returns whether `pod` references `claim`, regardless of the claim's owner.
fn uses(pod: &PodInfo, claim: &Claim) -> bool {
    let mut names = pod.volumes.iter().filter_map(PodVolume::claim);
    pod.namespace == claim.namespace && names.any(|name| *name == claim.name)
}

/// Returns the API server's message for a missing object.
fn not_found(what: &str, name: &str) -> String {
    format!("{what} \"{name}\" not found")
}
