//! Directory trees whose shape a pod or an image chooses, and that a pod may be changing.
//!
//! `std::fs::remove_dir_all` takes a stack frame and a descriptor for each level, so a pod could
//! abort the process that cleans up after it. Here [`walk()`] is the only traversal. [`usage()`],
//! [`copy()`], [`remove()`] and [`share_with_group`] are built on it, as is the copy of an image's
//! layers in luthier-runtime-oci. [`MountTable`] finds the mounts in a tree. Every function blocks.
//!
//! ```
//! # let temp = tempfile::tempdir()?;
//! let volume = temp.path().join("volume");
//! std::fs::create_dir_all(volume.join("a/b"))?;
//! assert_eq!(luthier_fstree::usage(&volume, u64::MAX)?.inodes, 2);
//! luthier_fstree::remove(&volume)?;
//! assert!(!volume.exists());
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! [`entries`], [`is_vacant`] and the like inspect one trusted path, on any system. The rest of this
//! page is about trees.
//!
//! # Guarantees
//! - Each step is relative to an open directory, so paths may exceed `PATH_MAX`.
//! - No symbolic link is followed, and no FIFO or device is opened.
//! - No mount is entered, except by [`walk_across_mounts`].
//! - A directory that is renamed during a walk does not lead the walk into its new parent.
//!
//! # Assumptions
//! The path that leads to the root of a tree is trusted.
//!
//! # Caveats
//! Before Linux 5.6, only [`remove()`] recognizes a bind mount from the same file system.
//!
//! Other systems run no pods. There [`remove()`] is built on that of `std`, so the first guarantee
//! holds only for a tree that no process changes. The other functions fail with `Unsupported` or
//! do not exist.
//!
//! # Bounds
//! | what | bound | at the bound |
//! |---|---|---|
//! | open directories | 33, with a buffer of 8 KiB each | others are reopened through `..` |
//! | depth | 32,768 levels, whose names and positions take at most 9 MiB | [`Event::TooDeep`]; removal still succeeds |
//! | files with several names that [`usage()`] remembers | 262,144 | each name counts for its share |
//! | paths of such files that [`copy()`] remembers | 64 MiB | each name gets a copy |

mod amount;
#[cfg(target_os = "linux")]
pub mod attributes;
#[cfg(target_os = "linux")]
mod copy;
#[cfg(target_os = "linux")]
mod directory;
mod event;
#[cfg(target_os = "linux")]
mod group;
mod inspect;
mod mounts;
mod prune;
mod regular;
#[cfg(target_os = "linux")]
mod remove;
#[cfg(any(test, not(target_os = "linux")))]
mod remove_with_std;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
#[cfg(target_os = "linux")]
mod usage;
#[cfg(target_os = "linux")]
mod walk;
#[cfg(not(target_os = "linux"))]
mod without_linux;

pub use amount::Usage;
pub use event::{Entry, Event, Next};
pub use inspect::{entries, is_generated_name, is_same_file, is_vacant, names, readable_entries};
pub use mounts::{Mount, MountTable};
pub use prune::{final_name, remove_matching, remove_special_files};
pub use regular::open_regular;
#[cfg(not(target_os = "linux"))]
pub use remove_with_std::remove;
#[cfg(not(target_os = "linux"))]
pub use without_linux::{
    attributes, copy, copy_data, is_mount_point, is_shared_with_group, share_with_group, usage,
    walk, walk_across_mounts,
};
#[cfg(target_os = "linux")]
pub use {
    copy::{copy, copy_data, set_mode_and_times},
    directory::is_mount_point,
    group::{is_shared_with_group, share_with_group},
    remove::remove,
    usage::usage,
    walk::{walk, walk_across_mounts},
};
