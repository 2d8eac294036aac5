apiVersion: v1
kind: ConfigMap
metadata: { name: first, namespace: ops }
data:
  args: run red ops@node-1 s3 flag $(TOKEN) $(UNSET)
  file: red
  kubeconfig: http True
  http: '200 {"zones":[]}'
  https: 201 created
  unmatched: "501"
  tcp: "hello\nPONG\nbye"
---
{ apiVersion: v1, kind: ConfigMap, metadata: { labels: { role: input } }, data: { admitted: first } }
