{ apiVersion: v1, kind: ConfigMap, metadata: { name: input }, data: { b: null } }
---
{ apiVersion: v1, kind: Namespace, metadata: { name: ops }, status: { conditions: [{ type: Seen, status: "True" }] } }
