install: [../operator.yaml]
