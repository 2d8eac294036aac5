apiVersion: example.luthier.dev/v1
kind: WebApp
metadata: { name: shop }
status: { serving: 2 }
