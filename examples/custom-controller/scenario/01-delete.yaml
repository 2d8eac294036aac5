apiVersion: kuttl.dev/v1beta1
kind: TestStep
delete:
  - { apiVersion: example.luthier.dev/v1, kind: WebApp, name: shop }
