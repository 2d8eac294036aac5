//! The oldest Linux that runs containers.

use std::fmt;

/// The major and minor version of the oldest Linux on which all containers work. It added
/// mount_setattr(2), which a volume inside another needs.
pub const MIN_KERNEL: (u32, u32) = (5, 12);
/// The version that added close_range(2), without which no container starts.
const MIN_KERNEL_FOR_ANY_IMAGE: (u32, u32) = (5, 9);

/// The error of [`check_kernel`]. Its message has the effect and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelTooOld {
    release: String,
    version: (u32, u32),
}

/// Checks a kernel's release, as `uname -r` prints it, against [`MIN_KERNEL`]. A release that does
/// not begin with a version passes.
///
/// ```
/// use luthier_runtime_oci::check_kernel;
///
/// assert!(check_kernel("6.1.0-18-amd64").is_ok());
/// assert!(check_kernel("5.4.0-150-generic").is_err());
/// ```
///
/// # Errors
/// The kernel is older.
pub fn check_kernel(release: &str) -> Result<(), KernelTooOld> {
    let release = release.trim();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    match (numbers.next(), numbers.next()) {
        (Some(Ok(major)), Some(Ok(minor))) if (major, minor) < MIN_KERNEL => Err(KernelTooOld {
            release: release.to_owned(),
            version: (major, minor),
        }),
        _ => Ok(()),
    }
}

impl KernelTooOld {
    /// Returns whether containers without nested volumes still run.
    pub(crate) fn runs_some_images(&self) -> bool {
        self.version >= MIN_KERNEL_FOR_ANY_IMAGE
    }
}

impl fmt::Display for KernelTooOld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor) = MIN_KERNEL;
        let effect = if self.runs_some_images() {
            "a container with one volume inside another cannot start"
        } else {
            "no container of an image can start"
        };
        write!(
            f,
            "the built-in runtime needs Linux {major}.{minor} and this is {}, so {effect}: \
             install a newer kernel, or run pods in containerd",
            self.release
        )
    }
}

impl std::error::Error for KernelTooOld {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_is_compared_by_its_numbers() {
        for (release, runs_some_images) in [
            ("4.18.0-553.el8_10.x86_64", Some(false)),
            ("5.4.0-150-generic\n", Some(false)),
            ("5.10.0-28-amd64", Some(true)),
            ("5.12-rc1", None),
            ("5.15.167.4-microsoft-standard-WSL2", None),
            ("10.0", None),
            ("", None),
        ] {
            let fault = check_kernel(release).err();
            let found = fault.map(|fault| fault.runs_some_images());
            assert_eq!(found, runs_some_images, "{release}");
        }
    }
}
