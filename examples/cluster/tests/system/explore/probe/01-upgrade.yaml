apiVersion: apps/v1
kind: Deployment
metadata: { name: probe, namespace: ops }
spec: { template: { metadata: { annotations: { report: second } } } }
