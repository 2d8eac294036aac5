# In a real cluster, set each caBundle to the CA of the certificate in the Secret `timers`.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: timers.example.com }
spec:
  group: example.com
  scope: Cluster
  names: { kind: Timer, plural: timers }
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: { service: { namespace: default, name: timers, path: /convert }, caBundle: "" }
  versions:
  - name: v1
    served: true
    storage: false
    subresources: { status: {} }
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: { type: object, properties: { minutes: { type: integer } } }
          status: { type: object, properties: { armed: { type: integer } } }
  - name: v2
    served: true
    storage: true
    subresources: { status: {} }
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: { type: object, properties: { seconds: { type: integer, multipleOf: 60 } } }
          status: { type: object, properties: { armed: { type: integer } } }
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: { name: timers }
webhooks:
- name: timers.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  rules: [{ apiGroups: [example.com], apiVersions: [v2], resources: [timers], operations: [CREATE, UPDATE] }]
  clientConfig: { service: { namespace: default, name: timers, path: /validate }, caBundle: "" }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: timers, namespace: default }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: timers }
rules:
- { apiGroups: [example.com], resources: [timers], verbs: [list, watch] }
- { apiGroups: [example.com], resources: [timers/status], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: timers }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: timers }
subjects: [{ kind: ServiceAccount, name: timers, namespace: default }]
---
apiVersion: v1
kind: Service
metadata: { name: timers, namespace: default }
spec: { selector: { app: timers }, ports: [{ port: 443, targetPort: 8443 }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: timers, namespace: default }
spec:
  selector: { matchLabels: { app: timers } }
  template:
    metadata: { labels: { app: timers } }
    spec:
      serviceAccountName: timers
      terminationGracePeriodSeconds: 1
      volumes: [{ name: tls, secret: { secretName: timers } }]
      containers:
      - name: operator
        image: timers:1
        volumeMounts: [{ name: tls, mountPath: /tls }]
        readinessProbe: { tcpSocket: { port: 8443 }, periodSeconds: 1 }
