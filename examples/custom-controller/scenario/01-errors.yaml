apiVersion: v1
kind: ConfigMap
metadata: { name: default.shop, namespace: kube-public }
