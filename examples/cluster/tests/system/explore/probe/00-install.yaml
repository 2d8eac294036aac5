# The Deployment comes before all that it needs, and the last object needs its webhook.
{ apiVersion: v1, kind: Namespace, metadata: { name: ops } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: probe, namespace: ops }
spec:
  selector: { matchLabels: { app: probe } }
  template:
    metadata: { labels: { app: probe }, annotations: { report: first } }
    spec:
      serviceAccountName: probe
      containers:
        - name: probe
          image: probe
          command: [/probe, run]
          args: [$(MAP_COLOR), $(PLACE), $(TOKEN), $(GIVEN), $$(TOKEN), $(UNSET)]
          envFrom: [{ prefix: MAP_, configMapRef: { name: settings } }]
          env:
            - { name: SPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: PLACE, value: $(SPACE)@$(NODE) }
            - { name: TOKEN, valueFrom: { secretKeyRef: { name: token, key: text } } }
            - { name: GIVEN, valueFrom: { secretKeyRef: { name: missing, key: text } } }
            - { name: REPORT, valueFrom: { fieldRef: { fieldPath: "metadata.annotations['report']" } } }
          ports: [{ name: webhook, containerPort: 9443 }]
          volumeMounts:
            - { name: settings, mountPath: /etc/probe }
            - { name: certs, mountPath: /tmp/certs }
      volumes:
        - { name: settings, configMap: { name: settings } }
        - { name: certs, secret: { secretName: serving } }
---
{ apiVersion: v1, kind: ServiceAccount, metadata: { name: probe, namespace: ops } }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: probe, namespace: ops }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin }
subjects: [{ kind: ServiceAccount, name: probe }]
---
{ apiVersion: v1, kind: ConfigMap, metadata: { name: settings, namespace: ops }, data: { COLOR: red } }
---
{ apiVersion: v1, kind: Secret, metadata: { name: token, namespace: ops }, stringData: { text: s3 } }
---
{ apiVersion: cert-manager.io/v1, kind: Issuer, metadata: { name: own, namespace: ops }, spec: { selfSigned: {} } }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: serving, namespace: ops }
spec: { secretName: serving, dnsNames: [probe.ops.svc], issuerRef: { name: own } }
---
apiVersion: v1
kind: Service
metadata: { name: probe, namespace: ops }
spec: { selector: { app: probe }, ports: [{ port: 443, targetPort: webhook }] }
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: { name: probe, annotations: { cert-manager.io/inject-ca-from: ops/serving } }
webhooks:
  - name: probe.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: { service: { name: probe, namespace: ops } }
    objectSelector: { matchLabels: { role: input } }
    rules: [{ apiGroups: [""], apiVersions: [v1], resources: [configmaps], operations: [CREATE, UPDATE] }]
---
{ apiVersion: v1, kind: ConfigMap, metadata: { name: input, labels: { role: input } }, data: { a: a, b: b } }
