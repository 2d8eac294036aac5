use super::*;
use luthier_env::error_chain;
use proptest::prelude::*;

#[test]
fn documented_default_of_each_flag_changes_nothing() {
    for flag in KubeletOptions::FLAGS {
        let options = KubeletOptions::default().with_flag(flag.name, flag.default);
        assert_eq!(options.unwrap(), KubeletOptions::default(), "{}", flag.name);
    }
}

#[test]
fn thresholds_replace_the_defaults_and_0_or_100_percent_turns_one_off() {
    let text = " pid.available < 1k,nodefs.available<2.5%,imagefs.available<100%,\
                nodefs.inodesFree<0%,";
    let options = KubeletOptions::default()
        .with_flag("eviction-hard", text)
        .unwrap();
    assert_eq!(options.eviction.hard.len(), 2);
    assert_eq!(options.hard_threshold(Signal::Pids, 0), 1000);
    assert_eq!(options.hard_threshold(Signal::NodeFs, 1000), 25);
}

#[test]
fn invalid_flag_is_rejected_with_its_name_and_the_cause() {
    for (name, value, cause) in [
        ("eviction", "", "unknown flag"),
        ("eviction-hard", "memory.available>1Gi", "NAME<VALUE"),
        ("eviction-hard", "memory<1Gi", "unsupported eviction signal"),
        ("eviction-hard", "memory.available<1GB", "quantity"),
        ("eviction-hard", "memory.available<-1", "non-negative"),
        ("eviction-hard", "memory.available<0", "positive"),
        ("eviction-hard", "memory.available<101%", "percentage"),
        ("eviction-hard", "memory.available<NaN%", "percentage"),
        ("eviction-soft", "pid.available<9", "grace-period"),
        (
            "eviction-soft-grace-period",
            "pid.available=-1s",
            "duration",
        ),
        ("kube-reserved", "gpu=1", "cannot reserve"),
        ("image-gc-high-threshold", "101", "0 to 100"),
        ("image-gc-low-threshold", "85", "less than"),
        ("image-maximum-gc-age", "1m", "longer than"),
        ("shutdown-grace-period-critical-pods", "1s", "exceed"),
        ("container-log-max-size", "0", "positive"),
        ("container-log-max-files", "1", "at least 2"),
        ("image-credential-provider-config", "a", "bin-dir too"),
        ("max-container-restart-period", "999ms", "between 1s and 5m"),
        ("max-container-restart-period", "301s", "between 1s and 5m"),
        ("swap-behavior", "UnlimitedSwap", "expected NoSwap"),
    ] {
        let options = KubeletOptions::default().with_flag(name, value);
        let text = error_chain(&options.and_then(|o| o.validate()).unwrap_err());
        assert!(text.contains(name) && text.contains(cause), "{text}");
    }
}

proptest! {
    #[test]
    fn flag_parsers_never_panic(value in "(pid.available<|cpu=|0=)?-?[0-9.]{0,30}(%|Ei|e99|h|.)?") {
        for flag in KubeletOptions::FLAGS {
            let _ = KubeletOptions::default().with_flag(flag.name, &value);
        }
    }
}
