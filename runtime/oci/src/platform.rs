//! Platform matching (OCI image specification, "Platform Variants").

use serde::Deserialize;
use std::fmt;

/// An operating system, architecture and variant, with Go's names.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Platform {
    pub(crate) os: String,
    pub(crate) architecture: String,
    pub(crate) variant: Option<String>,
}

impl Platform {
    pub(crate) fn host() -> Self {
        let architecture = match std::env::consts::ARCH {
            "powerpc64" if cfg!(target_endian = "little") => "ppc64le",
            "powerpc64" => "ppc64",
            "x86" => "386",
            "loongarch64" => "loong64",
            other => &normalized(other),
        };
        Self {
            os: "linux".into(),
            architecture: architecture.into(),
            variant: (architecture == "arm").then(arm_variant).flatten(),
        }
    }

    /// An empty name stands for the node's own.
    pub(crate) fn has_os(&self, os: &str) -> bool {
        os.is_empty() || os.eq_ignore_ascii_case(&self.os)
    }

    pub(crate) fn has_architecture(&self, architecture: &str) -> bool {
        normalized(&self.architecture) == normalized(architecture)
    }

    /// Ranks an image's platform for this one: higher is better, `None` does not run.
    pub(crate) fn rank(&self, image: &Self) -> Option<(u32, u32)> {
        let fits = self.has_os(&image.os) && self.has_architecture(&image.architecture);
        let level = image.level()?;
        (fits && level <= self.level()?).then_some(level)
    }

    /// Returns the variant's major and minor number, or `None` if it has another form.
    fn level(&self) -> Option<(u32, u32)> {
        let variant = self.variant.as_deref().unwrap_or_default();
        let variant = variant.to_ascii_lowercase();
        let variant = match (&*variant, &*normalized(&self.architecture)) {
            _ if self.architecture.eq_ignore_ascii_case("armel") => "6",
            ("", "arm") => "7",
            ("", "arm64") => "8",
            ("" | "power8" | "rva20u64", _) => "1",
            (given, _) => given.trim_start_matches('v'),
        };
        let (major, minor) = variant.split_once('.').unwrap_or((variant, "0"));
        Some((major.parse().ok()?, minor.parse().ok()?))
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        match self.variant.as_deref() {
            None | Some("") => Ok(()),
            Some(variant) => write!(f, "/{variant}"),
        }
    }
}

fn normalized(architecture: &str) -> String {
    let lowercase = architecture.to_ascii_lowercase();
    let name = match &*lowercase {
        "armhf" | "armel" => "arm",
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "i386" => "386",
        other => other,
    };
    name.to_owned()
}

fn arm_variant() -> Option<String> {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").ok()?;
    // The first Raspberry Pi reports architecture 7
    if cpu.contains("ARMv6-compatible") {
        return Some("v6".into());
    }
    let line = cpu.lines().find(|l| l.starts_with("CPU architecture"))?;
    Some(format!("v{}", line.chars().find(char::is_ascii_digit)?))
}
