//! The names and numbers of system calls. seccompiler has none for 32-bit programs.

use std::sync::LazyLock;

/// A system call convention, in the order of the table's columns.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Abi {
    X86_64,
    I386,
    Aarch64,
    Arm,
}

impl Abi {
    pub(super) const NATIVE: Option<Self> = if cfg!(target_arch = "x86_64") {
        Some(Self::X86_64)
    } else if cfg!(target_arch = "aarch64") {
        Some(Self::Aarch64)
    } else {
        None
    };

    /// Returns the convention of 32-bit programs on the same processor.
    pub(super) fn compat(self) -> Self {
        match self {
            Self::X86_64 | Self::I386 => Self::I386,
            Self::Aarch64 | Self::Arm => Self::Arm,
        }
    }

    /// Returns its `AUDIT_ARCH_*` value.
    pub(super) fn audit_value(self) -> u32 {
        [0xc000_003e, 0x4000_0003, 0xc000_00b7, 0x4000_0028][self as usize]
    }

    /// Returns its name in libseccomp.
    pub(super) fn name(self) -> &'static str {
        [
            "SCMP_ARCH_X86_64",
            "SCMP_ARCH_X86",
            "SCMP_ARCH_AARCH64",
            "SCMP_ARCH_ARM",
        ][self as usize]
    }

    /// Returns its name in the `includes` and `excludes` of Docker's profiles.
    pub(super) fn docker_name(self) -> &'static str {
        ["amd64", "x86", "arm64", "arm"][self as usize]
    }
}

#[derive(Debug)]
pub(super) struct Syscall {
    pub(super) name: &'static str,
    numbers: [Option<u32>; 4],
    /// `allow`, `deny`, or capabilities separated by commas.
    pub(super) by_default: &'static str,
}

impl Syscall {
    /// Returns all system calls, sorted by name.
    pub(super) fn all() -> &'static [Self] {
        static ALL: LazyLock<Vec<Syscall>> = LazyLock::new(|| {
            let lines = include_str!("syscalls.txt").lines();
            let rows = lines.filter(|line| !line.starts_with('#'));
            rows.filter_map(Syscall::parse).collect()
        });
        &ALL
    }

    pub(super) fn named(name: &str) -> Option<&'static Self> {
        let found = Self::all().binary_search_by_key(&name, |call| call.name);
        found.ok().map(|i| &Self::all()[i])
    }

    pub(super) fn number(&self, abi: Abi) -> Option<u32> {
        self.numbers[abi as usize]
    }

    fn parse(row: &'static str) -> Option<Self> {
        let mut fields = row.split(' ');
        Some(Self {
            name: fields.next()?,
            numbers: std::array::from_fn(|_| fields.next()?.parse().ok()),
            by_default: fields.next()?,
        })
    }
}
