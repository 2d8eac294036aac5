//! The controller registry: each controller's name and constructor.

mod context;
#[cfg(test)]
mod contract_tests;
mod validate;

pub use context::ControllerContext;

use crate::{
    accounts::{LEASE_SHORTENER, SERVING_APPROVER, account_of},
    autoscaler::AutoscalerController,
    bootstrap_signer::{BootstrapSigner, CLUSTER_INFO},
    certificates::{CsrApprover, CsrCleaner, CsrSigner},
    cron_job::CronJobController,
    daemon_set::DaemonSetController,
    deployment::DeploymentController,
    device_taints::DeviceTaintEvictionController,
    disruption::DisruptionController,
    endpoints::{
        Batching, EndpointSliceController, EndpointsController, MirroringController, SliceControl,
    },
    expectations::Expectations,
    garbage_collector::GarbageCollector,
    job::JobController,
    local_path::{self, Provisioner, StorageClassInstaller},
    namespace::NamespaceController,
    nodes::{
        NodeIpamController, NodeLifecycleController, PodGcController, TaintEvictionController,
        TtlController,
    },
    pacing::{Paced, Shared},
    pod_groups::PodGroupProtectionController,
    quota::ResourceQuotaController,
    replica_set::ReplicaSetController,
    resource_claims::ResourceClaimController,
    role_aggregation::ClusterRoleAggregationController,
    root_ca_publisher::{self, RootCaPublisher},
    service_account::{
        LegacyTokenCleaner, ServiceAccountController, TOKEN_SECRETS, TokensController,
    },
    service_cidrs::ServiceCidrController,
    stateful_set::StatefulSetController,
    token_cleaner::{self, TokenCleaner},
    ttl_after_finished::TtlAfterFinishedController,
    volumes::{
        AttachDetachController, EphemeralVolumeController, ExpansionController,
        PersistentVolumeBinder, PvProtectionController, PvcProtectionController,
        VacProtectionController,
    },
};
use context::Scoped;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::discovery::ApiResource;
use luthier_core::{ControlLoop, Runner};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

/// The longest time for which a key's backoff delays an event. In Kubernetes it does not at all;
/// this bounds the rate of a failing reconcile that causes its own events.
const MAX_EVENT_DELAY: Duration = Duration::from_millis(250);

type InitFn = fn(&Scoped<'_>, &mut Runner, &'static str);

/// Each controller's name, as in kube-controller-manager's `--controllers`, and the function that
/// adds it to a runner.
const CONTROLLERS: &[(&str, InitFn)] = &[
    ("deployment-controller", |cx, runner, name| {
        let i = &cx.informers;
        add_paced(
            cx,
            runner,
            DeploymentController {
                deployments: i.all(),
                sets: i.all(),
                pods: i.all(),
                writer: cx.writer(),
                recorder: cx.recorder(name),
                expectations: (Expectations::new(), Arc::new(Expectations::new())),
                pacing: cx.pacing(),
            },
        );
    }),
    ("garbage-collector-controller", |cx, runner, name| {
        let collector = GarbageCollector::new(cx.writer(), cx.recorder(name), cx.informers.clone());
        // A round of lists has to outlast the timeouts of several kinds.
        let options = loop_options().with_limit(Duration::from_secs(120));
        runner.add(collector, options.with_workers(20));
    }),
    ("namespace-controller", |cx, runner, _| {
        let i = &cx.informers;
        // The cache is shared, and other controllers must not mistake missing pods for none.
        let pods = if cx.options.serves_pods() {
            i.all()
        } else {
            i.optional()
        };
        add(runner, NamespaceController::new(i.all(), pods, cx.writer()));
    }),
    ("serviceaccount-controller", |cx, runner, _| {
        let i = &cx.informers;
        add(
            runner,
            ServiceAccountController {
                namespaces: i.all(),
                accounts: i.fields("metadata.name=default"),
                writer: cx.writer(),
            },
        );
    }),
    (
        "root-ca-certificate-publisher-controller",
        |cx, runner, _| {
            if let Some(certificate) = &cx.options.root_ca {
                add(
                    runner,
                    RootCaPublisher {
                        namespaces: cx.informers.all(),
                        maps: cx
                            .informers
                            .fields(&format!("metadata.name={}", root_ca_publisher::NAME)),
                        certificate: certificate.clone(),
                        writer: cx.writer(),
                    },
                );
            }
        },
    ),
    ("endpointslice-controller", |cx, runner, _| {
        let i = &cx.informers;
        add_paced(
            cx,
            runner,
            EndpointSliceController {
                services: i.all(),
                pods: i.all(),
                nodes: i.all(),
                slices: SliceControl::new(i.all(), cx.writer()),
                batching: Batching::new(&cx.shared, i.all()),
                trigger_times: Default::default(),
                hinted: Default::default(),
            },
        );
    }),
    ("endpoints-controller", |cx, runner, _| {
        let i = &cx.informers;
        add_paced(
            cx,
            runner,
            EndpointsController {
                services: i.all(),
                pods: i.all(),
                endpoints: i.all(),
                writer: cx.writer(),
                batching: Batching::new(&cx.shared, i.all()),
                trigger_times: Default::default(),
                expectations: Arc::new(Expectations::new()),
            },
        );
    }),
    ("endpointslice-mirroring-controller", |cx, runner, _| {
        let i = &cx.informers;
        add(
            runner,
            MirroringController {
                services: i.all(),
                endpoints: i.all(),
                slices: SliceControl::new(i.all(), cx.writer()),
            },
        );
    }),
    ("node-lifecycle-controller", |cx, runner, name| {
        let grace = cx.options.node_monitor_grace_period;
        add(
            runner,
            NodeLifecycleController::new(
                &cx.informers,
                grace,
                cx.writer(),
                cx.writer_as(LEASE_SHORTENER),
                cx.recorder(name),
                cx.env.clone(),
            ),
        );
    }),
    ("taint-eviction-controller", |cx, runner, name| {
        let i = &cx.informers;
        add(
            runner,
            TaintEvictionController {
                pods: i.all(),
                nodes: i.all(),
                writer: cx.writer(),
                recorder: cx.recorder(name),
                since: Mutex::default(),
            },
        );
    }),
    ("pod-garbage-collector-controller", |cx, runner, _| {
        let i = &cx.informers;
        add(
            runner,
            PodGcController::new(i.all(), i.all(), cx.options.terminated_pods, cx.writer()),
        );
    }),
    ("node-ipam-controller", |cx, runner, name| {
        let o = cx.options;
        let prefix = |n: &IpNet| {
            if n.addr().is_ipv6() {
                o.node_mask_v6
            } else {
                o.node_mask_v4
            }
        };
        let ranges: Vec<_> = o.cluster_cidrs.iter().map(|n| (*n, prefix(n))).collect();
        if !ranges.is_empty() {
            add_paced(
                cx,
                runner,
                NodeIpamController {
                    nodes: cx.informers.all(),
                    ranges,
                    unconfirmed: Mutex::default(),
                    is_cache_complete: Default::default(),
                    reported: Mutex::default(),
                    writer: cx.writer(),
                    recorder: cx.recorder(name),
                },
            );
        }
    }),
    (
        "certificatesigningrequest-approving-controller",
        |cx, runner, _| {
            let i = &cx.informers;
            add(
                runner,
                CsrApprover::new(i, cx.clocks(), cx.writer(), cx.writer_as(SERVING_APPROVER)),
            );
        },
    ),
    (
        "certificatesigningrequest-signing-controller",
        |cx, runner, _| {
            if let Some(authority) = &cx.authority {
                add(
                    runner,
                    CsrSigner {
                        requests: cx.informers.all(),
                        authority: authority.clone(),
                        max_lifetime: cx.options.certificate_duration,
                        clocks: cx.clocks(),
                        writer: cx.writer(),
                    },
                );
            }
        },
    ),
    (
        "certificatesigningrequest-cleaner-controller",
        |cx, runner, _| {
            add(
                runner,
                CsrCleaner {
                    requests: cx.informers.all(),
                    clocks: cx.clocks(),
                    writer: cx.writer(),
                },
            );
        },
    ),
    ("job-controller", |cx, runner, name| {
        let i = &cx.informers;
        add_paced(
            cx,
            runner,
            JobController::new(
                i.all(),
                i.all(),
                cx.writer(),
                cx.recorder(name),
                cx.pacing(),
                cx.clocks(),
            ),
        );
    }),
    ("statefulset-controller", |cx, runner, name| {
        let i = &cx.informers;
        add_paced(
            cx,
            runner,
            StatefulSetController::new(
                i.all(),
                i.all(),
                i.all(),
                i.all(),
                cx.writer(),
                cx.recorder(name),
                cx.pacing(),
            ),
        );
    }),
    ("daemonset-controller", |cx, runner, name| {
        let i = &cx.informers;
        add_paced(
            cx,
            runner,
            DaemonSetController::new(
                i.all(),
                i.all(),
                i.all(),
                i.all(),
                cx.writer(),
                cx.recorder(name),
                cx.pacing(),
            ),
        );
    }),
    ("cronjob-controller", |cx, runner, name| {
        let i = &cx.informers;
        add(
            runner,
            CronJobController {
                crons: i.all(),
                jobs: i.all(),
                writer: cx.writer(),
                recorder: cx.recorder(name),
                expectations: (Expectations::new(), Expectations::new()),
                clocks: cx.clocks(),
            },
        );
    }),
    ("ttl-after-finished-controller", |cx, runner, _| {
        add(
            runner,
            TtlAfterFinishedController {
                jobs: cx.informers.all(),
                clocks: cx.clocks(),
                writer: cx.writer(),
            },
        );
    }),
    ("disruption-controller", |cx, runner, name| {
        let i = &cx.informers;
        add_paced(
            cx,
            runner,
            DisruptionController {
                counted: Default::default(),
                budgets: i.all(),
                pods: i.all(),
                deployments: i.all(),
                replica_sets: i.all(),
                controllers: i.all(),
                stateful_sets: i.all(),
                pacing: cx.pacing(),
                writer: cx.writer(),
                recorder: cx.recorder(name),
            },
        );
    }),
    ("token-cleaner-controller", |cx, runner, _| {
        let tokens = cx.informers.fields(token_cleaner::TOKEN_SELECTOR);
        add(
            runner,
            TokenCleaner {
                tokens,
                clocks: cx.clocks(),
                writer: cx.writer(),
            },
        );
    }),
    (
        "persistentvolumeclaim-protection-controller",
        |cx, runner, _| {
            let i = &cx.informers;
            add(
                runner,
                PvcProtectionController {
                    unused: Default::default(),
                    claims: i.all(),
                    pods: i.all(),
                    writer: cx.writer(),
                },
            );
        },
    ),
    ("resourceclaim-controller", |cx, runner, name| {
        let i = &cx.informers;
        add(
            runner,
            ResourceClaimController::new(i, cx.writer(), cx.recorder(name)),
        );
    }),
    ("persistentvolume-protection-controller", |cx, runner, _| {
        add(
            runner,
            PvProtectionController {
                volumes: cx.informers.all(),
                writer: cx.writer(),
            },
        );
    }),
    (
        "volumeattributesclass-protection-controller",
        |cx, runner, _| {
            let i = &cx.informers;
            add(
                runner,
                VacProtectionController {
                    classes: i.all(),
                    claims: i.all(),
                    volumes: i.all(),
                    writer: cx.writer(),
                },
            );
        },
    ),
    ("clusterrole-aggregation-controller", |cx, runner, _| {
        add(
            runner,
            ClusterRoleAggregationController {
                roles: cx.informers.all(),
                writer: cx.writer(),
            },
        );
    }),
    ("persistentvolume-binder-controller", |cx, runner, name| {
        let i = &cx.informers;
        let binding = PersistentVolumeBinder::new(i, cx.writer(), cx.recorder(name));
        runner.add(binding, loop_options().with_workers(1));
    }),
    (
        "persistentvolume-attach-detach-controller",
        |cx, runner, _| {
            let recorder = cx.recorder("attachdetach-controller");
            let controller = AttachDetachController::new(&cx.informers, cx.writer(), recorder);
            add(runner, controller);
        },
    ),
    ("persistentvolume-expander-controller", |cx, runner, _| {
        let expansion = ExpansionController {
            claims: cx.informers.all(),
            writer: cx.writer(),
            recorder: cx.recorder("volume_expand"),
        };
        add(runner, expansion);
    }),
    (local_path::CONTROLLER_NAME, |cx, runner, name| {
        let i = &cx.informers;
        let class = StorageClassInstaller {
            classes: i.all(),
            writer: cx.writer(),
        };
        runner.add(class, loop_options());
        add(runner, Provisioner::new(i, cx.writer(), cx.recorder(name)));
    }),
    ("resourcequota-controller", |cx, runner, _| {
        add_paced(
            cx,
            runner,
            ResourceQuotaController::new(&cx.informers, cx.writer()),
        );
    }),
    ("replicaset-controller", |cx, runner, name| {
        let i = &cx.informers;
        add_paced(
            cx,
            runner,
            ReplicaSetController::<k8s_openapi::api::apps::v1::ReplicaSet>::new(
                i.all(),
                i.all(),
                i.all(),
                cx.writer(),
                cx.recorder(name),
                cx.pacing(),
            ),
        );
    }),
    ("replicationcontroller-controller", |cx, runner, name| {
        let i = &cx.informers;
        add_paced(
            cx,
            runner,
            ReplicaSetController::<k8s_openapi::api::core::v1::ReplicationController>::new(
                i.all(),
                i.all(),
                i.all(),
                cx.writer(),
                cx.recorder(name),
                cx.pacing(),
            ),
        );
    }),
    ("ephemeral-volume-controller", |cx, runner, name| {
        let (pods, claims) = (cx.informers.all(), cx.informers.all());
        let writer = cx.writer();
        let recorder = cx.recorder(name);
        add(
            runner,
            EphemeralVolumeController {
                pods,
                claims,
                writer,
                recorder,
            },
        );
    }),
    ("serviceaccount-token-controller", |cx, runner, _| {
        let tokens = TokensController {
            secrets: cx.informers.fields(TOKEN_SECRETS),
            // This cache is shared with the garbage collector.
            accounts: cx
                .informers
                .metadata(&ApiResource::erase::<ServiceAccount>(&())),
            root_ca: cx.options.root_ca.clone(),
            writer: cx.writer(),
        };
        add(runner, tokens);
    }),
    (
        "legacy-serviceaccount-token-cleaner-controller",
        |cx, runner, _| {
            let cleaner = LegacyTokenCleaner {
                secrets: cx.informers.fields(TOKEN_SECRETS),
                clocks: cx.clocks(),
                writer: cx.writer(),
            };
            add(runner, cleaner);
        },
    ),
    ("bootstrap-signer-controller", |cx, runner, _| {
        let signer = BootstrapSigner {
            maps: cx.informers.fields(CLUSTER_INFO),
            tokens: cx.informers.fields(token_cleaner::TOKEN_SELECTOR),
            writer: cx.writer(),
        };
        add(runner, signer);
    }),
    ("ttl-controller", |cx, runner, _| {
        let ttl = TtlController {
            nodes: cx.informers.all(),
            writer: cx.writer(),
            step: Default::default(),
        };
        add_paced(cx, runner, ttl);
    }),
    ("service-cidr-controller", |cx, runner, _| {
        let cidrs = cx.informers.optional();
        let writer = cx.writer();
        let services = cx.informers.all();
        add(
            runner,
            ServiceCidrController {
                cidrs,
                services,
                writer,
            },
        );
    }),
    ("device-taint-eviction-controller", |cx, runner, name| {
        let started = cx.env.now();
        let eviction = DeviceTaintEvictionController::new(
            &cx.informers,
            cx.writer(),
            cx.recorder(name),
            cx.clocks(),
            started,
        );
        add(runner, eviction);
    }),
    ("podgroup-protection-controller", |cx, runner, _| {
        let i = &cx.informers;
        let protection = PodGroupProtectionController::new(i.optional(), i.all(), cx.writer());
        add(runner, protection);
    }),
    ("horizontal-pod-autoscaler-controller", |cx, runner, _| {
        let autoscaler = AutoscalerController::new(
            cx.env.clone(),
            cx.informers.optional(),
            cx.options.clone(),
            cx.writer(),
            cx.recorder("horizontal-pod-autoscaler"),
        );
        add(runner, autoscaler);
    }),
];

fn loop_options() -> luthier_core::Options {
    luthier_core::Options::default().with_max_event_delay(MAX_EVENT_DELAY)
}

/// Adds a controller whose work grows with the number of pods or nodes. Others may wait for slow
/// servers, which is no backlog.
fn add_paced(cx: &Scoped<'_>, runner: &mut Runner, controller: impl ControlLoop) {
    add(runner, Paced::new(controller, cx.shared.clone()));
}

fn add(runner: &mut Runner, controller: impl ControlLoop) {
    runner.add(controller, loop_options().with_workers(8));
}

/// Returns the names of all controllers.
///
/// ```
/// assert!(luthier_controllers::names().any(|name| name == "deployment-controller"));
/// ```
pub fn names() -> impl Iterator<Item = &'static str> {
    CONTROLLERS.iter().map(|(name, _)| *name)
}

/// Returns the names of the controllers' service accounts in `kube-system`, in order. Those that
/// Kubernetes does not have start with `luthier-`.
///
/// ```
/// assert!(luthier_controllers::service_accounts().any(|name| name == "node-controller"));
/// ```
pub fn service_accounts() -> impl Iterator<Item = &'static str> {
    let all = names()
        .filter_map(account_of)
        .chain([LEASE_SHORTENER, SERVING_APPROVER]);
    BTreeSet::from_iter(all).into_iter()
}

/// Adds the controllers that the context's options enable to `runner`. A name that
/// [`Options::validate`](crate::Options::validate) rejects is logged and selects nothing.
///
/// See [`ControllerContext`] for an example.
pub fn register(runner: &mut Runner, context: &ControllerContext) {
    if let Err(error) = context.options.validate() {
        tracing::warn!("{error}");
    }
    let shared = Arc::<Shared>::default();
    for (name, init) in CONTROLLERS {
        if context.options.is_enabled(name) {
            init(&Scoped::new(context, shared.clone(), name), runner, name);
        }
    }
}
