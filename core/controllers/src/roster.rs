use crate::{
    bootstrap_signer::{BootstrapSigner, CLUSTER_INFO},
    bootstrap_tokens::{self, ExpiredTokens},
    certificates::{Approving, Cleaning, Signing},
    cron_job::CronJobs,
    daemon_set::DaemonSets,
    deployment::Deployments,
    device_taints::DeviceTaintEviction,
    disruption::Budgets,
    endpoints::{EndpointSlices, LegacyEndpoints, MirroredEndpoints, Slices},
    finished_jobs::FinishedJobs,
    garbage::Garbage,
    job::Jobs,
    local_path::{self, DefaultClass, Provisioner},
    namespace::Namespaces,
    nodes::{Leftovers, NodeHealth, NodeNetworks, NodeTtl, TaintEviction},
    options::Options,
    own_writes::OwnWrites,
    pod_groups::ProtectedPodGroups,
    quota::Quotas,
    replica_set::Replicas,
    resource_claims::ResourceClaims,
    role_aggregation::AggregatedRoles,
    root_certificate::{self, RootCertificates},
    service_account::{AccountTokens, DefaultAccounts, LegacyTokenCleaner, TOKEN_SECRETS},
    service_cidrs::ServiceCidrs,
    stateful_set::StatefulSets,
    volumes::{
        EphemeralVolumes, ProtectedClaims, ProtectedClasses, ProtectedVolumes, VolumeBinding,
    },
    writer::Writer,
};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::{Client, discovery::ApiResource};
use luthier_core::{ControlLoop, Runner};
use luthier_env::Env;
use luthier_kube::{Informers, Recorder};
use luthier_pki::Authority;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// What the loops are made of. A new leadership term takes new ones, with a client that fences their writes.
#[non_exhaustive]
#[derive(Clone)]
pub struct Parts {
    /// Time and chance.
    pub env: Env,
    /// The client that writes.
    pub client: Client,
    /// What the loops read.
    pub informers: Informers,
    /// What was chosen.
    pub options: Options,
    /// Signs certificates for those who join. Without one nobody does.
    pub authority: Option<Arc<Authority>>,
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts")
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl Parts {
    /// Parts with default options.
    pub fn new(env: Env, client: Client, informers: Informers) -> Self {
        Self {
            env,
            client,
            informers,
            options: Options::default(),
            authority: None,
        }
    }

    /// Lets `authority` sign what is approved.
    pub fn with_authority(mut self, authority: Arc<Authority>) -> Self {
        self.authority = Some(authority);
        self
    }

    /// Chooses options.
    pub fn with_options(mut self, options: Options) -> Self {
        self.options = options;
        self
    }

    fn writer(&self) -> Writer {
        Writer::new(self.client.clone())
    }

    fn recorder(&self, name: &str) -> Recorder {
        Recorder::new(&self.env, self.client.clone(), name, "")
    }
}

type Start = fn(&Parts, &mut Runner, &'static str);

/// Each loop: its name, as kube-controller-manager's `--controllers` has it, and how it starts.
const ROSTER: &[(&str, Start)] = &[
    ("deployment-controller", |p, r, name| {
        let i = &p.informers;
        add(
            r,
            Deployments {
                deployments: i.all(),
                sets: i.all(),
                pods: i.all(),
                writer: p.writer(),
                recorder: p.recorder(name),
                own: (OwnWrites::new(), OwnWrites::new()),
            },
        );
    }),
    ("garbage-collector-controller", |p, r, _| {
        let garbage = Garbage::new(p.writer(), p.informers.clone());
        // A round of lists has to outlast the timeouts of several kinds.
        let options = luthier_core::Options::default().with_limit(Duration::from_secs(120));
        r.add(garbage, options.with_workers(20));
    }),
    ("namespace-controller", |p, r, _| {
        let i = &p.informers;
        add(
            r,
            Namespaces {
                namespaces: i.all(),
                pods: i.all(),
                seen: Mutex::default(),
                writer: p.writer(),
            },
        );
    }),
    ("serviceaccount-controller", |p, r, _| {
        let i = &p.informers;
        add(
            r,
            DefaultAccounts {
                namespaces: i.all(),
                accounts: i.fields("metadata.name=default"),
                writer: p.writer(),
            },
        );
    }),
    ("root-ca-certificate-publisher-controller", |p, r, _| {
        if let Some(certificate) = &p.options.root_ca {
            add(
                r,
                RootCertificates {
                    namespaces: p.informers.all(),
                    maps: p
                        .informers
                        .fields(&format!("metadata.name={}", root_certificate::NAME)),
                    certificate: certificate.clone(),
                    writer: p.writer(),
                },
            );
        }
    }),
    ("endpointslice-controller", |p, r, _| {
        let i = &p.informers;
        add(
            r,
            EndpointSlices {
                services: i.all(),
                pods: i.all(),
                nodes: i.all(),
                slices: Slices::new(i.all(), p.writer()),
            },
        );
    }),
    ("endpoints-controller", |p, r, _| {
        let i = &p.informers;
        add(
            r,
            LegacyEndpoints {
                services: i.all(),
                pods: i.all(),
                endpoints: i.all(),
                writer: p.writer(),
            },
        );
    }),
    ("endpointslice-mirroring-controller", |p, r, _| {
        let i = &p.informers;
        add(
            r,
            MirroredEndpoints {
                services: i.all(),
                endpoints: i.all(),
                slices: Slices::new(i.all(), p.writer()),
            },
        );
    }),
    ("node-lifecycle-controller", |p, r, name| {
        let grace = p.options.node_monitor_grace_period;
        add(
            r,
            NodeHealth::new(&p.informers, grace, p.writer(), p.recorder(name)),
        );
    }),
    ("taint-eviction-controller", |p, r, name| {
        let i = &p.informers;
        add(
            r,
            TaintEviction {
                pods: i.all(),
                nodes: i.all(),
                writer: p.writer(),
                recorder: p.recorder(name),
                since: Mutex::default(),
            },
        );
    }),
    ("pod-garbage-collector-controller", |p, r, _| {
        let i = &p.informers;
        add(
            r,
            Leftovers {
                pods: i.all(),
                nodes: i.all(),
                keep: p.options.terminated_pods,
                writer: p.writer(),
                missing: Arc::default(),
            },
        );
    }),
    ("node-ipam-controller", |p, r, name| {
        let o = &p.options;
        let prefix = |n: &IpNet| {
            if n.addr().is_ipv6() {
                o.node_mask_v6
            } else {
                o.node_mask_v4
            }
        };
        let ranges: Vec<_> = o.cluster_cidrs.iter().map(|n| (*n, prefix(n))).collect();
        if !ranges.is_empty() {
            add(
                r,
                NodeNetworks {
                    nodes: p.informers.all(),
                    ranges,
                    offered: Mutex::default(),
                    writer: p.writer(),
                    recorder: p.recorder(name),
                },
            );
        }
    }),
    (
        "certificatesigningrequest-approving-controller",
        |p, r, _| {
            let i = &p.informers;
            add(
                r,
                Approving {
                    requests: i.all(),
                    claims: Default::default(),
                    nodes: i.all(),
                    writer: p.writer(),
                },
            );
        },
    ),
    ("certificatesigningrequest-signing-controller", |p, r, _| {
        if let Some(authority) = &p.authority {
            add(
                r,
                Signing {
                    requests: p.informers.all(),
                    authority: authority.clone(),
                    longest: p.options.certificate_duration,
                    writer: p.writer(),
                },
            );
        }
    }),
    ("certificatesigningrequest-cleaner-controller", |p, r, _| {
        add(
            r,
            Cleaning {
                requests: p.informers.all(),
                writer: p.writer(),
            },
        );
    }),
    ("job-controller", |p, r, name| {
        let i = &p.informers;
        add(r, Jobs::new(i.all(), i.all(), p.writer(), p.recorder(name)));
    }),
    ("statefulset-controller", |p, r, name| {
        let i = &p.informers;
        add(
            r,
            StatefulSets::new(
                i.all(),
                i.all(),
                i.all(),
                i.all(),
                p.writer(),
                p.recorder(name),
            ),
        );
    }),
    ("daemonset-controller", |p, r, name| {
        let i = &p.informers;
        add(
            r,
            DaemonSets::new(
                i.all(),
                i.all(),
                i.all(),
                i.all(),
                p.writer(),
                p.recorder(name),
            ),
        );
    }),
    ("cronjob-controller", |p, r, name| {
        let i = &p.informers;
        add(
            r,
            CronJobs {
                crons: i.all(),
                jobs: i.all(),
                writer: p.writer(),
                recorder: p.recorder(name),
                own: (OwnWrites::new(), OwnWrites::new()),
            },
        );
    }),
    ("ttl-after-finished-controller", |p, r, _| {
        add(
            r,
            FinishedJobs {
                jobs: p.informers.all(),
                writer: p.writer(),
            },
        );
    }),
    ("disruption-controller", |p, r, name| {
        let i = &p.informers;
        add(
            r,
            Budgets {
                budgets: i.all(),
                pods: i.all(),
                deployments: i.all(),
                replica_sets: i.all(),
                controllers: i.all(),
                stateful_sets: i.all(),
                writer: p.writer(),
                recorder: p.recorder(name),
            },
        );
    }),
    ("token-cleaner-controller", |p, r, _| {
        let tokens = p.informers.fields(bootstrap_tokens::TOKENS);
        add(
            r,
            ExpiredTokens {
                tokens,
                writer: p.writer(),
            },
        );
    }),
    ("persistentvolumeclaim-protection-controller", |p, r, _| {
        let i = &p.informers;
        add(
            r,
            ProtectedClaims {
                claims: i.all(),
                pods: i.all(),
                writer: p.writer(),
            },
        );
    }),
    ("resourceclaim-controller", |p, r, name| {
        let i = &p.informers;
        add(
            r,
            ResourceClaims {
                pods: i.all(),
                claims: i.optional(),
                templates: i.optional(),
                writer: p.writer(),
                recorder: p.recorder(name),
            },
        );
    }),
    ("persistentvolume-protection-controller", |p, r, _| {
        add(
            r,
            ProtectedVolumes {
                volumes: p.informers.all(),
                writer: p.writer(),
            },
        );
    }),
    ("volumeattributesclass-protection-controller", |p, r, _| {
        let i = &p.informers;
        add(
            r,
            ProtectedClasses {
                classes: i.all(),
                claims: i.all(),
                volumes: i.all(),
                writer: p.writer(),
            },
        );
    }),
    ("clusterrole-aggregation-controller", |p, r, _| {
        add(
            r,
            AggregatedRoles {
                roles: p.informers.all(),
                writer: p.writer(),
            },
        );
    }),
    ("persistentvolume-binder-controller", |p, r, name| {
        let i = &p.informers;
        let binding = VolumeBinding {
            claims: i.all(),
            volumes: i.all(),
            classes: i.all(),
            writer: p.writer(),
            recorder: p.recorder(name),
        };
        r.add(binding, luthier_core::Options::default().with_workers(1));
    }),
    (local_path::LOOP_NAME, |p, r, name| {
        let i = &p.informers;
        let class = DefaultClass {
            classes: i.all(),
            writer: p.writer(),
        };
        r.add(class, luthier_core::Options::default());
        add(
            r,
            Provisioner {
                claims: i.all(),
                volumes: i.all(),
                classes: i.all(),
                nodes: i.all(),
                writer: p.writer(),
                recorder: p.recorder(name),
            },
        );
    }),
    ("resourcequota-controller", |p, r, _| {
        let i = &p.informers;
        add(
            r,
            Quotas {
                quotas: i.all(),
                pods: i.all(),
                services: i.all(),
                claims: i.all(),
                informers: i.clone(),
                writer: p.writer(),
                reservations: Default::default(),
            },
        );
    }),
    ("replicaset-controller", |p, r, name| {
        let i = &p.informers;
        add(
            r,
            Replicas::<k8s_openapi::api::apps::v1::ReplicaSet>::new(
                i.all(),
                i.all(),
                p.writer(),
                p.recorder(name),
            ),
        );
    }),
    ("replicationcontroller-controller", |p, r, name| {
        let i = &p.informers;
        add(
            r,
            Replicas::<k8s_openapi::api::core::v1::ReplicationController>::new(
                i.all(),
                i.all(),
                p.writer(),
                p.recorder(name),
            ),
        );
    }),
    ("ephemeral-volume-controller", |p, r, name| {
        let (pods, claims) = (p.informers.all(), p.informers.all());
        let (writer, recorder) = (p.writer(), p.recorder(name));
        add(
            r,
            EphemeralVolumes {
                pods,
                claims,
                writer,
                recorder,
            },
        );
    }),
    ("serviceaccount-token-controller", |p, r, _| {
        let tokens = AccountTokens {
            secrets: p.informers.fields(TOKEN_SECRETS),
            // Shared with the garbage collector.
            accounts: p
                .informers
                .metadata(&ApiResource::erase::<ServiceAccount>(&())),
            root_ca: p.options.root_ca.clone(),
            writer: p.writer(),
        };
        add(r, tokens);
    }),
    (
        "legacy-serviceaccount-token-cleaner-controller",
        |p, r, _| {
            let (secrets, writer) = (p.informers.fields(TOKEN_SECRETS), p.writer());
            add(r, LegacyTokenCleaner { secrets, writer });
        },
    ),
    ("bootstrap-signer-controller", |p, r, _| {
        let signer = BootstrapSigner {
            maps: p.informers.fields(CLUSTER_INFO),
            tokens: p.informers.fields(bootstrap_tokens::TOKENS),
            writer: p.writer(),
        };
        add(r, signer);
    }),
    ("ttl-controller", |p, r, _| {
        let ttl = NodeTtl {
            nodes: p.informers.all(),
            writer: p.writer(),
            step: Default::default(),
        };
        add(r, ttl);
    }),
    ("service-cidr-controller", |p, r, _| {
        let (cidrs, writer) = (p.informers.optional(), p.writer());
        add(r, ServiceCidrs { cidrs, writer });
    }),
    ("device-taint-eviction-controller", |p, r, name| {
        let eviction = DeviceTaintEviction {
            claims: p.informers.optional(),
            slices: p.informers.optional(),
            pods: p.informers.all(),
            writer: p.writer(),
            recorder: p.recorder(name),
            started: crate::time::now(&p.env),
        };
        add(r, eviction);
    }),
    ("podgroup-protection-controller", |p, r, _| {
        let protection = ProtectedPodGroups {
            groups: p.informers.optional(),
            pods: p.informers.all(),
            writer: p.writer(),
        };
        add(r, protection);
    }),
];

fn add(runner: &mut Runner, l: impl ControlLoop) {
    runner.add(l, luthier_core::Options::default().with_workers(8));
}

/// The names of all loops.
pub fn names() -> impl Iterator<Item = &'static str> {
    ROSTER.iter().map(|(name, _)| *name)
}

/// Adds the loops that the options choose to `runner`. A name that [`Options::validate`] refuses
/// is logged and selects nothing.
pub fn register(runner: &mut Runner, parts: &Parts) {
    if let Err(error) = parts.options.validate() {
        tracing::warn!("{error}");
    }
    for (name, start) in ROSTER {
        if parts.options.wants(name) {
            start(parts, runner, name);
        }
    }
}
