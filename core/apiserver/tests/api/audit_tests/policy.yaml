apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules:
  - level: None
    nonResourceURLs: ["/healthz*", "/livez*", "/readyz*"]
  - level: None
    verbs: [get, update]
    resources:
      - group: coordination.k8s.io
  # The bodies of these hold credentials.
  - level: Metadata
    resources:
      - resources: [secrets, serviceaccounts/token]
      - group: authentication.k8s.io
  - level: RequestResponse
    resources:
      - resources: [configmaps]
      - group: rbac.authorization.k8s.io
  - level: Request
    verbs: [create, update, patch, delete, deletecollection]
  - level: Metadata
