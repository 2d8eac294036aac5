apiVersion: v1
kind: ConfigMap
metadata:
  name: shop
  labels: { example.com/site: "" }
data:
  index.html: open
