# Each scenario has the spec of a `policy`, that of its `binding`, and `steps` as in plugins.yaml. By
# default a policy selects the creates and updates of ConfigMaps, and its binding denies.
messages:
  policy:
    variables:
      - {name: size, expression: "object.data.size()"}
      - {name: twice, expression: "variables.size * 2"}
      - {name: unused, expression: "object.absent"}
    validations:
      - {expression: "variables.size != 1", messageExpression: "object.absent + ''", message: one}
      - {expression: "variables.size != 2", messageExpression: "string(variables.twice)"}
      - {expression: "variables.size != 3", reason: Forbidden}
  steps:
    - do: &post POST ~/configmaps
      with: &one {metadata: &any {generateName: m}, data: {a: b}}
      fails: "denied request: one"
      has: {code: 422, reason: Invalid}
    - {do: *post, with: &two {metadata: *any, data: {a: b, c: d}}, fails: "request: 4"}
    - do: *post
      with: {metadata: *any, data: {a: b, c: d, e: f}}
      fails: "failed expression: variables.size != 3"
      has: {code: 403}
    - {do: *post, with: &none {metadata: *any}, fails: "no such key: data"}
    - {do: POST ~/secrets, with: *none}
conditions and ignored errors:
  policy:
    failurePolicy: Ignore
    matchConditions: [{name: small, expression: "object.data.size() == 1"}]
    validations: [{expression: "object.absent == 1"}, {expression: "false"}]
  steps:
    - {do: *post, with: *none}
    - {do: *post, with: *two}
    - {do: *post, with: *one, fails: "failed expression: false"}
request, namespace and authorizer:
  policy:
    validations:
      - expression: request.operation == 'CREATE' && oldObject == null && !has(request.subResource)
      - expression: namespaceObject.metadata.name == request.namespace
      - expression: authorizer.requestResource.check('delete').allowed()
      - expression: authorizer.serviceAccount('a', 'b').path('/openid/v1/jwks').check('get').allowed()
      - expression: >-
          !authorizer.serviceAccount('a', 'b').group('').resource('pods').check('get').allowed()
      - {expression: "!request.dryRun", messageExpression: "string(request.options.kind)"}
  steps:
    - {do: *post, with: *none}
    - {do: "POST ~/configmaps?dryRun=All", with: *none, fails: CreateOptions}
parameters:
  policy:
    paramKind: {apiVersion: v1, kind: ServiceAccount}
    validations: [{expression: "object.data.size() <= int(params.metadata.labels.max)"}]
  binding:
    paramRef:
      parameterNotFoundAction: Deny
      selector: {matchExpressions: [{key: max, operator: Exists}]}
  steps:
    - {do: *post, with: *two, fails: no params found}
    - {do: POST ~/serviceaccounts, with: {metadata: {name: a, labels: {max: "2"}}}}
    - {do: *post, with: *two}
    - {do: POST ~/serviceaccounts, with: {metadata: {name: b, labels: {max: "1"}}}}
    - {do: *post, with: *two, fails: failed expression}
unknown kind of parameter:
  policy: {paramKind: {apiVersion: v1, kind: Absent}, validations: [{expression: "true"}]}
  steps: [{do: *post, with: *none, fails: failed to configure policy}]
deletions, names and labels:
  policy:
    matchConstraints:
      resourceRules:
        - &delete {apiGroups: [""], apiVersions: [v1], resources: [secrets], operations: [DELETE]}
      excludeResourceRules: [{<<: *delete, resourceNames: [free]}]
    validations: [{expression: "object != null"}]
  binding: {matchResources: {objectSelector: {matchLabels: &kept {kept: "1"}}}}
  steps:
    - {do: POST ~/secrets, with: {metadata: {name: free, labels: *kept}}}
    - {do: POST ~/secrets, with: {metadata: {name: held, labels: *kept}}}
    - {do: DELETE ~/secrets/free}
    - {do: DELETE ~/secrets, fails: failed expression}
    - {do: PATCH ~/secrets/held, with: {metadata: {labels: null}}}
    - {do: DELETE ~/secrets/held}
grace period of a deletion:
  policy:
    matchConstraints:
      resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}]
    validations:
      - expression: request.options.gracePeriodSeconds >= 30
        messageExpression: "'only ' + string(request.options.gracePeriodSeconds)"
  steps:
    - {do: POST ~/serviceaccounts, with: {metadata: {name: own}}}
    - do: POST ~/pods
      with:
        metadata: {name: usual}
        spec: &bound {nodeName: a, serviceAccountName: own, containers: [{name: c, image: i}]}
    - do: POST ~/pods
      with: {metadata: {name: brief}, spec: {<<: *bound, terminationGracePeriodSeconds: 5}}
    - {do: DELETE ~/pods/brief, fails: only 5}
    - {do: DELETE ~/pods/usual}
    - {do: DELETE ~/pods/usual}
    - {do: "DELETE ~/pods/usual?gracePeriodSeconds=0", fails: only 0}
cost limit:
  policy:
    variables: [{name: l, expression: "'aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa'.split('')"}]
    validations:
      - expression: >-
          variables.l.all(a, variables.l.all(b, variables.l.all(c, variables.l.all(d,
          variables.l.all(e, variables.l.all(f, f in variables.l))))))
  steps: [{do: *post, with: *none, fails: cost limit exceeded}]
variables cost only where they are read:
  policy:
    variables:
      - name: a
        expression: &costly >-
          authorizer.path('/a').check('get').allowed() && authorizer.path('/b').check('get').allowed()
      - {name: "b", expression: *costly}
      - {name: "c", expression: *costly}
      - {name: "d", expression: *costly}
      - {name: "e", expression: *costly}
      - {name: "f", expression: *costly}
      - {name: "g", expression: *costly}
      - {name: "h", expression: *costly}
      - {name: "i", expression: *costly}
      - {name: "j", expression: *costly}
      - {name: "k", expression: *costly}
      - {name: "l", expression: *costly}
      - {name: "m", expression: *costly}
      - {name: "n", expression: *costly}
      - {name: "o", expression: *costly}
    validations:
      - expression: >-
          !has(object.data) || [variables.a, variables.b, variables.c, variables.d, variables.e,
          variables.f, variables.g, variables.h, variables.i, variables.j,
          variables.k, variables.l, variables.m, variables.n, variables.o].all(v, v)
  steps:
    - {do: *post, with: *none}
    - {do: *post, with: *one, fails: out of cost budget}
apply configuration:
  policy:
    matchConstraints: &pods
      resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]
    mutations:
      - patchType: ApplyConfiguration
        applyConfiguration:
          expression: >-
            Object{spec: Object.spec{containers: [Object.spec.containers{name: 'side', image: 's'}]}}
  steps:
    - do: POST ~/pods
      with: &pod {metadata: *any, spec: {containers: [{name: c, image: i}]}}
      has:
        metadata: {managedFields: [{operation: Update}]}
        spec:
          containers:
            - {name: c}
            - {name: side, imagePullPolicy: Always, volumeMounts: [{readOnly: true}]}
atomic list:
  policy:
    matchConstraints: *pods
    mutations:
      - patchType: ApplyConfiguration
        applyConfiguration: {expression: "Object{spec: Object.spec{tolerations: []}}"}
  steps:
    - {do: POST ~/pods, with: *pod, fails: "structs: .spec.tolerations", has: {code: 403}}
wrong name of a type:
  policy:
    mutations:
      - patchType: ApplyConfiguration
        applyConfiguration: {expression: "Object{metadata: Object.spec{labels: {'a': 'b'}}}"}
  steps: [{do: *post, with: *none, fails: type mismatch}]
JSON patch:
  policy:
    reinvocationPolicy: IfNeeded
    mutations:
      - patchType: JSONPatch
        jsonPatch:
          expression: >-
            [JSONPatch{op: 'add', path: '/data/a', value: object.?data.a.orValue('') + 'x'},
             JSONPatch{op: 'test', path: '/data/c', value: 'd'}]
  steps:
    - {do: *post, with: *one, has: {data: {a: b}}}
    - {do: *post, with: *two, has: {data: {a: bxx}}}
    - {do: *post, with: *none, fails: JSON Patch, has: {code: 403, reason: Invalid}}
test below a missing field:
  policy:
    mutations:
      - patchType: JSONPatch
        jsonPatch: {expression: "[JSONPatch{op: 'test', path: '/data/c', value: 'd'}]"}
  steps:
    - {do: *post, with: *one}
    - {do: *post, with: *none, fails: JSON Patch}
equivalent version:
  policy:
    matchConstraints:
      resourceRules:
        - {apiGroups: [events.k8s.io], apiVersions: [v1], resources: [events], operations: [CREATE]}
    validations: [{expression: "object.note != request.requestKind.kind"}]
  steps:
    - do: POST ~/events
      with: {metadata: *any, involvedObject: {namespace: default}, message: Event}
      fails: failed expression
scale:
  policy:
    matchConstraints:
      resourceRules:
        - {apiGroups: [""], apiVersions: [v1], resources: ["*/scale"], operations: [UPDATE]}
    mutations:
      - patchType: JSONPatch
        jsonPatch:
          expression: "[JSONPatch{op: 'add', path: '/spec/replicas', value: size(object.kind)}]"
  steps:
    - do: POST ~/replicationcontrollers
      with: {metadata: {name: r}, spec: {template: {<<: *pod, metadata: {labels: *kept}}}}
    - do: PATCH ~/replicationcontrollers/r/scale
      with: {spec: {replicas: 9}}
      has: {spec: {replicas: 5}}
    - do: PATCH ~/replicationcontrollers/r/scale
      with: {spec: {replicas: -1}}
      has: {spec: {replicas: 5}}
deletion of a collection:
  policy:
    matchConstraints:
      resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}]
    validations: [{expression: "!has(request.options.gracePeriodSeconds)"}]
  steps:
    - {do: POST ~/pods, with: {<<: *pod, metadata: {name: p}}}
    - {do: DELETE ~/pods/p, fails: failed expression}
    - {do: DELETE ~/pods}
