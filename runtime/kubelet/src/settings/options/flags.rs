//! The table of flags, and the parsers of their values.
//!
//! Source: `cmd/kubelet/app/options/options.go`.

use super::{KubeletOptions, PROVIDER_BIN_DIR_FLAG, PROVIDER_CONFIG_FLAG};
use crate::{
    settings::thresholds::{Amount, Signal},
    spec::containers::MAX_BACK_OFF,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use luthier_kube::ParsedQuantity;
use std::{collections::BTreeMap, path::PathBuf, time::Duration};

/// The description of one flag of [`KubeletOptions`], for a command line's help.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct KubeletFlag {
    /// The name, without leading dashes.
    pub name: &'static str,
    /// A placeholder for the value, such as `DURATION`.
    pub value_name: &'static str,
    /// The default value, which may be empty.
    pub default: &'static str,
    /// One line of help, without a final period.
    pub help: &'static str,
    pub(super) set: fn(&mut KubeletOptions, &str) -> Parsed<()>,
}

type Parsed<T> = Result<T, String>;

pub(super) const ALL: &[KubeletFlag] = &[
    KubeletFlag {
        name: "eviction-hard",
        value_name: "THRESHOLDS",
        default: "memory.available<100Mi,nodefs.available<5%,nodefs.inodesFree<5%,\
                  imagefs.available<5%,imagefs.inodesFree<5%",
        help: "Thresholds below which pods are evicted at once. Replaces all the defaults",
        set: |o, text| thresholds(text).map(|v| o.eviction.hard = v),
    },
    KubeletFlag {
        name: "eviction-soft",
        value_name: "THRESHOLDS",
        default: "",
        help: "Thresholds below which pods are evicted after a grace period",
        set: |o, text| thresholds(text).map(|v| o.eviction.soft = v),
    },
    KubeletFlag {
        name: "eviction-soft-grace-period",
        value_name: "PERIODS",
        default: "",
        help: "Grace period of each soft threshold, such as memory.available=1m30s",
        set: |o, text| pairs(text, '=', signal, duration).map(|v| o.eviction.soft_grace = v),
    },
    KubeletFlag {
        name: "eviction-minimum-reclaim",
        value_name: "AMOUNTS",
        default: "",
        help: "Amounts to free beyond a threshold, such as nodefs.available=1Gi",
        set: |o, text| pairs(text, '=', signal, amount).map(|v| o.eviction.minimum_reclaim = v),
    },
    KubeletFlag {
        name: "eviction-max-pod-grace-period",
        value_name: "SECONDS",
        default: "0",
        help: "Most time for a pod to stop in a soft eviction. If negative, the pod's own",
        set: |o, text| max_pod_grace(text).map(|v| o.eviction.max_pod_grace = v),
    },
    KubeletFlag {
        name: "eviction-pressure-transition-period",
        value_name: "DURATION",
        default: "5m",
        help: "Time without pressure before a node condition is cleared",
        set: |o, text| duration(text).map(|v| o.eviction.transition_period = v),
    },
    KubeletFlag {
        name: "system-reserved",
        value_name: "RESOURCES",
        default: "",
        help: "Resources kept from pods for the system, such as cpu=200m,memory=500Mi",
        set: |o, text| reserved(text).map(|v| o.system_reserved = v),
    },
    KubeletFlag {
        name: "kube-reserved",
        value_name: "RESOURCES",
        default: "",
        help: "Resources kept from pods for the agent and the container runtime",
        set: |o, text| reserved(text).map(|v| o.kube_reserved = v),
    },
    KubeletFlag {
        name: "image-gc-high-threshold",
        value_name: "PERCENT",
        default: "85",
        help: "Disk usage at which unused images are removed. 100 turns this off",
        set: |o, text| percent(text).map(|v| o.image_gc.high_percent = v),
    },
    KubeletFlag {
        name: "image-gc-low-threshold",
        value_name: "PERCENT",
        default: "80",
        help: "Disk usage down to which unused images are removed",
        set: |o, text| percent(text).map(|v| o.image_gc.low_percent = v),
    },
    KubeletFlag {
        name: "minimum-image-ttl-duration",
        value_name: "DURATION",
        default: "2m",
        help: "Age below which an image is never removed",
        set: |o, text| duration(text).map(|v| o.image_gc.min_age = v),
    },
    KubeletFlag {
        name: "image-maximum-gc-age",
        value_name: "DURATION",
        default: "0s",
        help: "Time after which an unused image is removed at any disk usage. 0 is never",
        set: |o, text| duration(text).map(|v| o.image_gc.max_age = v),
    },
    KubeletFlag {
        name: PROVIDER_CONFIG_FLAG,
        value_name: "FILE",
        default: "",
        help: "CredentialProviderConfig for image pulls, or a directory of such files",
        set: |o, text| path(text).map(|v| o.provider_config = v),
    },
    KubeletFlag {
        name: PROVIDER_BIN_DIR_FLAG,
        value_name: "DIR",
        default: "",
        help: "Directory with the programs of the credential providers",
        set: |o, text| path(text).map(|v| o.provider_bin_dir = v),
    },
    KubeletFlag {
        name: "shutdown-grace-period",
        value_name: "DURATION",
        default: "0s",
        help: "Time by which the machine's shutdown is delayed to terminate pods",
        set: |o, text| duration(text).map(|v| o.shutdown.total = v),
    },
    KubeletFlag {
        name: "shutdown-grace-period-critical-pods",
        value_name: "DURATION",
        default: "0s",
        help: "Part of the shutdown grace period that is kept for critical pods",
        set: |o, text| duration(text).map(|v| o.shutdown.critical = v),
    },
    KubeletFlag {
        name: "shutdown-grace-period-by-pod-priority",
        value_name: "PERIODS",
        default: "",
        help: "Shutdown grace periods from each priority upwards, such as 0=20s,1000=10s",
        set: |o, text| pairs(text, '=', integer, duration).map(|v| o.shutdown.by_priority = v),
    },
    KubeletFlag {
        name: "pod-manifest-path",
        value_name: "PATH",
        default: "",
        help: "Directory or file with the manifests of static pods",
        set: |o, text| path(text).map(|v| o.static_pod_path = v),
    },
    KubeletFlag {
        name: "pod-max-pids",
        value_name: "COUNT",
        default: "-1",
        help: "Most processes and threads in one pod. -1 is no limit",
        set: |o, text| limit(text).map(|v| o.pod_max_pids = v),
    },
    KubeletFlag {
        name: "container-log-max-size",
        value_name: "SIZE",
        default: "10Mi",
        help: "Size at which a container's log file is rotated",
        set: |o, text| file_size(text).map(|v| o.logs.max_file_bytes = v),
    },
    KubeletFlag {
        name: "container-log-max-files",
        value_name: "COUNT",
        default: "5",
        help: "Most log files of one container, at least 2",
        set: |o, text| file_count(text).map(|v| o.logs.max_files = v),
    },
    KubeletFlag {
        name: "max-container-restart-period",
        value_name: "DURATION",
        default: "5m",
        help: "Longest back-off before a container restarts, from 1s to 5m",
        set: |o, text| restart_period(text).map(|v| o.crash_loop.max_back_off = v),
    },
    KubeletFlag {
        name: "swap-behavior",
        value_name: "BEHAVIOR",
        default: "NoSwap",
        help: "NoSwap, or LimitedSwap to let Burstable pods use swap",
        set: |o, text| text.parse().map(|v| o.swap_behavior = v),
    },
];

/// Parses a comma-separated list of keys and values. Of two equal keys the last counts.
fn pairs<K: Ord, V>(
    text: &str,
    separator: char,
    key: fn(&str) -> Parsed<K>,
    value: fn(&str) -> Parsed<V>,
) -> Parsed<BTreeMap<K, V>> {
    let items = text.split(',').filter(|item| !item.trim().is_empty());
    items
        .map(|item| match item.split_once(separator) {
            Some((left, right)) => Ok((key(left.trim())?, value(right.trim())?)),
            None => Err(format!("{item:?} is not of the form NAME{separator}VALUE")),
        })
        .collect()
}

fn thresholds(text: &str) -> Parsed<BTreeMap<Signal, Amount>> {
    let all = pairs(text, '<', signal, |text| match amount(text)? {
        _ if ["0%", "100%"].contains(&text) => Ok(None),
        Amount::Units(0) => Err("a threshold must be positive; 0% turns it off".to_owned()),
        amount => Ok(Some(amount)),
    })?;
    Ok(all
        .into_iter()
        .filter_map(|(signal, amount)| Some((signal, amount?)))
        .collect())
}

fn signal(text: &str) -> Parsed<Signal> {
    let found = Signal::ALL.into_iter().find(|signal| signal.name() == text);
    found.ok_or_else(|| {
        let known = Signal::ALL.map(Signal::name).join(", ");
        format!("unsupported eviction signal {text:?}; expected one of {known}")
    })
}

fn amount(text: &str) -> Parsed<Amount> {
    match text.strip_suffix('%').map(str::parse::<f64>) {
        None => Ok(Amount::Units(quantity(text)?.to_whole().unsigned_abs())),
        Some(Ok(percent)) if (0.0..=100.0).contains(&percent) => Ok(Amount::Percent(percent)),
        Some(_) => Err(format!("{text:?} is not a percentage from 0% to 100%")),
    }
}

fn quantity(text: &str) -> Parsed<ParsedQuantity> {
    ParsedQuantity::of(&Quantity(text.to_owned()))
        .filter(|quantity| *quantity >= ParsedQuantity::default())
        .ok_or_else(|| format!("{text:?} is not a non-negative quantity, such as 500Mi"))
}

fn reserved(text: &str) -> Parsed<BTreeMap<String, u64>> {
    let all = pairs(text, '=', |name| Ok(name.to_owned()), quantity)?;
    all.into_iter()
        .map(|(name, quantity)| match name.as_str() {
            "cpu" => Ok((name, quantity.to_milli().unsigned_abs())),
            "memory" | "ephemeral-storage" | "pid" => {
                Ok((name, quantity.to_whole().unsigned_abs()))
            }
            _ => Err(format!(
                "cannot reserve {name:?}; expected cpu, memory, ephemeral-storage or pid"
            )),
        })
        .collect()
}

fn duration(text: &str) -> Parsed<Duration> {
    let signed = luthier_apimachinery::duration::parse(text).ok();
    signed
        .and_then(|signed| Duration::try_from(signed).ok())
        .ok_or_else(|| format!("{text:?} is not a non-negative duration, such as 1m30s"))
}

/// The range is that of pkg/kubelet/apis/config/validation/validation.go.
fn restart_period(text: &str) -> Parsed<Duration> {
    Some(duration(text)?)
        .filter(|period| (Duration::from_secs(1)..=MAX_BACK_OFF).contains(period))
        .ok_or_else(|| format!("{text:?} is not between 1s and 5m"))
}

fn integer(text: &str) -> Parsed<i32> {
    text.parse()
        .map_err(|_| format!("{text:?} is not a 32-bit integer"))
}

fn max_pod_grace(text: &str) -> Parsed<Option<Duration>> {
    Ok(u64::try_from(integer(text)?).ok().map(Duration::from_secs))
}

fn limit(text: &str) -> Parsed<Option<u64>> {
    Ok(u64::try_from(integer(text)?)
        .ok()
        .filter(|limit| *limit > 0))
}

fn file_size(text: &str) -> Parsed<u64> {
    match quantity(text)?.to_whole().unsigned_abs() {
        0 => Err("the size must be positive".to_owned()),
        bytes => Ok(bytes),
    }
}

fn file_count(text: &str) -> Parsed<usize> {
    let count = text.parse().ok().filter(|count| *count >= 2);
    count.ok_or_else(|| format!("{text:?} is not an integer of at least 2"))
}

fn percent(text: &str) -> Parsed<u8> {
    let percent = text.parse().ok().filter(|percent| *percent <= 100);
    percent.ok_or_else(|| format!("{text:?} is not an integer from 0 to 100"))
}

fn path(text: &str) -> Parsed<Option<PathBuf>> {
    Ok((!text.is_empty()).then(|| text.into()))
}
