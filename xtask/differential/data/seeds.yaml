# Valid objects from which the generated ones grow, by `KIND` or `APIVERSION KIND`. A kind's share
# of the requests is its number of seeds. `specimen` stands for a new name.
Pod:
  - spec: &pod {containers: [{name: a, image: web}]}
  - spec:
      nodeName: a
      initContainers: [{name: b, image: web, restartPolicy: Always}]
      containers: [{name: a, image: web, resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {cpu: "1", memory: 1Gi}}}]
    status:
      phase: Running
      podIPs: [{ip: 192.0.2.1}]
      conditions: [{type: Ready, status: "True"}]
      containerStatuses: [{name: a, image: web, imageID: a, ready: true, restartCount: 0, resources: {}, state: {running: {}}}]
  - spec: &volumes
      containers: [{name: a, image: web, volumeMounts: [{name: a, mountPath: /a}], volumeDevices: [{name: b, devicePath: /b}]}]
      volumes:
        - {name: a, projected: {sources: [{secret: {name: a, items: [{key: a, path: a}]}}, {downwardAPI: {items: [{path: b, fieldRef: {fieldPath: metadata.name}}]}}]}}
        - {name: b, ephemeral: {volumeClaimTemplate: {spec: &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}}
        - {name: c}
  - spec: &probes
      containers:
        - name: a
          image: web
          ports: [{name: http, containerPort: 80}]
          env: [{name: A, value: a}, {name: B, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}]
          envFrom: [{configMapRef: {name: a}}]
          livenessProbe: {httpGet: {port: http}}
          readinessProbe: {grpc: {port: 80}}
          lifecycle: {preStop: {sleep: {seconds: 1}}}
  - metadata: {name: specimen, labels: {app: web, a: b}}
    spec:
      containers: [{name: a, image: web}]
      schedulingGates: [{name: a}]
      tolerations: [{key: a, operator: Exists, effect: NoExecute}]
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: a, whenUnsatisfiable: DoNotSchedule, labelSelector: &selector {matchLabels: {app: web}}}]
      affinity:
        nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: &nodes {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: In, values: [a]}]}]}}
        podAntiAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, podAffinityTerm: {topologyKey: a, labelSelector: *selector}}]}
  - spec:
      securityContext: {runAsUser: 1, seccompProfile: {type: RuntimeDefault}}
      dnsConfig: {nameservers: [192.0.2.1]}
      containers: [{name: a, image: web, securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, windowsOptions: {}}}]
  - spec:
      resources: {limits: {cpu: "2", memory: 1Gi}}
      resourceClaims: [{name: a, resourceClaimName: a}]
      containers: [{name: a, image: web, resources: {requests: {cpu: "1"}, claims: [{name: a}]}}]
PodTemplate: [{template: {spec: *volumes}}, {template: {spec: *probes}}]
ReplicationController: [{spec: {template: &template {metadata: {labels: {app: web}}, spec: *pod}}}]
Binding: [{target: {name: a}}]
ConfigMap: [{data: {a: b}, binaryData: {c: YQ==}}]
Secret: [{stringData: {a: b}}, {type: kubernetes.io/dockerconfigjson, data: {.dockerconfigjson: e30=}}]
Endpoints: [{subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{name: a, port: 80}]}]}]
v1 Event: [{involvedObject: {kind: Pod, namespace: event, name: a}, reason: a}]
Event: [{eventTime: "2020-01-02T03:04:05.000006Z", regarding: {namespace: event}, type: Normal, action: a, reason: a, reportingController: a, reportingInstance: a}]
LimitRange: [{spec: {limits: [{type: Container, min: {cpu: 100m}, max: {cpu: "2"}}]}}]
Namespace: [{spec: {}}]
Node: [{spec: {podCIDRs: [192.0.2.0/24], taints: [{key: a, effect: NoSchedule}]}, status: {capacity: {cpu: "2"}, addresses: [{type: InternalIP, address: 192.0.2.1}]}}]
PersistentVolumeClaim: [{spec: *claim}, {spec: *claim, status: {phase: Bound, capacity: {storage: 1Gi}}}]
PersistentVolume:
  - spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, csi: {driver: a, volumeHandle: a}}
  - spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, local: {path: /a}, nodeAffinity: {required: *nodes}}
  # Any source completes this one.
  - spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}}
ResourceQuota: [{spec: {hard: {cpu: "2"}, scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [a]}]}}}]
ServiceAccount: [{}]
Service:
  - spec: {selector: {app: web}, ports: [{name: a, port: 80}]}
  - spec: {clusterIP: None}
  - spec: {type: ExternalName, externalName: a.example.com}
  - spec: {type: LoadBalancer, externalTrafficPolicy: Local, ports: [{name: a, port: 80}]}
    status: &balancer {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}

MutatingAdmissionPolicy:
  - spec:
      matchConstraints: &match {resourceRules: &rules [{apiGroups: [example.com], apiVersions: [v1], operations: [CREATE], resources: [a]}]}
      reinvocationPolicy: Never
      mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{}"}}]
MutatingAdmissionPolicyBinding: [{spec: {policyName: a, matchResources: *match}}]
ValidatingAdmissionPolicy: [{spec: {matchConstraints: *match, validations: [{expression: "true"}]}}]
ValidatingAdmissionPolicyBinding: [{spec: {policyName: a, validationActions: [Deny], paramRef: {name: a, parameterNotFoundAction: Deny}}}]
MutatingWebhookConfiguration: [{webhooks: [{name: a.example.com, sideEffects: None, admissionReviewVersions: [v1], rules: *rules, clientConfig: {url: "https://hook.invalid"}}]}]
ValidatingWebhookConfiguration: [{webhooks: [{name: a.example.com, sideEffects: None, admissionReviewVersions: [v1], rules: *rules, clientConfig: {service: {namespace: a, name: a}}}]}]
CustomResourceDefinition:
  - metadata: {name: widgets.specimen.example.com}
    spec:
      group: specimen.example.com
      scope: Cluster
      names: {plural: widgets, kind: Widget}
      versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
  - metadata: {name: widgets.specimen.example.com}
    spec:
      group: specimen.example.com
      scope: Namespaced
      names: {plural: widgets, kind: Widget}
      versions:
        - name: v1
          served: true
          storage: true
          subresources: {status: {}}
          schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object, properties: {a: {type: string}}, x-kubernetes-validations: [{rule: "true"}]}}}}
APIService: [{metadata: {name: v1.specimen.example.com}, spec: {group: specimen.example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {namespace: a, name: a}}}]

ControllerRevision: [{revision: 1, data: {a: 1}}]
DaemonSet: [{spec: {selector: *selector, template: *template, updateStrategy: {rollingUpdate: {maxUnavailable: 1}}}}]
Deployment:
  - spec: {selector: *selector, template: *template}
  - {spec: {selector: *selector, template: *template, strategy: {rollingUpdate: {maxSurge: 0}}}, status: &replicas {replicas: 3, readyReplicas: 2}}
ReplicaSet: [{spec: {selector: *selector, template: *template}, status: *replicas}]
StatefulSet:
  - {spec: {selector: *selector, template: *template, updateStrategy: {rollingUpdate: {}}}, status: *replicas}
  - spec: {selector: *selector, template: *template, volumeClaimTemplates: [{metadata: {name: data}, spec: *claim}]}
Job:
  - spec: {suspend: true, template: &once {spec: {restartPolicy: Never, containers: [{name: a, image: web}]}}}
  - spec: {template: {metadata: {labels: {app: web}}, spec: {restartPolicy: OnFailure, containers: [{name: a, image: web}]}}}
  - spec: {template: *once, podFailurePolicy: {rules: [{action: Ignore, onExitCodes: {operator: In, values: [1, 2]}}]}}
    status: {startTime: "2020-01-02T03:04:05Z", failed: 1, conditions: [{type: FailureTarget, status: "True"}, {type: Failed, status: "True"}]}
  - spec: {template: *once, completionMode: Indexed, completions: 4, backoffLimitPerIndex: 1, successPolicy: {rules: [{succeededIndexes: 0-1}]}}
    status: {startTime: "2020-01-02T03:04:05Z", active: 1, completedIndexes: "0", conditions: [{type: SuccessCriteriaMet, status: "True"}]}
CronJob: [{spec: {schedule: "0 * * * *", timeZone: UTC, jobTemplate: {spec: {template: *once}}}}]
autoscaling/v1 HorizontalPodAutoscaler: [{spec: {maxReplicas: 3, scaleTargetRef: &target {apiVersion: apps/v1, kind: Deployment, name: a}}}]
HorizontalPodAutoscaler:
  - spec: {maxReplicas: 3, scaleTargetRef: *target, behavior: {scaleUp: {policies: [{type: Pods, value: 1, periodSeconds: 10}]}}}
  - spec:
      maxReplicas: 3
      scaleTargetRef: *target
      metrics:
        - {type: Object, object: {describedObject: *target, metric: {name: a}, target: {type: Value, value: "1"}}}
        - {type: ContainerResource, containerResource: {name: cpu, container: a, target: {type: Utilization, averageUtilization: 50}}}
        - {type: External, external: {metric: {name: a}, target: {type: AverageValue, averageValue: "1"}}}
PodDisruptionBudget: [{spec: {minAvailable: 1, selector: *selector}}]

SelfSubjectReview: [{metadata: {}}]
TokenReview: [{metadata: {}, spec: {token: a}}]
LocalSubjectAccessReview: [{metadata: {}, spec: {user: a, resourceAttributes: {namespace: localsubjectaccessreview, verb: get}}}]
SelfSubjectAccessReview: [{metadata: {}, spec: {nonResourceAttributes: {path: /a, verb: get}}}]
SelfSubjectRulesReview: [{metadata: {}, spec: {namespace: a}}]
SubjectAccessReview: [{metadata: {}, spec: {user: a, resourceAttributes: {verb: get, resource: pods}}}]
ClusterRole: [{rules: [{verbs: [get], nonResourceURLs: [/a]}]}]
Role: [{rules: [{verbs: [get], apiGroups: [""], resources: [pods]}]}]
ClusterRoleBinding: [{roleRef: {kind: ClusterRole, name: a}, subjects: [{kind: ServiceAccount, namespace: a, name: a}]}]
RoleBinding: [{roleRef: {kind: Role, name: a}, subjects: [{kind: User, name: a}]}]
CertificateSigningRequest:
  - spec:
      signerName: example.com/a
      usages: [client auth]
      request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlISE1HNENBUUF3RERFS01BZ0dBMVVFQXd3QllUQlpNQk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VIQTBJQQpCSFYya2F3MGZiRS9qTDU1bFBaYU0xTnpueXpPQitEa1pwMVdFK3drYzF1amg0MnYvUTduNVAxVjlsbW1odW1UCllsRHUvdGZrd2pSUVBWSGFncGxoV2ZhZ0FEQUtCZ2dxaGtqT1BRUURBZ05KQURCR0FpRUFobEtoTmk5ZGtEcW8KWEFJNGE5WTJFeGl0MStkTHNzWGxYNVZLTFBwdlRtc0NJUUNzS2E2V3UxQ1pkNjJFbGF1bEJEWmZzWGY0M01QVQpRT2s5SkVlRlh3bVN5dz09Ci0tLS0tRU5EIENFUlRJRklDQVRFIFJFUVVFU1QtLS0tLQo=

Lease: [{spec: {holderIdentity: a}}]
EndpointSlice:
  - {addressType: IPv4, endpoints: [{addresses: [192.0.2.1], hints: {forZones: [{name: a}]}}], ports: [{port: 80}]}
  - {addressType: FQDN, endpoints: [{addresses: [a.example.com]}]}
FlowSchema:
  - spec:
      priorityLevelConfiguration: {name: a}
      rules:
        - subjects: [{kind: User, user: {name: a}}]
          resourceRules: [{verbs: [get], apiGroups: [""], resources: [pods], namespaces: [a]}]
          nonResourceRules: [{verbs: [get], nonResourceURLs: [/a]}]
PriorityLevelConfiguration: [{spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {}}}}}]
IngressClass: [{spec: {controller: example.com/a, parameters: {kind: Widget, name: a}}}]
Ingress: [{spec: {rules: [{host: a.example.com, http: {paths: [{path: /a, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}]}}]}, status: *balancer}]
IPAddress: [{metadata: {name: 192.0.2.9}, spec: {parentRef: {resource: widgets, name: a}}}]
NetworkPolicy: [{spec: {ingress: [{ports: [{port: 80}], from: [{ipBlock: {cidr: 192.0.2.0/24}}, {podSelector: *selector}]}]}}]
ServiceCIDR: [{spec: {cidrs: [192.0.2.0/24]}}]
RuntimeClass: [{handler: a, overhead: {podFixed: {cpu: "1"}}, scheduling: {tolerations: [{key: a}]}}]
PriorityClass: [{value: 1}]

DeviceClass: [{spec: {selectors: [{cel: {expression: "true"}}], config: [{opaque: {driver: a, parameters: {}}}]}}]
ResourceClaim:
  - spec: &devices {devices: {requests: [{name: a, firstAvailable: [{name: b, deviceClassName: a}]}], constraints: [{requests: [a/b], matchAttribute: example.com/a}]}}
  - spec: {devices: {requests: [{name: a, exactly: {deviceClassName: a}}]}}
    status:
      allocation: {devices: {results: [{request: a, driver: a, pool: a, device: a}]}}
      reservedFor: [{resource: pods, name: a, uid: a}]
      devices: [{driver: a, pool: a, device: a, networkData: {ips: [192.0.2.1/24]}}]
ResourceClaimTemplate: [{spec: {spec: *devices}}]
ResourceSlice:
  - spec: {driver: a, nodeName: a, pool: &pool {name: a, resourceSliceCount: 1}, devices: [{name: a, attributes: {a: {version: 1.2.3}}}]}
  - spec:
      driver: a
      perDeviceNodeSelection: true
      pool: *pool
      devices:
        - name: a
          allNodes: true
          allowMultipleAllocations: true
          capacity:
            a: {value: "4", requestPolicy: {default: "2", validRange: {min: "1", step: "1"}}}
            b: {value: "4", requestPolicy: {default: "2", validValues: ["1", "2"]}}

CSIDriver: [{spec: {}}]
CSINode: [{spec: {drivers: [{name: a, nodeID: a, topologyKeys: [a]}]}}]
CSIStorageCapacity: [{storageClassName: a}]
StorageClass: [{provisioner: a, allowedTopologies: [{matchLabelExpressions: [{key: a, values: [a]}]}]}]
VolumeAttachment:
  - spec: {attacher: a, nodeName: a, source: {persistentVolumeName: a}}
  - spec: {attacher: a, nodeName: a, source: {inlineVolumeSpec: {accessModes: [ReadWriteOnce], csi: {driver: a, volumeHandle: a}}}}
VolumeAttributesClass: [{driverName: a, parameters: {a: b}}]
