hosts:
  cloud.test:
    - { method: POST, path: /v1/zones, bodyContains: name=, status: 201, body: created }
    - { method: GET, path: /v1/*, json: { zones: [] } }
  db.test:6379:
    - { send: "hello\n" }
    - { expect: "PING\n", send: "PONG\n" }
    - { expect: "QUIT\n", sendHex: 62 79 65, close: true }
