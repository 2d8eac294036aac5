# Every subresource of discovery, by `GROUP/RESOURCE`, with the responses of Kubernetes 1.36.
#
# object:  what is created first, with the name `x`
# writes:  for each subresource, the requests to send, each to the same new object
#   stores:   a merge patch that is stored
#   ignores:  a merge patch that gets 200 and changes nothing
#   201:      a POST body that is accepted
#   4xx:      a merge patch, or a POST body, that gets this code and changes nothing
#   node:     a body that a node gets 403 for, even with all RBAC rights, as the object is not its own

/namespaces:
  object: {}
  writes:
    finalize: []
    status:
      - ignores: {spec: {finalizers: []}}
      - 422: {status: {phase: Terminating}}
/nodes:
  object: {}
  writes:
    proxy: []
    status:
      - stores: {status: {capacity: {cpu: "1"}}}
      - ignores: {spec: {unschedulable: true}}
      - 422: {status: {capacity: {cpu: "-1"}}}
      - node: {status: {capacity: {cpu: "1"}}}
/persistentvolumeclaims:
  object: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  writes:
    status:
      - stores: {status: {capacity: {storage: 1Gi}}}
      - ignores: {spec: {volumeName: other}}
      - 422: {status: {capacity: {storage: "-1"}}}
      - 422: {status: {allocatedResourceStatuses: {storage: Unknown}}}
      - node: {status: {phase: Lost}}
      - node: {status: {accessModes: [ReadWriteMany]}}
      - node: {metadata: {annotations: {a: b}}}
      - node: {metadata: {finalizers: null}}
/persistentvolumes:
  object: {spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /a}}}
  writes:
    status:
      - stores: {status: {message: m}}
      - ignores: {spec: {hostPath: {path: /}}}
/pods:
  object:
    spec:
      nodeName: other
      automountServiceAccountToken: false
      containers:
        - {name: a, image: i, resources: {requests: {cpu: 100m}, limits: {cpu: 200m}}}
  writes:
    attach: []
    exec: []
    log: []
    portforward: []
    proxy: []
    binding:
      - 409: {metadata: {name: x}, target: {name: node}}
      - 400: {metadata: {name: x, namespace: kube-system}, target: {name: node}}
      - 500: {metadata: {name: x}, target: {kind: Pod, name: node}}
      - node: {metadata: {name: x}, target: {name: node}}
    eviction:
      - 201: {metadata: {name: x}}
      - 400: {metadata: {name: other}}
      - 409: {metadata: {name: x}, deleteOptions: {preconditions: {uid: other}}}
      - 409: {metadata: {name: x}, deleteOptions: {preconditions: {resourceVersion: "1"}}}
      - node: {metadata: {name: x}}
    ephemeralcontainers:
      - stores: {spec: {ephemeralContainers: [{name: e, image: i}]}}
      - ignores: {spec: {hostPID: true}, status: {message: m}}
      - ignores: {metadata: {labels: {a: b}, annotations: {a: b}, finalizers: [a/b]}}
      - 422: {spec: {ephemeralContainers: [{name: a, image: i}]}}
      - 403: {spec: {ephemeralContainers: [{name: e, image: "host:/bin/sh"}]}}
      - 403: {spec: {ephemeralContainers: [{name: e, image: i, securityContext: {privileged: true}}]}}
      - 403: {spec: {ephemeralContainers: [{name: e, image: i, envFrom: [{secretRef: {name: s}}]}]}}
      - node: {spec: {ephemeralContainers: [{name: e, image: i}]}}
    resize:
      - stores: {spec: {containers: [{name: a, resources: {requests: {cpu: 150m}, limits: {cpu: 200m}}}]}}
      - ignores: {spec: {hostPID: true}, status: {message: m}}
      - ignores: {metadata: {labels: {a: b}, annotations: {a: b}, finalizers: [a/b]}}
      - ignores: {spec: {containers: [{name: a, image: other, resources: {requests: {cpu: 100m}, limits: {cpu: 200m}}}]}}
      # renamed; added; above the limit; negative; removed; another QoS class; not CPU or memory
      - 422: {spec: {containers: [{name: b, image: i, resources: {requests: {cpu: 100m}, limits: {cpu: 200m}}}]}}
      - 422: {spec: {initContainers: [{name: b, image: i}]}}
      - 422: {spec: {containers: [{name: a, resources: {requests: {cpu: 300m}, limits: {cpu: 200m}}}]}}
      - 422: {spec: {containers: [{name: a, resources: {requests: {cpu: "-1"}, limits: {cpu: 200m}}}]}}
      - 422: {spec: {containers: [{name: a, resources: {limits: {memory: 1Mi}}}]}}
      - 422: {spec: {containers: [{name: a, resources: {limits: {cpu: 200m, memory: 1Mi}}}]}}
      - 422: {spec: {containers: [{name: a, resources: {requests: {cpu: 100m}, limits: {cpu: 200m, a/gpu: "1"}}}]}}
      # over the quota; over the LimitRange
      - 403: {spec: {containers: [{name: a, resources: {requests: {cpu: "2"}, limits: {cpu: "2"}}}]}}
      - 403: {spec: {containers: [{name: a, resources: {requests: {cpu: 100m}, limits: {cpu: "5"}}}]}}
      - node: {spec: {containers: [{name: a, resources: {requests: {cpu: 150m}, limits: {cpu: 200m}}}]}}
    status:
      - stores: {status: {podIP: 10.0.0.1, podIPs: [{ip: 10.0.0.1}]}}
      - ignores: {spec: {hostPID: true}}
      - ignores: {metadata: {ownerReferences: [{apiVersion: v1, kind: Node, name: node, uid: u}]}}
      - 422: {status: {qosClass: Guaranteed}}
      - 422: {status: {podIP: nowhere}}
      - 422: {status: {podIPs: [{ip: 10.0.0.1}, {ip: 10.0.0.2}]}}
      - 422: {status: {hostIP: 10.0.0.1, hostIPs: [{ip: 10.0.0.2}]}}
      - 422: {status: {resourceClaimStatuses: [{name: gpu, resourceClaimName: c}]}}
      - 422: {metadata: {annotations: {kubernetes.io/config.mirror: m}}}
      - node: {status: {message: m}}
/replicationcontrollers:
  object: {spec: {template: &template {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}}}
  writes: &scalable
    scale:
      - stores: {spec: {replicas: 3}}
      - ignores: {metadata: {labels: {c: d}}, status: {replicas: 7}}
      - 422: {spec: {replicas: -1}}
      - 409: {metadata: {uid: other}, spec: {replicas: 3}}
    status: &workload_status
      - stores: {status: {observedGeneration: 1}}
      - ignores: {spec: {minReadySeconds: 5}}
      - 422: {status: {observedGeneration: -1}}
/resourcequotas:
  object: {spec: {hard: {secrets: "1"}}}
  writes:
    status:
      - ignores: {spec: {hard: {secrets: "9"}}}
      - 422: {status: {used: {secrets: "-1"}}}
/serviceaccounts:
  object: {}
  writes:
    token:
      - 201: {spec: {}}
      - 422: {spec: {expirationSeconds: 1}}
      - node: {spec: {}}
/services:
  object: {spec: {ports: [{port: 80}]}}
  writes:
    proxy: []
    status:
      - ignores: {spec: {externalIPs: [192.0.2.1]}}
      - 422: {status: {loadBalancer: {ingress: [{ip: nowhere}]}}}
admissionregistration.k8s.io/validatingadmissionpolicies:
  object:
    spec:
      validations: [{expression: "true"}]
      matchConstraints: {resourceRules: [{apiGroups: [a], apiVersions: [v1], operations: [CREATE], resources: [b]}]}
  writes:
    status:
      - ignores: {spec: {failurePolicy: Ignore}, metadata: {labels: {a: b}}}
      - 422: &bad_condition {status: {conditions: [{type: A, status: Maybe}]}}
apiextensions.k8s.io/customresourcedefinitions:
  object:
    metadata: {name: bars.example.com}
    spec:
      group: example.com
      scope: Cluster
      names: {kind: Bar, plural: bars}
      versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
  writes:
    status:
      - ignores: {spec: {scope: Namespaced}}
      - 422: {status: {acceptedNames: {plural: a/b}}}
apiregistration.k8s.io/apiservices:
  object:
    metadata: {name: v1.other.example.com}
    spec: {group: other.example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1}
  writes:
    status:
      - ignores: {spec: {versionPriority: 2}, metadata: {finalizers: [a/b]}}
      - 422: *bad_condition
apps/daemonsets:
  object: &workload {spec: {selector: {matchLabels: {a: b}}, template: *template}}
  writes: {status: *workload_status}
apps/deployments: {object: *workload, writes: *scalable}
apps/replicasets: {object: *workload, writes: *scalable}
apps/statefulsets: {object: *workload, writes: *scalable}
autoscaling/horizontalpodautoscalers:
  object: {spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: d}}}
  writes:
    status:
      - ignores: {spec: {maxReplicas: 9}}
      - 422: {status: {desiredReplicas: -1}}
batch/jobs:
  object: &job {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}
  writes:
    status:
      - ignores: {spec: {parallelism: 9}}
      - 422: {status: {active: -1}}
batch/cronjobs:
  object: {spec: {schedule: "* * * * *", jobTemplate: *job}}
  writes:
    status:
      - ignores: {spec: {suspend: true}}
certificates.k8s.io/certificatesigningrequests:
  object: {spec: {signerName: example.com/a, usages: [client auth], request: REQUEST}}
  writes:
    approval:
      - stores: &approved {status: {conditions: [{type: Approved, status: "True"}]}}
      - ignores: {spec: {signerName: example.com/b}, status: {certificate: YQ==}}
      - 422: {status: {conditions: [{type: Approved, status: "False"}]}}
    status:
      - ignores: {spec: {signerName: example.com/b}}
      - 422: *approved
      - 422: {status: {certificate: YQ==}}
flowcontrol.apiserver.k8s.io/flowschemas:
  object: {spec: {priorityLevelConfiguration: {name: p}}}
  writes:
    status:
      - ignores: {spec: {matchingPrecedence: 5}, metadata: {labels: {a: b}}}
      - 422: &untyped {status: {conditions: [{status: "True"}]}}
flowcontrol.apiserver.k8s.io/prioritylevelconfigurations:
  object: {spec: {type: Limited, limited: {limitResponse: {type: Reject}}}}
  writes:
    status:
      - ignores: {spec: {limited: {lendablePercent: 5}}, metadata: {labels: {a: b}}}
      - 422: *untyped
networking.k8s.io/ingresses:
  object: {spec: {defaultBackend: {service: {name: s, port: {number: 80}}}}}
  writes:
    status:
      - ignores: {spec: {ingressClassName: other}}
      - 422: {status: {loadBalancer: {ingress: [{ip: nowhere}]}}}
networking.k8s.io/servicecidrs:
  object: {spec: {cidrs: [10.99.0.0/24]}}
  writes:
    status:
      - ignores: {spec: {cidrs: [10.0.0.0/8]}, metadata: {labels: {a: b}}}
policy/poddisruptionbudgets:
  object: {spec: {minAvailable: 1}}
  writes:
    status:
      - ignores: {spec: {minAvailable: 0}}
      - 422: {status: {disruptionsAllowed: -1}}
resource.k8s.io/resourceclaims:
  object: {spec: {devices: {requests: [{name: r, exactly: {deviceClassName: c}}]}}}
  writes:
    status:
      - ignores: {spec: {devices: {requests: []}}, metadata: {labels: {a: b}}}
      - 422: {status: {reservedFor: [{resource: pods, name: p, uid: u}]}}
storage.k8s.io/volumeattachments:
  object: {spec: {attacher: a, nodeName: node, source: {persistentVolumeName: v}}}
  writes:
    status:
      - ignores: {spec: {nodeName: other}, metadata: {labels: {a: b}}}
      - 422: {status: {attachError: {errorCode: -1}}}
example.com/foos:
  object: {spec: {replicas: 1}}
  writes:
    status:
      - stores: {status: {replicas: 1}}
      - ignores: {spec: {replicas: 2}, metadata: {labels: {a: b}}}
    scale:
      - stores: {spec: {replicas: 3}}
      - 422: {spec: {replicas: -1}}
