# Plausible values. A value is looked up by the name of its type, by `format:FORMAT`, by
# `PARENT.FIELD`, by `FIELD` and by `type:TYPE`. A key can be several of these, separated by spaces.
"type:string": [a, b, c, web, data]
"type:integer": [0, 1, 1, 2, 3, 10, 100]
"type:number": [0, 1, 1.5, 2.0, 10, -0.25]
"type:boolean": [true, true, false]
"type:object RawExtension": [{}, {a: 1}, {a: {b: [c]}}]
"type: JSON": [1, a, "50%", {a: 1}]
Quantity: ["1", "2", 100m, "0.5", 1Gi, 64Mi, 1024Mi, "1e3", 4]
IntOrString: [1, 2, 80, http, "25%"]
"Time format:date-time": ["2020-01-02T03:04:05Z", "2020-06-01T00:00:00Z", "2020-03-01T12:00:00+02:00"]
MicroTime: ["2020-01-02T03:04:05.000006Z", "2020-06-01T00:00:00.000000Z"]
"format:byte": [YQ==, e30=]
"format:date": ["2020-02-29", "2019-02-29"]
"format:duration": [1h, 90s, 2d]
"format:uuid uid shareID": [11111111-2222-4333-8444-555555555555, aaaaaaaa-2222-4333-8444-555555555555]
"format:ipv4 format:ipv6 ip hostIP podIP nameservers addresses address externalIPs loadBalancerIP": [192.0.2.1, 192.0.2.2, "2001:db8::1"]
"format:cidr cidr cidrs podCIDR podCIDRs loadBalancerSourceRanges except ips": [192.0.2.0/24, 192.0.2.128/25, "2001:db8::/64"]
"format:uri url": ["https://hook.invalid/a", "https://hook.invalid:8443"]
map-key: [a, b, example.com/c]
resource-key: [cpu, cpu, memory, memory, storage, ephemeral-storage, example.com/gpu, hugepages-2Mi, pods, requests.cpu]
labels matchLabels nodeSelector selector: [{app: web}, {app: web, tier: a}, {example.com/b: ""}, {beta.kubernetes.io/os: linux}]
annotations:
  - {note: a}
  - {example.com/b: "x y", note: b}
  - {controller.kubernetes.io/pod-deletion-cost: "5"}
  - {container.apparmor.security.beta.kubernetes.io/a: runtime/default}
  - {seccomp.security.alpha.kubernetes.io/pod: runtime/default}
  - {kubernetes.io/ingress.class: a, volume.beta.kubernetes.io/storage-class: a}
LabelSelectorRequirement NodeSelectorRequirement:
  - {key: app, operator: In, values: [web, a]}
  - {key: tier, operator: NotIn, values: [b]}
  - {key: app, operator: Exists}
  - {key: metadata.name, operator: In, values: [a]}
DeleteOptions:
  - {}
  - {}
  - {propagationPolicy: Foreground}
  - {propagationPolicy: Orphan}
  - {propagationPolicy: Background, gracePeriodSeconds: 5}
  - {orphanDependents: false}
  - {gracePeriodSeconds: 0}
  - {dryRun: [All]}
  - {preconditions: {uid: other}}
  - {propagationPolicy: Other}
/binding: [{metadata: {name: specimen, annotations: "@annotations@"}, target: {name: a}}, {metadata: {name: specimen}, target: {kind: Pod}}]
/eviction: [{apiVersion: policy/v1, kind: Eviction, metadata: {name: specimen}, deleteOptions: "@DeleteOptions@"}]
/token: [{spec: {audiences: [a], expirationSeconds: "@expirationSeconds@"}}, {spec: {}}]
finalizers: [example.com/a, example.com/b, orphan]
apiVersion: [v1, apps/v1]
apiGroup apiGroups group: ["", example.com, apps]
kind: [Widget, User, Group, ServiceAccount, PersistentVolumeClaim]
verbs verb: [get, list, "*"]
clusterIP clusterIPs: [10.96.0.77, None]
nodePort healthCheckNodePort: [30007]
port containerPort hostPort endPort number: [80, 443, 8080]
expirationSeconds: [599, 600, 3600]
image reference: [web, "web:1", "web:latest", example.com/a/b]
path: [/a, /b/c, a, b/c]
mountPath devicePath nonResourceURLs workingDir: [/a, /b, /c/d]
fieldPath: [metadata.name, spec.nodeName, "metadata.labels['a']", metadata.labels, status.podIPs]
resourceFieldRef.resource: [limits.cpu, requests.memory]
resourceName: [cpu, memory]
restartPolicy: [Always, Never, NotRequired, RestartContainer]
action: [Restart]
operator: [In, NotIn, Exists]
status: ["True", "True", "False", Unknown]
conditions.type: [Ready, Complete, Failed, FailureTarget, SuccessCriteriaMet, Suspended, Approved, Denied, example.com/a]
limits.type: [Pod, Container, PersistentVolumeClaim]
metrics.type currentMetrics.type: [Resource, Pods, Object, External, ContainerResource]
target.type: [Value, AverageValue, Utilization]
policies.type: [Pods, Percent]
selectPolicy: [Max, Min, Disabled]
whenDeleted whenScaled: [Retain, Delete]
scope: [Cluster, Namespace, Namespaced]
os.name: [linux, windows]
sysctls.name: [kernel.shm_rmid_forced, net/ipv4/ip_local_port_range]
add drop: [ALL, NET_ADMIN, CAP_SYS_ADMIN]
medium: [Memory, HugePages]
recursiveReadOnly: [Disabled, Enabled, IfPossible]
seLinuxChangePolicy: [Recursive, MountOption]
preemptionPolicy: [Never, PreemptLowerPriority]
trafficDistribution: [PreferClose, PreferSameZone, PreferSameNode]
ipMode: [VIP, Proxy]
health: [Healthy, Unhealthy]
fsGroupPolicy: [File, None]
volumeLifecycleModes: [Persistent, Ephemeral]
parameterNotFoundAction: [Allow, Deny]
admissionReviewVersions conversionReviewVersions apiVersions: [v1, v1beta1]
schedule: ["*/5 * * * *", "@daily", "0 0 30 2 MON", "TZ=UTC 0 * * * *", "60 * * * *"]
timeZone: [UTC, Local, utc]
completedIndexes failedIndexes succeededIndexes: ["0", "0-1", "1,3", "2-1"]
controller managedBy signerName loadBalancerClass matchAttribute distinctAttribute extendedResourceName: [example.com/a, example.com/b]
host hosts externalName searches webhooks.name: [a.example.com, b.example.com, "*.example.com"]
iqn initiatorName: ["iqn.2020-01.com.example:a"]
version: [v1, 1.2.3, 1.0.0-rc.1+b, 01.2.3]
jsonPath: [.spec.a, ".status.conditions[0].type"]
cel.expression: ["device.driver == @text@", "device.attributes['example.com'].a == @int@", "@bool@"]
expression: ["@policy-test@"]
rule: ["@bool@"]
messageExpression valueExpression: ["@text@"]
JSONSchemaProps JSONSchemaPropsOrArray JSONSchemaPropsOrBool: ["@schema@"]

# Values at or beyond a limit.
"wrong:string": ["", "", "", Upper, a.b, a_b, a/b, a b, "-a", "..", ../a, /, "1", "é", "a%", 010.0.0.1, "2001:DB8::1", 192.0.2.1/24]
"wrong:integer wrong:number": [-1, -1, 0, 0, 101, 512, 65536, 2147483647, 2147483648]
"wrong:boolean": [false]
"wrong:array": [[]]
"wrong:object": [{}, {}, {unknown: 1}]
"wrong:Quantity": ["-1", "0", "0.0001", 1500m, 1x, ""]
"wrong:IntOrString": [-1, 0, 65536, "0%", "101%", "", "1", A_]
"wrong:": [null, null, a, 1, 1.5, true, [], {}]
