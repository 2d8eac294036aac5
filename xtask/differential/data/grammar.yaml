# Definitions, policies and CEL expressions. `@symbol@` stands for one of the symbol's alternatives;
# as a key, for the fields of one. The first alternative of each must not recurse.
definition:
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: widgets.specimen.example.com}
    spec:
      group: specimen.example.com
      scope: Namespaced
      names: {plural: widgets, kind: Widget}
      versions:
        - name: v1
          served: true
          storage: true
          subresources: {status: {}, scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}}
          additionalPrinterColumns: [{name: A, type: "@column-type@", jsonPath: .spec.a}]
          schema:
            openAPIV3Schema:
              type: object
              properties:
                spec: {type: object, properties: {a: "@schema@", b: "@schema@", c: "@schema@", replicas: {type: integer}}}
                status: {type: object, properties: {a: "@schema@", replicas: {type: integer}}}
column-type: [string, integer, number, boolean]
schema:
  - {type: boolean, "@any-keyword@": 0}
  - {type: string, "@string-keyword@": 0, "@any-keyword@": 0}
  - {type: string, maxLength: 20, x-kubernetes-validations: [{rule: "@string-rule@", "@rule-option@": 0}]}
  - {type: integer, "@number-keyword@": 0, "@any-keyword@": 0}
  - {type: integer, x-kubernetes-validations: [{rule: "@int-rule@", "@rule-option@": 0}]}
  - {type: number, "@number-keyword@": 0}
  - {type: array, maxItems: 3, items: "@schema@", "@any-keyword@": 0}
  - {type: array, maxItems: 4, items: {type: integer}, x-kubernetes-list-type: "@list-type@", x-kubernetes-validations: [{rule: "@list-rule@"}]}
  - {type: array, maxItems: 3, x-kubernetes-list-type: map, x-kubernetes-list-map-keys: [name], items: {type: object, required: [name], properties: {name: {type: string}, a: "@schema@"}}}
  - {type: object, maxProperties: 2, additionalProperties: "@schema@"}
  - {type: object, properties: {a: "@schema@", b: "@schema@"}, "@object-keyword@": 0}
  - "@special-schema@"
special-schema:
  - {x-kubernetes-int-or-string: true}
  - {x-kubernetes-int-or-string: true, x-kubernetes-validations: [{rule: "type(self) == int ? self < 2 : self.endsWith('%')"}]}
  - {x-kubernetes-preserve-unknown-fields: true}
  - {type: object, x-kubernetes-embedded-resource: true, properties: {apiVersion: {type: string}, kind: {type: string}}, required: [kind]}
  - {type: string, format: date-time, x-kubernetes-validations: [{rule: "self.getMonth() < @int@"}]}
  - {type: string, format: duration, x-kubernetes-validations: [{rule: "self > duration('10m')"}]}
list-type: [atomic, set]
any-keyword: [{}, {}, {nullable: true}, {x-kubernetes-validations: [{rule: self == oldSelf}]}]
string-keyword: [{minLength: 2}, {maxLength: 3}, {pattern: "^[a-c]+$"}, {enum: [a, b]}, {default: a}, {format: "@string-format@"}, {format: "@string-format@"}, {not: {enum: [a]}}]
string-format: [byte, date, date-time, duration, uuid, ipv4, ipv6, cidr, uri, hostname, k8s-short-name]
number-keyword: [{minimum: 1}, {maximum: 10, exclusiveMaximum: true}, {multipleOf: 2}, {default: 1}, {enum: [1, 2]}, {format: int32}, {anyOf: [{maximum: 1}, {minimum: 10}]}]
object-keyword:
  - {required: [a]}
  - {default: {}}
  - {minProperties: 1}
  - {oneOf: [{required: [a]}, {required: [b]}]}
  - {x-kubernetes-map-type: atomic}
  - {x-kubernetes-preserve-unknown-fields: true}
  - {x-kubernetes-validations: [{rule: "has(self.a) || !has(self.b)", fieldPath: .a}]}
  - {x-kubernetes-validations: [{rule: "!oldSelf.hasValue() || oldSelf.value().?a == self.?a", optionalOldSelf: true}]}
rule-option: [{}, {message: wrong}, {reason: FieldValueForbidden}, {messageExpression: "'wrong'"}]
string-rule: ["self != @text@", "self.size() @order@ @int@", "self @order@ @text@ || @bool@", "self.startsWith(oldSelf)", "self.matches('^[a-c]') == (@bool@)"]
int-rule: ["self @order@ @int@", "self @order@ oldSelf", "self in @list@ || @bool@", "10 / self @order@ @int@"]
list-rule: ["self.all(x, x @order@ @int@)", "self.isSorted()", "self == oldSelf", "sets.contains(self, oldSelf)", "self.sum() @order@ @int@", "self[1] > 0"]

order: ["!=", "<", "<=", ">", ">="]
bool:
  - "true"
  - "@int@ @order@ @int@"
  - "@text@ @order@ @text@"
  - "!(@bool@)"
  - "(@bool@ || @bool@)"
  - "(@bool@ && @bool@)"
  - "@list@.exists_one(x, x @order@ @int@)"
  - "@list@.all(i, x, i @order@ x)"
  - "sets.intersects(@list@, @list@)"
  - "@text@.contains(@text@)"
  - "isQuantity(@text@)"
  - "cidr('192.0.2.0/24').containsIP('@ip@')"
  - "semver('1.2.3').isLessThan(semver('@version@'))"
  - "format.dns1123Label().validate(@text@).hasValue()"
int:
  - "1"
  - "2"
  - "0"
  - "3"
  - "9223372036854775807"
  - "(@int@ + @int@)"
  - "(@int@ - @int@)"
  - "(@int@ % @int@)"
  - "size(@text@)"
  - "@text@.indexOf(@text@)"
  - "@list@.max()"
  - "@list@[?@int@].orValue(7)"
  - "quantity('2k').sub(@int@).asInteger()"
  - "ip('@ip@').family()"
  - "(@bool@ ? @int@ : @int@)"
text:
  - "'a'"
  - "'web'"
  - "''"
  - "' É1'"
  - "(@text@ + @text@)"
  - "@text@.upperAscii()"
  - "@text@.trim()"
  - "@text@.substring(@int@)"
  - "@text@.replace(@text@, @text@)"
  - "@text@.find('[a-e]+')"
  - "@text@.split('e').join('-')"
  - "string(@int@)"
  - "url('@url@').getHost()"
list: ["[1, 2]", "[@int@, @int@]", "(@list@ + @list@)", "@list@.filter(x, x > 1)", "@list@.map(x, x * 2)", "@list@.transformList(i, x, x + i)"]

policy:
  - "@policy-head@": 0
    kind: ValidatingAdmissionPolicy
    spec:
      "@policy-match@": 0
      "@policy-option@": 0
      variables: [{name: a, expression: "@policy-test@"}]
      validations: [{expression: "variables.a || @policy-test@", reason: "@policy-reason@"}]
  - "@policy-head@": 0
    kind: MutatingAdmissionPolicy
    spec: {"@policy-match@": 0, "@policy-option@": 0, reinvocationPolicy: "@reinvocation@", mutations: ["@mutation@", "@mutation@"]}
validating-sentinel:
  - {"@policy-head@": 0, kind: ValidatingAdmissionPolicy, spec: {"@policy-match@": 0, validations: [{expression: "false"}]}}
mutating-sentinel:
  - "@policy-head@": 0
    kind: MutatingAdmissionPolicy
    spec:
      "@policy-match@": 0
      reinvocationPolicy: Never
      mutations: [{patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'add', path: '/spec/replicas', value: -1}]"}}]
policy-head: [{apiVersion: admissionregistration.k8s.io/v1, metadata: {name: specimen}}]
policy-match: [{matchConstraints: {resourceRules: [{apiGroups: [apps], apiVersions: [v1], operations: [CREATE, UPDATE], resources: "@policy-resources@"}]}}]
policy-resources: [[deployments], [deployments, deployments/status]]
policy-option: [{}, {failurePolicy: Ignore}, {matchConditions: [{name: a, expression: "@policy-test@"}]}]
policy-reason: [Invalid, Forbidden, RequestEntityTooLarge]
actions: [[Deny], [Deny, Audit], [Warn]]
reinvocation: [Never, IfNeeded]
policy-test:
  - "object.spec.replicas @order@ @int@"
  - "@bool@"
  - "oldObject == null || object.spec == oldObject.spec"
  - "request.operation == 'CREATE' && !request.dryRun"
  - "object.spec.template.spec.containers.all(c, c.image @order@ @text@)"
  - "object.metadata.?labels.app.orValue('') == @text@"
  - "object.spec.paused"
  - "namespaceObject.metadata.name == request.namespace"
  - "authorizer.serviceAccount('default', 'a').group('').resource('pods').check('get').allowed()"
  - "'system:masters' in request.userInfo.groups"
  - "request.userInfo.username.startsWith('system:serviceaccount:kube-system:')"
  - "request.userInfo.groups.size() @order@ @int@"
  - "authorizer.requestResource.check('delete').allowed()"
  - "authorizer.group('').resource('secrets').namespace(request.namespace).check('get').allowed()"
mutation:
  - {patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{metadata: Object.metadata{annotations: {'text': request.userInfo.username + ' ' + request.userInfo.groups.join(',')}}}"}}
  - {patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{metadata: Object.metadata{annotations: {'text': @text@, 'int': string(@int@), 'bool': string(@bool@)}}}"}}
  - {patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{spec: Object.spec{replicas: object.spec.replicas + 1}}"}}
  - {patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'add', path: '/spec/template/spec/containers/0/args', value: [@text@, string(@int@)]}]"}}
  - {patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'test', path: '/spec/replicas', value: @int@}, JSONPatch{op: 'remove', path: '/spec/strategy'}]"}}
