# Runs the controller in a cluster, from an image that holds its program.
apiVersion: v1
kind: Namespace
metadata: { name: web-apps }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: web-apps, namespace: web-apps }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: web-apps }
rules:
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [create, get, patch]
  - apiGroups: [example.luthier.dev]
    resources: [webapps]
    verbs: [get, list, patch, watch]
  - apiGroups: [example.luthier.dev]
    resources: [webapps/status]
    verbs: [patch]
  - apiGroups: [apps]
    resources: [deployments]
    verbs: [create, get, list, patch, watch]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create, delete, list, patch, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: web-apps }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: web-apps }
subjects: [{ kind: ServiceAccount, name: web-apps, namespace: web-apps }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web-apps, namespace: web-apps }
spec:
  selector:
    matchLabels: { app: web-apps }
  template:
    metadata:
      labels: { app: web-apps }
    spec:
      serviceAccountName: web-apps
      containers:
        - name: operator
          image: luthier-example-controller:1
