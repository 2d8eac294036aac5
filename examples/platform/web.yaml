# Other containers reach the healthy replicas under this name.
name: web
replicas: 3

# A change in this section starts a rolling update.
container:
  image: busybox:1.37
  command:
    - sh
    - -c
    - echo "$GREETING" >/tmp/index.html; trap exit TERM; httpd -f -v -p 80 -h /tmp & wait
  env:
    GREETING: hello
  ports:
    - published: 8080
      target: 80
  health:
    port: 80
    path: /

update:
  healthy_seconds: 3
  deadline_seconds: 120
