# The application of the groups firewalld and mesh. Each node has a server, and a client that writes
# what the other node's server responds to /out. guest.sh replaces the words in capitals.
apiVersion: v1
kind: Pod
metadata: { name: web-NODE, labels: { app: web-NODE } }
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 0
  volumes:
  - { name: out, hostPath: { path: /out } }
  containers:
  - name: main
    image: lab.test/busybox:1
    volumeMounts: [{ name: out, mountPath: /out }]
    command:
    - sh
    - -c
    - |
      echo NODE >/tmp/index.html; httpd -h /tmp
      while sleep 2; do
        timeout 5 wget -qO /tmp/page http://web-OTHER.default.svc.cluster.local &&
          nc -w 3 10.43.0.1 443 -e true && cp /tmp/page /out/NODE
      done
---
apiVersion: v1
kind: Service
metadata: { name: web-NODE }
spec:
  type: NodePort
  selector: { app: web-NODE }
  ports: [{ port: 80, nodePort: PORT }]
