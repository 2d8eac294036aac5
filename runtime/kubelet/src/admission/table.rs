//! The table of all pod fields and this node's support for each.
//!
//! Admission walks each pod along this table and refuses a field that has no row.
//! `docs/reference/pod-fields.md` is generated from it.

use self::{Support::*, When::*};
use crate::spec::security::APP_ARMOR_ANNOTATION;
use luthier_runtime::Feature::{self, *};

/// The rows of the API types in `types`, separated by spaces.
pub(super) struct Section {
    pub(super) types: &'static str,
    pub(super) rows: &'static [Row],
}

/// Field names separated by spaces, the values that the row is for, their support, and a note. The
/// note of a refused or warned field is its message. Each row whose condition holds applies.
pub(super) struct Row(
    pub(super) &'static str,
    pub(super) When,
    pub(super) Support,
    pub(super) &'static str,
);

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum When {
    /// Any value but an empty string or list.
    Set,
    Is(&'static str),
    IsNot(&'static str),
    /// A map with this key.
    Has(&'static str),
    /// A map with a key that has this prefix.
    HasPrefix(&'static str),
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Support {
    Implemented,
    /// An object, or a list of objects, whose fields have the rows of this type.
    Fields(&'static str),
    /// Implemented if the runtime has the feature for the container's image, else refused.
    Needs(Feature),
    /// Another component acts on it and on everything below it.
    Elsewhere,
    /// Has no effect and restricts nothing. The pod runs and gets a Warning event.
    Warned,
    /// Implemented, with everything below it, if a device manager prepares claims. Else warned.
    NeedsDra,
    /// Refused, with everything below it.
    Refused,
}

const NO_DRA: &str = "this node calls no DRA drivers, so the claimed devices are not prepared";

#[rustfmt::skip]
pub(super) const TABLE: &[Section] = &[
    Section { types: "PodSpec", rows: &[
        Row("containers initContainers", Set, Fields("Container"), ""),
        Row("ephemeralContainers", Set, Fields("EphemeralContainer"), "Checked when they start; a refusal does not fail the pod"),
        Row("volumes", Set, Fields("Volume"), ""),
        Row("securityContext", Set, Fields("PodSecurityContext"), ""),
        Row("resources", Set, Fields("ResourceRequirements"), ""),
        Row("resources", Has("limits"), Needs(PodLimits), "Also the limit of containers that have none"),
        Row("overhead", Set, Implemented, "Added to the pod's requests and to the limits of its cgroup"),
        Row("activeDeadlineSeconds restartPolicy terminationGracePeriodSeconds", Set, Implemented, ""),
        Row("nodeName nodeSelector", Set, Implemented, "Checked at admission"),
        Row("affinity", Set, Fields("Affinity"), ""),
        Row("tolerations", Set, Fields("Toleration"), ""),
        Row("os", Set, Fields("PodOS"), ""),
        Row("runtimeClassName", Set, Implemented, "Refused unless the runtime has the handler"),
        Row("priority priorityClassName", Set, Implemented, "Critical pods preempt others. `system-node-critical` sets the OOM score"),
        Row("hostNetwork hostPID hostIPC hostUsers shareProcessNamespace", Set, Implemented, "A `host:` program always has the node's network and processes"),
        Row("hostUsers", Is("false"), Needs(UserNamespace), ""),
        Row("shareProcessNamespace", Is("true"), Needs(SharedPids), ""),
        Row("hostname hostnameOverride subdomain setHostnameAsFQDN", Set, Implemented, "Refused if the name exceeds 64 bytes"),
        Row("hostAliases", Set, Fields("HostAlias"), ""),
        Row("dnsPolicy enableServiceLinks serviceAccountName", Set, Implemented, ""),
        Row("dnsConfig", Set, Fields("PodDNSConfig"), ""),
        Row("imagePullSecrets", Set, Fields("LocalObjectReference"), ""),
        Row("readinessGates", Set, Fields("PodReadinessGate"), ""),
        Row("resourceClaims", Set, NeedsDra, NO_DRA),
        Row("automountServiceAccountToken serviceAccount", Set, Elsewhere, "API server"),
        Row("preemptionPolicy schedulerName schedulingGates schedulingGroup topologySpreadConstraints", Set, Elsewhere, "Scheduler"),
    ] },
    Section { types: "PodSecurityContext SecurityContext", rows: &[
        Row("runAsUser runAsGroup runAsNonRoot", Set, Implemented, ""),
        Row("seccompProfile", Set, Fields("SeccompProfile"), ""),
        Row("appArmorProfile", Set, Fields("AppArmorProfile"), ""),
        Row("seLinuxOptions", Set, Fields("SELinuxOptions"), ""),
        Row("windowsOptions", Set, Elsewhere, "Windows nodes"),
    ] },
    Section { types: "PodSecurityContext", rows: &[
        Row("fsGroup fsGroupChangePolicy supplementalGroups supplementalGroupsPolicy", Set, Implemented, ""),
        Row("supplementalGroupsPolicy", Is("Strict"), Needs(StrictGroups), ""),
        Row("sysctls", Set, Fields("Sysctl"), ""),
        Row("seLinuxChangePolicy", Set, Elsewhere, "CSI drivers that mount with an SELinux label"),
    ] },
    Section { types: "SecurityContext", rows: &[
        Row("allowPrivilegeEscalation privileged procMount readOnlyRootFilesystem", Set, Implemented, ""),
        Row("allowPrivilegeEscalation", Is("false"), Needs(NoNewPrivileges), ""),
        Row("privileged", Is("true"), Needs(Privileged), ""),
        Row("procMount", Is("Unmasked"), Needs(UnmaskedProc), ""),
        Row("readOnlyRootFilesystem", Is("true"), Needs(ReadOnlyRoot), ""),
        Row("capabilities", Set, Fields("Capabilities"), ""),
    ] },
    Section { types: "Capabilities", rows: &[
        Row("add", Set, Needs(AddCapabilities), ""),
        Row("drop", Set, Needs(DropCapabilities), ""),
    ] },
    Section { types: "SeccompProfile", rows: &[
        Row("type localhostProfile", Set, Implemented, "Profiles are files below `seccomp/` in the kubelet's root directory"),
        Row("type", IsNot("Unconfined"), Needs(Seccomp), ""),
    ] },
    Section { types: "AppArmorProfile", rows: &[
        Row("type localhostProfile", Set, Implemented, ""),
        Row("type", IsNot("Unconfined"), Needs(AppArmor), ""),
    ] },
    Section { types: "annotations", rows: &[
        Row(APP_ARMOR_ANNOTATION, IsNot("unconfined"), Needs(AppArmor), "Followed by a container's name"),
    ] },
    Section { types: "SELinuxOptions", rows: &[
        Row("user role type level", Set, Needs(SeLinux), "On a host without SELinux the pod runs, as in Kubernetes, with a Warning event"),
    ] },
    Section { types: "Sysctl", rows: &[
        Row("name value", Set, Implemented, "Refused unless safe or allowed, and in a namespace of the pod"),
    ] },
    Section { types: "Container EphemeralContainer", rows: &[
        Row("name imagePullPolicy command args workingDir stdin stdinOnce tty restartPolicy terminationMessagePath terminationMessagePolicy", Set, Implemented, ""),
        Row("image", Set, Implemented, "`host:` is refused where host programs are off"),
        Row("securityContext", Set, Fields("SecurityContext"), ""),
        Row("resources", Set, Fields("ResourceRequirements"), ""),
        Row("resizePolicy", Set, Fields("ContainerResizePolicy"), ""),
        Row("restartPolicyRules", Set, Fields("ContainerRestartRule"), ""),
        Row("env", Set, Fields("EnvVar"), ""),
        Row("envFrom", Set, Fields("EnvFromSource"), ""),
        Row("ports", Set, Fields("ContainerPort"), ""),
        Row("lifecycle", Set, Fields("Lifecycle"), ""),
        Row("livenessProbe readinessProbe startupProbe", Set, Fields("Probe"), ""),
        Row("volumeMounts", Set, Fields("VolumeMount"), ""),
        Row("volumeDevices", Set, Fields("VolumeDevice"), ""),
    ] },
    Section { types: "VolumeDevice", rows: &[
        Row("name", Set, Implemented, ""),
        Row("devicePath", Set, Needs(Devices), ""),
    ] },
    Section { types: "EphemeralContainer", rows: &[
        Row("targetContainerName", Set, Needs(SharedPids), ""),
    ] },
    Section { types: "ResourceRequirements", rows: &[
        Row("requests", Set, Implemented, "Checked at admission. `cpu` sets the weight and `memory` the OOM score"),
        Row("limits", Set, Implemented, "`ephemeral-storage` is enforced by eviction"),
        Row("limits", Has("cpu"), Needs(CpuLimit), ""),
        Row("limits", Has("memory"), Needs(MemoryLimit), ""),
        Row("limits", HasPrefix("hugepages-"), Needs(HugepageLimits), "Unless they are zero"),
        Row("claims", Set, NeedsDra, NO_DRA),
    ] },
    Section { types: "ContainerResizePolicy", rows: &[
        Row("resourceName restartPolicy", Set, Implemented, ""),
    ] },
    Section { types: "ContainerRestartRule", rows: &[
        Row("action", Set, Implemented, ""),
        Row("exitCodes", Set, Fields("ContainerRestartRuleOnExitCodes"), ""),
    ] },
    Section { types: "ContainerRestartRuleOnExitCodes", rows: &[
        Row("operator values", Set, Implemented, ""),
    ] },
    Section { types: "ContainerPort", rows: &[
        Row("name containerPort protocol hostPort hostIP", Set, Implemented, "A host port in use is refused. Without a pod network, ports are not mapped"),
    ] },
    Section { types: "EnvVar", rows: &[
        Row("name value", Set, Implemented, ""),
        Row("valueFrom", Set, Fields("EnvVarSource"), ""),
    ] },
    Section { types: "EnvVarSource", rows: &[
        Row("configMapKeyRef", Set, Fields("ConfigMapKeySelector"), ""),
        Row("secretKeyRef", Set, Fields("SecretKeySelector"), ""),
        Row("fileKeyRef", Set, Fields("FileKeySelector"), ""),
    ] },
    Section { types: "FileKeySelector", rows: &[
        Row("volumeName path key optional", Set, Implemented, ""),
    ] },
    Section { types: "EnvVarSource DownwardAPIVolumeFile", rows: &[
        Row("fieldRef", Set, Fields("ObjectFieldSelector"), ""),
        Row("resourceFieldRef", Set, Fields("ResourceFieldSelector"), ""),
    ] },
    Section { types: "ConfigMapKeySelector SecretKeySelector", rows: &[
        Row("name key optional", Set, Implemented, ""),
    ] },
    Section { types: "ObjectFieldSelector", rows: &[
        Row("fieldPath", Set, Implemented, ""),
        Row("apiVersion", Set, Elsewhere, "API server"),
    ] },
    Section { types: "ResourceFieldSelector", rows: &[
        Row("containerName resource divisor", Set, Implemented, ""),
    ] },
    Section { types: "EnvFromSource", rows: &[
        Row("prefix", Set, Implemented, ""),
        Row("configMapRef", Set, Fields("ConfigMapEnvSource"), ""),
        Row("secretRef", Set, Fields("SecretEnvSource"), ""),
    ] },
    Section { types: "ConfigMapEnvSource SecretEnvSource", rows: &[
        Row("name optional", Set, Implemented, ""),
    ] },
    Section { types: "Lifecycle", rows: &[
        Row("postStart preStop", Set, Fields("LifecycleHandler"), ""),
        Row("stopSignal", Set, Implemented, ""),
    ] },
    Section { types: "LifecycleHandler Probe", rows: &[
        Row("exec", Set, Fields("ExecAction"), ""),
        Row("httpGet", Set, Fields("HTTPGetAction"), ""),
    ] },
    Section { types: "LifecycleHandler", rows: &[
        Row("sleep", Set, Fields("SleepAction"), ""),
        Row("tcpSocket", Set, Warned, "a hook cannot be a TCP connection, so it fails, as in Kubernetes"),
    ] },
    Section { types: "Probe", rows: &[
        Row("tcpSocket", Set, Fields("TCPSocketAction"), ""),
        Row("grpc", Set, Fields("GRPCAction"), ""),
        Row("initialDelaySeconds periodSeconds timeoutSeconds successThreshold failureThreshold terminationGracePeriodSeconds", Set, Implemented, ""),
    ] },
    Section { types: "ExecAction", rows: &[Row("command", Set, Implemented, "")] },
    Section { types: "HTTPGetAction", rows: &[
        Row("scheme host port path", Set, Implemented, ""),
        Row("httpHeaders", Set, Fields("HTTPHeader"), ""),
    ] },
    Section { types: "HTTPHeader PodDNSConfigOption", rows: &[Row("name value", Set, Implemented, "")] },
    Section { types: "TCPSocketAction", rows: &[Row("host port", Set, Implemented, "")] },
    Section { types: "GRPCAction", rows: &[Row("port service", Set, Implemented, "")] },
    Section { types: "SleepAction", rows: &[Row("seconds", Set, Implemented, "")] },
    Section { types: "VolumeMount", rows: &[
        Row("name mountPath subPath subPathExpr readOnly recursiveReadOnly mountPropagation", Set, Implemented, ""),
        Row("readOnly", Is("true"), Needs(ReadOnlyMounts), "Not needed for volumes whose files come from the API"),
        Row("recursiveReadOnly", Is("Enabled"), Needs(RecursiveReadOnly), ""),
        Row("mountPropagation", Is("Bidirectional"), Needs(BidirectionalMounts), ""),
    ] },
    Section { types: "Volume", rows: &[
        Row("name", Set, Implemented, ""),
        Row("emptyDir", Set, Fields("EmptyDirVolumeSource"), ""),
        Row("hostPath", Set, Fields("HostPathVolumeSource"), ""),
        Row("persistentVolumeClaim", Set, Fields("PersistentVolumeClaimVolumeSource"), ""),
        Row("ephemeral", Set, Fields("EphemeralVolumeSource"), "Mounts the claim `<pod>-<volume>` if the pod owns it"),
        Row("configMap", Set, Fields("ConfigMapVolumeSource"), ""),
        Row("secret", Set, Fields("SecretVolumeSource"), ""),
        Row("downwardAPI", Set, Fields("DownwardAPIVolumeSource"), ""),
        Row("projected", Set, Fields("ProjectedVolumeSource"), ""),
        Row("image", Set, Fields("ImageVolumeSource"), "Refused unless the runtime can mount images"),
        Row("awsElasticBlockStore azureDisk azureFile cephfs cinder csi fc flexVolume flocker gcePersistentDisk gitRepo glusterfs iscsi nfs photonPersistentDisk portworxVolume quobyte rbd scaleIO storageos vsphereVolume", Set, Refused, "this node has no driver for volumes of this kind"),
    ] },
    Section { types: "EmptyDirVolumeSource", rows: &[
        Row("medium sizeLimit", Set, Implemented, "The limit is the size of a tmpfs or hugetlbfs, and on disk is enforced by eviction"),
    ] },
    Section { types: "ImageVolumeSource", rows: &[Row("reference pullPolicy", Set, Implemented, "")] },
    Section { types: "HostPathVolumeSource", rows: &[Row("path type", Set, Implemented, "")] },
    Section { types: "PersistentVolumeClaimVolumeSource", rows: &[
        Row("claimName readOnly", Set, Implemented, "The volume must be `local`, `hostPath`, or that of a CSI driver or a plugin, or the pod stays Pending"),
        Row("readOnly", Is("true"), Needs(ReadOnlyMounts), ""),
    ] },
    Section { types: "EphemeralVolumeSource", rows: &[
        Row("volumeClaimTemplate", Set, Elsewhere, "Ephemeral volume controller"),
    ] },
    Section { types: "ConfigMapVolumeSource SecretVolumeSource DownwardAPIVolumeSource ProjectedVolumeSource", rows: &[
        Row("defaultMode", Set, Implemented, ""),
    ] },
    Section { types: "ConfigMapVolumeSource SecretVolumeSource ConfigMapProjection SecretProjection", rows: &[
        Row("optional", Set, Implemented, ""),
        Row("items", Set, Fields("KeyToPath"), ""),
    ] },
    Section { types: "ConfigMapVolumeSource ConfigMapProjection SecretProjection LocalObjectReference PodOS", rows: &[
        Row("name", Set, Implemented, ""),
    ] },
    Section { types: "SecretVolumeSource", rows: &[Row("secretName", Set, Implemented, "")] },
    Section { types: "KeyToPath", rows: &[Row("key path mode", Set, Implemented, "")] },
    Section { types: "DownwardAPIVolumeSource DownwardAPIProjection", rows: &[
        Row("items", Set, Fields("DownwardAPIVolumeFile"), ""),
    ] },
    Section { types: "DownwardAPIVolumeFile", rows: &[Row("path mode", Set, Implemented, "")] },
    Section { types: "ProjectedVolumeSource", rows: &[Row("sources", Set, Fields("VolumeProjection"), "")] },
    Section { types: "VolumeProjection", rows: &[
        Row("configMap", Set, Fields("ConfigMapProjection"), ""),
        Row("secret", Set, Fields("SecretProjection"), ""),
        Row("downwardAPI", Set, Fields("DownwardAPIProjection"), ""),
        Row("serviceAccountToken", Set, Fields("ServiceAccountTokenProjection"), ""),
        Row("clusterTrustBundle podCertificate", Set, Refused, "this node cannot project a source of this kind"),
    ] },
    Section { types: "ServiceAccountTokenProjection", rows: &[
        Row("audience expirationSeconds path", Set, Implemented, ""),
    ] },
    Section { types: "Affinity", rows: &[
        Row("nodeAffinity", Set, Fields("NodeAffinity"), ""),
        Row("podAffinity podAntiAffinity", Set, Elsewhere, "Scheduler"),
    ] },
    Section { types: "NodeAffinity", rows: &[
        Row("requiredDuringSchedulingIgnoredDuringExecution", Set, Fields("NodeSelector"), "Checked at admission"),
        Row("preferredDuringSchedulingIgnoredDuringExecution", Set, Elsewhere, "Scheduler"),
    ] },
    Section { types: "NodeSelector", rows: &[Row("nodeSelectorTerms", Set, Fields("NodeSelectorTerm"), "")] },
    Section { types: "NodeSelectorTerm", rows: &[
        Row("matchExpressions matchFields", Set, Fields("NodeSelectorRequirement"), ""),
    ] },
    Section { types: "NodeSelectorRequirement", rows: &[Row("key operator values", Set, Implemented, "")] },
    Section { types: "Toleration", rows: &[
        Row("key operator value effect", Set, Implemented, "Checked against NoExecute taints at admission"),
        Row("tolerationSeconds", Set, Elsewhere, "Taint eviction controller"),
    ] },
    Section { types: "HostAlias", rows: &[Row("ip hostnames", Set, Implemented, "Needs a runtime with images")] },
    Section { types: "PodDNSConfig", rows: &[
        Row("nameservers searches", Set, Implemented, ""),
        Row("options", Set, Fields("PodDNSConfigOption"), ""),
    ] },
    Section { types: "PodReadinessGate", rows: &[Row("conditionType", Set, Implemented, "")] },
];
