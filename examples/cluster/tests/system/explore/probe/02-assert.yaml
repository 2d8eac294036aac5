{ apiVersion: v1, kind: ConfigMap, metadata: { name: input }, data: { a: a, admitted: second } }
---
{ apiVersion: v1, kind: Namespace, metadata: { name: ops }, status: { conditions: [{ type: Seen }] } }
