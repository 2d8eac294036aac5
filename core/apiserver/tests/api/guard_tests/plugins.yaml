# A step sends `with` to `do`, `as` a user or as an administrator. It succeeds, or `fails` with that
# text in its message, and its response `has` those fields. `~` is the namespace `default`.
ServiceAccount:
  - do: POST ~/pods
    with: &plain {metadata: &any {generateName: p}, spec: {containers: &c [{name: c, image: i}]}}
    has:
      spec:
        serviceAccountName: default
        volumes: [{name: "kube-api-access-*"}]
        containers: [{volumeMounts: [{mountPath: /var/run/secrets/kubernetes.io/serviceaccount}]}]
        priority: 0
        preemptionPolicy: PreemptLowerPriority
        tolerations: [{tolerationSeconds: 300}, {tolerationSeconds: 300}]
  - do: POST ~/pods
    with: {metadata: *any, spec: {containers: *c, automountServiceAccountToken: false}}
    has: {spec: {volumes: null}}
  - do: PATCH ~/serviceaccounts/default
    with: {automountServiceAccountToken: false, imagePullSecrets: [{name: s}]}
  - {do: POST ~/pods, with: *plain, has: {spec: {volumes: null, imagePullSecrets: [{name: s}]}}}
  - do: POST ~/pods
    with: {metadata: *any, spec: {containers: *c, serviceAccountName: none}}
    fails: serviceaccount "none" not found
  - do: POST ~/pods
    with:
      metadata: &mirror {name: m, annotations: {kubernetes.io/config.mirror: x}}
      spec:
        containers: *c
        volumes: [{name: v, projected: {sources: [{serviceAccountToken: {path: t}}]}}]
    fails: a mirror pod may not use ServiceAccountToken
Priority:
  - do: POST ~/pods
    with: &classed {metadata: *any, spec: {containers: *c, priorityClassName: seven}}
    fails: no PriorityClass with name seven was found
  - {do: POST /apis/scheduling.k8s.io/v1/priorityclasses, with: {metadata: {name: seven}, value: 7}}
  - {do: POST ~/pods, with: *classed, has: {spec: {priority: 7}}}
  - {do: DELETE /apis/scheduling.k8s.io/v1/priorityclasses/seven}
  - {do: POST ~/pods, with: *classed, fails: no PriorityClass}
RuntimeClass:
  - do: POST /apis/node.k8s.io/v1/runtimeclasses
    with:
      metadata: {name: wide}
      handler: h
      overhead: {podFixed: {memory: 1Ki}}
      scheduling: {tolerations: [{operator: Exists, effect: NoExecute}]}
  - do: POST ~/pods
    with: {metadata: *any, spec: {containers: *c, runtimeClassName: wide, overhead: {memory: 1024}}}
    has: {spec: {overhead: {memory: 1Ki}, tolerations: [{key: null}]}}
  - do: POST ~/pods
    with: {metadata: *any, spec: {containers: *c, overhead: {memory: 1}}}
    fails: without corresponding RuntimeClass
  - {do: DELETE /apis/node.k8s.io/v1/runtimeclasses/wide}
NamespaceLifecycle:
  - {do: POST /api/v1/namespaces/doomed/configmaps, with: {metadata: *any}, fails: not found}
  - do: POST /apis/authorization.k8s.io/v1/namespaces/doomed/localsubjectaccessreviews
    with: {spec: {user: ann, resourceAttributes: {namespace: doomed}}}
  - {do: POST /api/v1/namespaces, with: {metadata: {name: doomed}}}
  - {do: DELETE /api/v1/namespaces/doomed}
  - do: POST /api/v1/namespaces/doomed/configmaps
    with: {metadata: *any}
    fails: configmaps "p" is forbidden
    has: {details: {causes: [{reason: NamespaceTerminating}]}}
LimitRanger:
  - do: POST ~/limitranges
    with:
      metadata: *any
      spec:
        limits:
          - {type: Container, default: {cpu: 500m}, defaultRequest: {cpu: 100m}, max: {cpu: 1}}
          - {type: Pod, max: {cpu: 1500m}}
  - do: POST ~/pods
    with: *plain
    has:
      metadata: {annotations: {kubernetes.io/limit-ranger: "LimitRanger plugin set: cpu request*"}}
      spec: {containers: [{resources: {requests: {cpu: 100m}, limits: {cpu: 500m}}}]}
  - do: POST ~/pods
    with: &big
      metadata: *any
      spec: {containers: &two [{name: c, image: i, resources: {limits: {cpu: 2, memory: 1Mi}}}]}
    fails: per Container is 1, but limit is 2, maximum cpu usage per Pod is 1500m
ResourceQuota:
  - {do: POST ~/resourcequotas, with: {metadata: {name: q}}}
  - do: PATCH ~/resourcequotas/q/status
    with: {status: {hard: {pods: 9, memory: 2M, count/events: 0, secrets: 1}, used: {pods: 0}}}
  - {do: POST ~/pods, with: *plain, fails: "failed quota: q: must specify memory for: c"}
  - {do: POST ~/pods, with: *big, fails: "status unknown for quota: q, resources: memory,pods"}
  - {do: POST ~/events, with: {metadata: *any, involvedObject: {namespace: default}}}
  - {do: PATCH ~/resourcequotas/q/status, with: {status: {used: {memory: 0}}}}
  - {do: "POST ~/pods?dryRun=All", with: *big}
  - {do: POST ~/pods, with: *big}
  - {do: POST ~/pods, with: *big, fails: "memory=1Mi, used: memory=1Mi, limited: memory=2M"}
  - {do: GET ~/resourcequotas/q, has: {status: {used: {pods: "1", memory: 1Mi}}}}
ResourceQuota for devices:
  - do: POST /apis/resource.k8s.io/v1/deviceclasses
    with: {metadata: {name: counted}, spec: {extendedResourceName: a.io/gpu}}
  - {do: POST ~/resourcequotas, with: {metadata: {name: q}}}
  - do: PATCH ~/resourcequotas/q/status
    with: {status: {hard: {requests.a.io/gpu: 1}, used: {requests.a.io/gpu: 0}}}
  - do: POST /apis/resource.k8s.io/v1/namespaces/default/resourceclaims
    with:
      metadata: *any
      spec: {devices: {requests: [{name: r, exactly: {deviceClassName: counted, count: 2}}]}}
    fails: "requested: requests.a.io/gpu=2"
  - {do: DELETE /apis/resource.k8s.io/v1/deviceclasses/counted}
PodResizeValidator:
  - {do: POST ~/pods, with: {metadata: {name: p}, spec: {containers: *two, nodeName: absent}}}
  - do: PATCH ~/pods/p/resize
    with: {spec: {containers: [{name: c, image: i, resources: {limits: {cpu: 3, memory: 1Mi}}}]}}
    fails: node "absent" not found
PodSecurity:
  - {do: PATCH ~, with: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline}}}}
  - {do: POST ~/pods, with: *plain}
  - do: POST ~/pods
    with: {metadata: *any, spec: {containers: *c, hostPID: true}}
    fails: 'violates PodSecurity "baseline:latest": host namespaces (hostPID=true)'
NodeRestriction:
  - do: POST /api/v1/nodes
    as: &node system:node:own
    with: {metadata: {name: own, labels: {node-restriction.kubernetes.io/x: z}}}
    fails: not allowed to set the following labels
  - {do: POST /api/v1/nodes, as: *node, with: {metadata: {name: m}}, fails: to modify node "m"}
  - do: POST /api/v1/nodes
    as: *node
    with: {metadata: {name: own, labels: {kubernetes.io/hostname: h, free: x}}}
    has: {spec: {taints: [{key: node.kubernetes.io/not-ready}]}}
  - {do: PATCH /api/v1/nodes/own, as: *node, with: {spec: {taints: []}}, fails: to modify taints}
  - {do: POST ~/pods, as: *node, with: *plain, fails: can only create mirror pods}
  - do: POST ~/pods
    as: *node
    with: {metadata: *mirror, spec: {containers: *c, nodeName: own}}
    fails: owner reference set to itself
  - {do: DELETE /api/v1/nodes/own}
Node authorizer:
  - do: POST ~/pods
    with:
      metadata: {name: p}
      spec: {containers: *c, resourceClaims: [{name: r, resourceClaimTemplateName: t}]}
  - {do: GET ~/serviceaccounts/default, as: *node, fails: no relationship}
  - {do: POST ~/pods/p/binding, with: {metadata: {name: p}, target: {name: own}}}
  - {do: GET ~/serviceaccounts/default, as: *node}
  - {do: GET ~/secrets/s, as: *node, fails: no relationship}
  - do: PATCH ~/pods/p/ephemeralcontainers
    with: {spec: {ephemeralContainers: [{name: e, image: i, envFrom: [{secretRef: {name: s}}]}]}}
  - {do: GET ~/secrets/s, as: *node, fails: '"s" not found'}
  - {do: GET /api/v1/namespaces/defaul/secrets/s, as: *node, fails: no relationship}
  - do: PATCH ~/pods/p/status
    with: {status: {resourceClaimStatuses: [{name: r, resourceClaimName: made}]}}
  - do: GET /apis/resource.k8s.io/v1/namespaces/default/resourceclaims/made
    as: *node
    fails: '"made" not found'
  - {do: "DELETE ~/pods/p?gracePeriodSeconds=0"}
  - {do: GET ~/secrets/s, as: *node, fails: no relationship}
Selectors of reviews:
  - do: &review POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews
    with: {spec: {resourceAttributes: {fieldSelector: {}}}}
    fails: "spec.resourceAttributes.fieldSelector.requirements: Required"
  - do: *review
    with: {spec: {resourceAttributes: {labelSelector: {requirements: [{key: a, operator: In}]}}}}
    fails: "labelSelector.requirements[0].values: Required"
  - do: *review
    as: *node
    with:
      spec:
        resourceAttributes:
          verb: list
          resource: pods
          fieldSelector:
            requirements: [{key: spec.nodeName, operator: In, values: [own]}, {key: a, operator: B}]
    has:
      status: {allowed: true, evaluationError: "spec.resourceAttributes.fieldSelector partially*"}
TokenRequest:
  - {do: POST ~/serviceaccounts, with: {metadata: {name: other}}}
  - {do: POST ~/pods, with: {metadata: {name: p}, spec: {containers: *c}}}
  - do: &token POST ~/serviceaccounts/other/token
    with: {spec: {expirationSeconds: 5}}
    fails: less than 10 minutes
  - {do: *token, with: {spec: {expirationSeconds: 99999999999}}, fails: larger than 2^32}
  - {do: *token, with: {spec: {boundObjectRef: {kind: Pod, name: none}}}, fails: not found}
  - {do: *token, with: {spec: {boundObjectRef: {kind: Pod, name: p}}}, fails: different service}
  - {do: *token, with: {spec: {boundObjectRef: {kind: ConfigMap, name: x}}}, fails: cannot bind}
