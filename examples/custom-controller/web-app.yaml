apiVersion: example.luthier.dev/v1
kind: WebApp
metadata:
  name: shop
spec:
  image: host:/bin/sh # runs a program on the node; a name such as busybox pulls an image
  command: [/bin/sh, -c, "while echo open; do sleep 5; done"]
  replicas: 3
