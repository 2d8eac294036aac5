//! Helm's lifecycle on a chart with a CRD, a hook and the common built-in kinds.

use crate::sandbox::Sandbox;

#[test]
fn helm_installs_upgrades_rolls_back_and_removes() {
    let sandbox = Sandbox::new();
    drive(&sandbox);
}

pub(crate) fn drive(sandbox: &Sandbox) {
    sandbox.sh("helm create chart > /dev/null; rm -r chart/templates/* chart/values.yaml; mkdir chart/crds");
    sandbox.file("chart/values.yaml", "word: one\n");
    sandbox.file(
        "chart/crds/tune.yaml",
        "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: tunes.example.com }
spec:
  group: example.com
  scope: Namespaced
  names: { plural: tunes, singular: tune, kind: Tune, listKind: TuneList }
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties: { spec: { type: object, properties: { key: { type: string } } } }
",
    );
    sandbox.file(
        "chart/templates/all.yaml",
        "
apiVersion: v1
kind: ConfigMap
metadata: { name: {{ .Release.Name }} }
data: { word: {{ .Values.word }} }
---
apiVersion: v1
kind: Secret
metadata: { name: {{ .Release.Name }} }
stringData: { word: {{ .Values.word }} }
---
apiVersion: example.com/v1
kind: Tune
metadata: { name: {{ .Release.Name }} }
spec: { key: {{ .Values.word }} }
---
apiVersion: v1
kind: Service
metadata: { name: {{ .Release.Name }} }
spec: { selector: { app: {{ .Release.Name }} }, ports: [{ port: 80 }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: {{ .Release.Name }} }
spec:
  selector: { matchLabels: { app: {{ .Release.Name }} } }
  template:
    metadata: { labels: { app: {{ .Release.Name }} } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: host:/bin/sh
        command: [/bin/sh, -c, 'while sleep 1; do :; done']
        env: [{ name: WORD, valueFrom: { configMapKeyRef: { name: {{ .Release.Name }}, key: word } } }]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-before
  annotations: { helm.sh/hook: 'pre-install,pre-upgrade', helm.sh/hook-delete-policy: before-hook-creation }
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{ name: main, image: 'host:/bin/true' }]
",
    );
    let _up = sandbox.up(&[]);
    sandbox.sh("helm install song chart --wait --timeout 2m");
    let word = "kubectl get configmap song -o jsonpath={.data.word}";
    assert_eq!(sandbox.sh(word), "one");
    assert_eq!(
        sandbox.sh("kubectl get tune song -o jsonpath={.spec.key}"),
        "one"
    );
    sandbox.sh("helm upgrade song chart --set word=two --wait --timeout 2m");
    assert_eq!(sandbox.sh(word), "two");
    sandbox.sh("helm rollback song 1 --wait --timeout 2m");
    assert_eq!(sandbox.sh(word), "one");
    let list = sandbox.sh("helm history song");
    assert!(list.contains("Rollback to 1"), "{list}");
    sandbox.sh("helm uninstall song --wait --timeout 2m");
    assert!(sandbox.fails(word).contains("NotFound"));
}
