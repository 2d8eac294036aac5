//! The named selections of the suite's tests, and the groups that the wide one leaves out.

/// A set of tests, named by `--select`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    /// The tests marked `[Conformance]`.
    Conformance,
    /// Every test but those of [`LEFT_OUT`].
    Wide,
}

/// Tests that cannot say anything about two nodes on one machine without a way out.
struct Group {
    /// The requirement that the cluster lacks. `xtask/README.md` has a row for each.
    needs: &'static str,
    /// Ginkgo's labels. A test with any of them is in the group.
    labels: &'static [&'static str],
    /// Regular expressions for the names of the tests that have no label of their own.
    names: &'static [&'static str],
}

const LEFT_OUT: &[Group] = &[
    Group {
        needs: "a gate or setting that is off by default",
        labels: &[
            "Feature:OffByDefault",
            "Feature:CBOR",
            "Feature:NodeLogQuery",
            "Feature:PodGarbageCollector",
            "Feature:StorageVersionAPI",
        ],
        names: &[r"\[DRA\] .* with v1beta[12] API "],
    },
    Group {
        needs: "Windows",
        labels: &["sig-windows", "Feature:Windows"],
        names: &[],
    },
    Group {
        needs: "a cloud",
        labels: &[
            "sig-cloud-provider",
            "sig-cloud-provider-gcp",
            "Feature:BoundServiceAccountTokenVolume",
            "Feature:ClusterScaleUpBypassScheduler",
            "Feature:ClusterSizeAutoscalingScaleDown",
            "Feature:ClusterSizeAutoscalingScaleUp",
            "Feature:KubeletCredentialProviders",
            "Feature:KubeProxyDaemonSetMigration",
            "Feature:LoadBalancer",
            "Feature:StatefulUpgrade",
            "Feature:StorageProvider",
        ],
        names: &[
            r"\[Driver: (aws|azure-disk|azure-file|cinder|vsphere)\]",
            r"\[Driver: pd\.csi\.storage\.gke\.io\]",
            "gce-localssd",
            "Multi-AZ Clusters",
            "NonGracefulNodeShutdown",
        ],
    },
    Group {
        needs: "SSH",
        labels: &["Feature:APIServerIdentity", "Feature:Kind"],
        names: &[
            r"\[sig-node\] (SSH|crictl) ",
            "DaemonRestart|Etcd failure",
            "should work after restarting (apiserver|kube-proxy)",
            "should recreate its iptables rules",
            "kubelet (is down|restart)",
        ],
    },
    Group {
        needs: "the internet",
        labels: &[
            "Feature:Networking-DNS",
            "Feature:Networking-IPv4",
            "Feature:Networking-IPv6",
            "Feature:StatefulSet",
        ],
        names: &[],
    },
    Group {
        needs: "a volume plugin that nodes lack",
        labels: &[],
        names: &[
            r"\[Driver: (iscsi|nfs|nfs3)\]",
            r"(LocalVolumeType|Volume type): blockfswithoutformat\]",
            "NFS|Flexvolumes|Volume metrics|Dynamic Provisioning",
        ],
    },
    Group {
        needs: "an add-on",
        labels: &["Feature:KubeDNSAutoscaler", "Feature:NodeProblemDetector"],
        names: &["DNS configMap nameserver", "any volume data source"],
    },
    Group {
        needs: "another machine or cluster",
        labels: &[
            "Feature:DownwardAPIHugePages",
            "Feature:GPUDevicePlugin",
            "Feature:IPv6DualStack",
            "Feature:RuntimeHandler",
            "Feature:SCTPConnectivity",
            "Feature:SELinux",
        ],
        names: &[r"\[sig-node\] AppArmor "],
    },
    Group {
        needs: "a repair upstream",
        labels: &["Flaky"],
        names: &[],
    },
];

impl Selection {
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name {
            "conformance" => Some(Self::Conformance),
            "wide" => Some(Self::Wide),
            _ => None,
        }
    }

    /// Returns Ginkgo's label filter.
    pub(super) fn label_filter(self) -> String {
        match self {
            Self::Conformance => "Conformance".to_owned(),
            Self::Wide => {
                let labels = LEFT_OUT.iter().flat_map(|group| group.labels);
                let labels: Vec<&str> = labels.copied().collect();
                format!("!({})", labels.join(" || "))
            }
        }
    }

    /// Returns the regular expressions for the names of the tests to skip.
    pub(super) fn skipped_names(self) -> Vec<&'static str> {
        let names = self.left_out().iter().flat_map(|group| group.names);
        names.copied().collect()
    }

    /// Returns what the tests need that are left out.
    pub(super) fn unmet_needs(self) -> Vec<&'static str> {
        self.left_out().iter().map(|group| group.needs).collect()
    }

    fn left_out(self) -> &'static [Group] {
        match self {
            Self::Conformance => &[],
            Self::Wide => LEFT_OUT,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_has_the_reason_for_each_group_that_is_left_out() {
        let manual = include_str!("../../README.md");
        for needs in Selection::Wide.unmet_needs() {
            assert!(manual.contains(&format!("\n| {needs} | ")), "{needs}");
        }
    }
}
