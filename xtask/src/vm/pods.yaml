# The pods of guest.sh. They write what they see to /out on the node.
apiVersion: v1
kind: Pod
metadata: { name: limits, labels: { name: limits } }
spec:
  restartPolicy: Never
  volumes:
  - { name: out, hostPath: { path: /out } }
  containers:
  - name: main
    image: lab.test/busybox:1
    volumeMounts: [{ name: out, mountPath: /out }]
    resources: { limits: { cpu: 500m, memory: 64Mi } }
    command:
    - sh
    - -c
    - |
      mknod /dev/disk b 259 0; head -c 1 /dev/disk 2>/out/device >/dev/null
      cd /sys/fs/cgroup
      echo max 2>/out/raise >memory.max
      cat /proc/self/cgroup >/out/cgroup
      cat cpu.max cpu.weight memory.max >/out/limits
      cat memory.swap.max hugetlb.2MB.max >/out/extras
      trap 'touch /out/terminated; while [ -e /out/linger ]; do sleep 1; done; exit' TERM
      sleep 100000 &
      touch /out/started
      wait
---
apiVersion: v1
kind: Pod
metadata: { name: oom, labels: { name: oom } }
spec:
  restartPolicy: Never
  volumes:
  - { name: out, hostPath: { path: /out } }
  containers:
  - name: main
    image: lab.test/busybox:1
    volumeMounts: [{ name: out, mountPath: /out }]
    resources: { limits: { memory: 24Mi } }
    command:
    - sh
    - -c
    - |
      # Only the child grows, so the shell ends only if the whole group is killed.
      dd if=/dev/zero of=/dev/null bs=64M count=1
      touch /out/survived
---
apiVersion: v1
kind: Pod
metadata: { name: swap, labels: { name: swap } }
spec:
  restartPolicy: Never
  volumes:
  - { name: out, hostPath: { path: /out } }
  containers:
  - name: main
    image: lab.test/busybox:1
    volumeMounts: [{ name: out, mountPath: /out }]
    resources: { requests: { memory: 40Mi }, limits: { memory: 48Mi } }
    command:
    - sh
    - -c
    - |
      cat /sys/fs/cgroup/memory.swap.max >/out/swap
      dd if=/dev/zero of=/dev/null bs=52M count=1
      echo $? >/out/swapped
---
apiVersion: v1
kind: Pod
metadata: { name: pids, labels: { name: pids } }
spec:
  restartPolicy: Never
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
      sh -c 'for i in `seq 60`; do sleep 1000 & done' 2>/out/fork
      true
---
apiVersion: v1
kind: Pod
metadata: { name: privileged, labels: { name: privileged } }
spec:
  restartPolicy: Never
  volumes:
  - { name: out, hostPath: { path: /out } }
  containers:
  - name: main
    image: lab.test/busybox:1
    volumeMounts: [{ name: out, mountPath: /out }]
    resources: { limits: { memory: 64Mi, hugepages-2Mi: 4Mi } }
    securityContext: { privileged: true }
    command:
    - sh
    - -c
    - |
      mknod /dev/disk b 259 0; head -c 1 /dev/disk 2>/out/privileged >/dev/null
      echo $? >>/out/privileged
      mkdir /huge; mount -t hugetlbfs none /huge
      for size in 4M 6M; do fallocate -l $size /huge/file && echo $size; done >/out/huge
      true
