# Expected differences. `difference` is a regular expression for the whole headline of a report, and
# `context` one that must occur in the case or the responses. `source` is a file of Kubernetes 1.36.

# Luthier differs from 1.36 too.
- reason: A required time that is null is stored as the zero time, which typed clients can decode.
  source: staging/src/k8s.io/apimachinery/pkg/apis/meta/v1/time.go
  difference: '.*: other value \S*Time'
  context: 'want null\s+got  "0001-01-01T'
- reason: A pod keeps schedulingGroup, because the scheduler supports gangs.
  source: pkg/api/pod/util.go
  difference: '.*: extra \w+ \S*schedulingGroup\S*'
- reason: A StatefulSet keeps maxUnavailable, which its controller honours.
  source: pkg/registry/apps/statefulset/strategy.go
  difference: 'StatefulSet .*'
  context: 'maxUnavailable'
- reason: An applied number beyond 32 bits is rejected instead of wrapped.
  source: staging/src/k8s.io/apimachinery/pkg/runtime/converter.go
  difference: '\w+ Apply\S*: code 500 .*'
  context: 'cannot unmarshal number 2147483648'
- reason: A scale that changes nothing writes nothing. Kubernetes rewrites managedFields.
  source: staging/src/k8s.io/apimachinery/pkg/util/managedfields/scalehandler.go
  difference: '\w+ \w+/scale: other value metadata.resourceVersion'
- reason: A field that is dropped does not raise the generation.
  source: pkg/registry/discovery/endpointslice/strategy.go
  difference: '(EndpointSlice|ResourceSlice) \w+: other value metadata.(generation|resourceVersion)'
  context: 'deprecatedTopology|nodeAllocatableResourceMappings|bools|ints|strings|versions'
- reason: Admin access is checked after validation, so an invalid claim lacks that cause.
  source: pkg/registry/resource/resourceclaim/strategy.go
  difference: 'ResourceClaim\w* \S+: missing FieldValueForbidden \S*adminAccess'
  context: 'got  422'
- reason: A write to a subresource of a missing object gets 404, even if it names a UID.
  source: staging/src/k8s.io/apiserver/pkg/endpoints/handlers/patch.go
  difference: '\w+ \w+/\w+: code 404 for 409: .* (uid mismatch|failed in precondition).*'
- reason: Defaults are stored at creation, so a first update without a change writes nothing.
  source: pkg/registry/core/persistentvolumeclaim/strategy.go
  difference: '(Job|PersistentVolumeClaim) \S+: other value metadata.resourceVersion'
  context: 'want "900000001"\s+got  "900000000"'
- reason: A fault that the stored object already has does not block an update of another field.
  source: pkg/apis/core/validation/validation.go
  difference: 'Node \w+: missing FieldValueInvalid metadata.nodeSwapStatus.capacity'
- reason: A LimitRange needs a name. Kubernetes makes a UUID.
  source: pkg/registry/core/limitrange/strategy.go
  difference: 'LimitRange Create: extra FieldValueRequired metadata.name'
- reason: An empty list in a request equals an absent one.
  source: pkg/apis/core/validation/validation.go
  difference: '.*: missing FieldValueForbidden \S*(resources.claims|ephemeralContainers\[\]\.\w+)'
  context: '(claims|ports|resizePolicy)(":| = )\[\]'
- reason: A container that uses a ResourceClaim can be resized.
  source: pkg/apis/core/validation/validation.go
  difference: 'Pod \w+/resize: (missing|fewer) FieldValueForbidden spec'
  context: '"claims"'
- reason: A dry run checks the range of a node port.
  source: pkg/registry/core/service/portallocator/operation.go
  difference: 'Service Create: (extra|missing|code) .*'
  context: '(?s)dry run.*got  \d+ .*(nodePort|NodePort).*range'
- reason: An ExternalName Service has no internalTrafficPolicy, also under `status`.
  source: pkg/registry/core/service/storage/storage.go
  difference: 'Service \w+/status: missing value spec.internalTrafficPolicy'
- reason: A scalar in a schema's `dependencies` fails in decoding, not in validation.
  source: staging/src/k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1/marshal.go
  difference: 'CustomResourceDefinition .*'
  context: 'got  \d+ .*JSONSchemaPropsOrStringArray'
- reason: A custom resource whose spec or status is no object is rejected with fewer causes.
  source: staging/src/k8s.io/apiextensions-apiserver/pkg/registry/customresource/validator.go
  difference: 'custom \S+: missing FieldValueInvalid (<nil>|\.(spec|status)\.replicas)'
  context: 'got  422 .*(spec|status) in body must be of type object|got  422 .*status: .* must be of type object'
- reason: A mutating policy leaves duplicate list keys to validation.
  source: staging/src/k8s.io/apiserver/pkg/admission/plugin/policy/mutating/patch/smd.go
  difference: 'policy .*'
  context: 'want .*failed to convert original object to typed object.*duplicate entries'
- reason: A scale that adds spec.replicas to a custom resource owns it. In Kubernetes nobody does.
  source: staging/src/k8s.io/apiextensions-apiserver/pkg/registry/customresource/etcd.go
  difference: 'custom \S+: ((other|extra) value metadata.managedFields|code 409 .*)'
  context: '(?s)/scale .*got .*"scale"'
- reason: The response to a token or access review has no managedFields.
  source: staging/src/k8s.io/apiserver/pkg/endpoints/handlers/create.go
  difference: '(Token|\w*SubjectAccess)Review Create: missing value metadata.managedFields'
- reason: The rules of system:masters are listed even without its binding, and so twice with it.
  source: pkg/registry/authorization/selfsubjectrulesreview/rest.go
  difference: 'SelfSubjectRulesReview Create: other value status.(nonR|r)esourceRules'
  context: 'got  .*\["\*"\],"verbs":\["\*"\]\},\{[^}]*\["\*"\],"verbs":\["\*"\]'
- reason: A definition keeps an empty conversion webhook, and fields inside `subresources.status`.
  source: staging/src/k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1/conversion.go
  difference: 'CustomResourceDefinition \w+: (extra value \S*(conversion.(f:)?webhook|subresources.status)\S*|missing warning unknown field)'
  context: '(webhook(":| = )\{\}|status(":| = )\{"\w+":)'
- reason: A Binding with invalid labels or annotations is rejected, because they are copied to the pod.
  source: pkg/apis/core/validation/validation.go
  difference: '(Binding Create|Pod POST/binding): (code 422 .*|extra \w+ metadata.(labels|annotations))'
  context: 'got  422 .*metadata.(labels|annotations)'
- reason: An unchanged autoscaler of version 1 is not rewritten with a current amount of 0.
  source: pkg/apis/autoscaling/v1/conversion.go
  difference: 'HorizontalPodAutoscaler \w+/status: other value metadata.resourceVersion'
  context: 'currentCPUUtilizationPercentage'
- reason: A scale up from 0 owns spec.replicas. In Kubernetes the field stays without an owner.
  source: staging/src/k8s.io/apimachinery/pkg/util/managedfields/scalehandler.go
  difference: '\w+ \S+: (other value metadata.managedFields|code 409 .*)'
  context: '(?s)/scale [^\n]*"replicas":0.*/scale .*got .*"scale"'

# Kubernetes has changed. These entries apply to a kube-apiserver `before` this minor version.
- reason: Updates of these kinds were validated twice, and reported each cause twice.
  before: 36
  source: pkg/registry/rbac/role/strategy.go, and the strategies of the other kinds
  difference: '((Cluster)?Role(Binding)?|CSINode|DaemonSet|DeviceClass|NetworkPolicy|Node|PersistentVolumeClaim|ReplicaSet|ReplicationController|ResourceClaim\w*|ServiceCIDR|VolumeAttachment|VolumeAttributesClass) (Update|\w+Patch|Apply\w+)(/status)?: fewer .*'
- reason: The immutable spec of a ResourceClaim was validated again in an update.
  before: 36
  source: pkg/apis/resource/validation/validation.go
  difference: 'ResourceClaim (Update|\w+Patch|Apply\w+): missing \w+ spec\.devices\S*'
  context: 'got  422 .*spec: Invalid'
- reason: An empty driver name was reported as invalid too.
  before: 36
  source: pkg/apis/core/validation/validation.go
  difference: '.*: (missing|fewer) FieldValue(Invalid|Required) \S*(driver|attacher|drivers\[\]\.name)'
  context: 'got  422 .*(driver|attacher|name): Required'
- reason: An absent handler or maxReplicas was invalid, and is now required.
  before: 36
  source: pkg/apis/node/validation/validation.go, pkg/apis/autoscaling/validation/validation.go
  difference: '\S+ \S+: ((missing|fewer) FieldValueInvalid|extra FieldValueRequired) (handler|spec.maxReplicas)'
  context: 'got  422 .*(handler|maxReplicas): Required'
- reason: The path of a RuntimeClass's tolerations had that word twice.
  before: 36
  source: pkg/apis/node/validation/validation.go
  difference: 'RuntimeClass \w+: \w+ \w+ scheduling.tolerations\S*'
  context: 'tolerations\.tolerations'
- reason: A change of a StorageClass was forbidden, and is now invalid.
  before: 36
  source: pkg/apis/storage/validation/validation.go
  difference: 'StorageClass \w+: (missing FieldValueForbidden|(extra|more) FieldValueInvalid) (parameters|provisioner|reclaimPolicy)'
  context: '(?s)want 422.*got  422'
- reason: Duplicates in device lists were reported at their key field, and bad map keys at their entry.
  before: 36
  source: pkg/apis/resource/validation/validation.go
  difference: 'Resource(Claim|ClaimTemplate|Slice) \S+: \w+ (FieldValueDuplicate \S+|\w+ \S+\.(attributes|capacity|counters)(\[\])?)'
  context: '(?s)want 422.*got  422'
- reason: Shared counters were in the slice of their devices, and are now in a slice of their own.
  before: 36
  source: pkg/apis/resource/validation/validation.go
  difference: 'ResourceSlice \w+: (\w+ FieldValue\w+ spec.devices\[\].consumesCounters\S*|(extra|more) FieldValueInvalid spec)'
  context: 'sharedCounters|consumesCounters'
- reason: A request with both `exactly` and `firstAvailable` had both validated.
  before: 36
  source: pkg/apis/resource/validation/validation.go
  difference: 'ResourceClaim\w* \w+: missing \w+ \S+requests\[\]\.(exactly|firstAvailable)\S*'
  context: 'got  422 .*either `exactly` or `firstAvailable`'
- reason: An empty list of devices was null, and is now omitted.
  before: 36
  source: staging/src/k8s.io/api/resource/v1/types.go
  difference: 'ResourceSlice \w+: missing value (spec.devices|metadata.managedFields\S*f:devices)'
  context: 'want (null|\{\})$'
- reason: The warnings for driver names, CSI tokens, externalIPs, PreferClose and number formats are new.
  before: 36
  source: pkg/api/service/warnings.go, and the strategies of the other kinds
  difference: '(ResourceSlice|CSIDriver|Service|CustomResourceDefinition) \w+: extra warning .*'
  context: '299 - "(spec.driver|spec.serviceAccountTokenInSecrets|spec.externalIPs|spec.trafficDistribution|unrecognized format)'
- reason: ServiceAccounts had the column Secrets.
  before: 36
  source: pkg/printers/internalversion/printers.go
  difference: 'ServiceAccount GET: \w+ value table.(Age\[\]|Secrets)'
- reason: The kernel version of a node had no architecture.
  before: 36
  source: pkg/printers/internalversion/printers.go
  difference: 'Node GET: other value table.Kernel-Version\[\]'
- reason: A pod with pod-level resources could not be resized.
  before: 36
  source: pkg/features/kube_features.go (InPlacePodLevelResourcesVerticalScaling)
  difference: 'Pod \w+/resize: .*'
  context: 'pods with pod-level resources cannot be resized|/resize /spec/resources.*\n  (want|got)'
- reason: A sidecar could not have restart rules.
  before: 36
  source: pkg/features/kube_features.go (RestartAllContainersOnContainerExits)
  difference: '.*: \w+ FieldValue\w+ \S*initContainers\[\].restartPolicyRules\S*'
  context: 'restartPolicyRules are not allowed for init containers'
- reason: The resources of a suspended Job were immutable, and a fault was reported at the template.
  before: 36
  source: pkg/features/kube_features.go (MutablePodResourcesForSuspendedJobs)
  difference: 'Job \w+: (missing FieldValueInvalid spec.template|extra FieldValueInvalid spec.template.spec)'
  context: 'suspend(":| = )true'
- reason: A write of a ServiceCIDR could set its status.
  before: 36
  source: pkg/features/kube_features.go (ServiceCIDRStatusFieldWiping)
  difference: 'ServiceCIDR \w+: \w+ value (status\S*|metadata.(managedFields\S*|resourceVersion))'
  context: 'status'
- reason: A resize did not need the pod's node.
  before: 36
  source: plugin/pkg/admission/podresize/admission.go
  difference: 'Pod \w+/resize: code 403 for 200: pods is forbidden node not found'
- reason: An init container that is no sidecar could have the resize policy RestartContainer.
  before: 36
  source: pkg/apis/core/validation/validation.go
  difference: '.*: (extra|more) FieldValueInvalid \S*initContainers\[\].resizePolicy\[\].restartPolicy'
- reason: A change of a running Job's startTime was reported as a missing value.
  before: 36
  source: pkg/apis/batch/validation/validation.go
  difference: 'Job \w+/status: (extra FieldValueInvalid|(missing|fewer) FieldValueRequired) status.startTime'
  context: 'startTime cannot be removed'
